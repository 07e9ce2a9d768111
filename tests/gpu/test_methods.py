"""Runs with device = "cuda" give the models of the CPU."""

import pytest

from tests.documents import examples
from tests.gpu.jobs import check_against_cpu, job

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


def test_the_example_compressor_of_the_manual(tmp_path):
    blocks = examples.blocks(examples.ROOT / "docs/extending/compressor.md")
    file = tmp_path / "my_codec.py"
    (block,) = (block for block in blocks if block.file == file.name)
    file.write_text(block.code, encoding="utf-8")
    check_against_cpu(job("lt-admm-cc", {"name": f"{file}:Truncate", "size": 2}), tmp_path)
