"""Under `join`, a subclass that changes nothing trains like its parent."""

import pytest

from decentral import algorithms
from tests.torch.models import joined, row, seeded, torch, train


def trained(**keys):
    model = seeded()
    optimizer, peers = joined(model, **keys)
    train(model, optimizer, 5)
    weights = row(model)
    peers.close()
    return weights


@pytest.mark.mpi
@pytest.mark.parametrize(
    ("name", "keys"),
    [("pairs", {}), ("primal-dual", {}), ("lt-admm-cc-inner", {}), ("lead", {}), ("lt-admm-cc", {"form": "A"})],
)
def test_it_has_the_bits_of_its_parent(name, keys):
    class Same(algorithms.load(name)):
        pass

    assert torch.equal(trained(algorithm=Same, **keys), trained(algorithm=name, **keys))


def test_a_variant_of_lt_admm_cc_is_told_that_the_bare_name_selects_another_method(capfd):
    class Same(algorithms.LTADMMCC):
        pass

    trained(algorithm=Same)
    assert "Same runs form E" in capfd.readouterr().err
    trained(algorithm=Same, form="E")
    assert "Same runs form" not in capfd.readouterr().err
