"""Runs with device = "cuda" give the models of the CPU."""

import pytest

from tests.documents import examples
from tests.gpu.jobs import check_against_cpu, job
from tests.support.corrections import EXACT_CASES, assert_corrections_sum_to_zero

each_method = pytest.mark.parametrize("method", ["lt-admm-cc", "cedas", "cold", "lead"])
each_compressor = pytest.mark.parametrize("compressor", ["quantize:8", "top-k:10"])


@each_method
@each_compressor
@pytest.mark.parametrize("dtype", ["float64", "float32"])
def test_in_one_process(method, compressor, dtype, tmp_path):
    check_against_cpu(job(method, compressor) | {"dtype": dtype}, tmp_path)


@pytest.mark.mpi
@each_method
@each_compressor
def test_on_ranks(method, compressor, tmp_path):
    from mpi4py import MPI

    check_against_cpu(job(method, compressor), MPI.COMM_WORLD.bcast(tmp_path))


@pytest.mark.parametrize("problem", [{"name": "softmax"}, {"name": "nonconvex-logistic"}, {"l1": 0.05}], ids=str)
def test_a_free_intercept(problem, tmp_path):
    table = job("lt-admm-cc", "identity") | {"problem": problem}
    table["data"]["intercept"] = "free"
    check_against_cpu(table, tmp_path)


@pytest.mark.parametrize("name", ["logistic", "softmax", "least-squares"])
@pytest.mark.parametrize("estimator", ["full", "saga"])
def test_preconditioning(name, estimator, tmp_path):
    table = job("lt-admm-cc", "identity", estimator=estimator) | {"problem": {"name": name, "precondition": True}}
    table["data"]["intercept"] = "free"
    check_against_cpu(table, tmp_path)


@pytest.mark.parametrize(("form", "compressor"), EXACT_CASES)
def test_the_corrections_of_lt_admm_cc_sum_to_zero(form, compressor):
    assert_corrections_sum_to_zero(form, compressor)


def test_the_example_compressor_of_the_manual(tmp_path):
    blocks = examples.blocks(examples.ROOT / "docs/extending/compressor.md")
    file = tmp_path / "my_codec.py"
    (block,) = (block for block in blocks if block.file == file.name)
    file.write_text(block.code, encoding="utf-8")
    check_against_cpu(job("lt-admm-cc", {"name": f"{file}:Truncate", "size": 2}), tmp_path)
