"""Text by role: rows, the characters that follow them, and the end of each role as the test set."""

import numpy as np
import pytest

from decentral.data import Dataset, partition, split, summary
from decentral.data.dataset import prepare
from decentral.data.text import contexts
from decentral.errors import DataError

pytestmark = pytest.mark.core

SPEECHES = ["to be or not to be, that is the question", "ay", "words, words, words. " * 5]
TEXT = np.frombuffer("".join(SPEECHES).encode(), np.uint8)
ROLE = np.repeat([0, 1, 2], [len(speech) for speech in SPEECHES])


def made(block: int = 4, test: float = 0.1, **options: object) -> Dataset:
    return Dataset(name="play", source="here", **prepare(contexts(TEXT, ROLE, block, test), **options))


def words(dataset: Dataset, rows: object) -> list[str]:
    return ["".join(np.array(dataset.classes)[row]) for row in np.asarray(rows)]


def test_a_row_is_followed_by_its_targets_within_a_role() -> None:
    dataset = made()
    assert dataset.test is not None and dataset.classes == tuple(sorted(set("".join(SPEECHES))))
    for X, y in ((dataset.X, dataset.y), dataset.test):
        for row, after in zip(words(dataset, X), words(dataset, y), strict=True):
            assert len(row) == 4 and any(row + after[-1] in speech for speech in SPEECHES) and row[1:] == after[:-1]
    assert "".join(words(dataset, dataset.X)).startswith("to be or not to be, that is the ")
    assert words(dataset, dataset.test[0])[0] == "ques"  # "tion" has no character behind it
    assert len(dataset.X) + len(dataset.test[0]) == 39 // 4 + 104 // 4 and len(dataset.test[0]) == 1 + 3


def test_roles_go_to_agents_whole_or_in_their_order() -> None:
    dataset = made()
    assert dataset.group is not None and set(dataset.group) == {0, 2}
    owner = split(dataset, 2, 1, "group")
    assert len({(role, agent) for role, agent in zip(dataset.group, owner, strict=True)}) == 2
    assert (np.diff(split(dataset, 3, 1, "sorted")) >= 0).all()
    assert [one["classes"] for one in summary(dataset, owner)] == [{}, {}]
    X, y, ptr = partition(dataset, owner, [0, 1], dtype="float32")
    assert X.dtype == np.int64 and X.shape == y.shape == (ptr[-1], 4)
    with pytest.raises(DataError, match='"dirichlet" partitions by class, and this data has no classes: use "group"'):
        split(dataset, 2, 1, "dirichlet")
    for needs in (dataset.signs, dataset.indices):
        with pytest.raises(DataError, match='is text, which needs a language model: .* model = "gpt"'):
            needs()


@pytest.mark.parametrize(
    ("options", "message"), [({"block": 0}, "data.block = 0: .* from 1 to 104"), ({"test": 1.0}, "data.test = 1.0")]
)
def test_bad_rows(options: dict, message: str) -> None:
    with pytest.raises(DataError, match=message):
        made(**options)
