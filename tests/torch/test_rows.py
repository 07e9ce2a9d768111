"""Many vectors and one row: the C kernels and PyTorch's calls against plain slices."""

import numpy as np
import pytest

from decentral import kernels
from tests.torch.models import torch

# isort: split
# The import above skips this file if PyTorch is missing.
from decentral.torch.rows import SHORT_VECTOR, AddressTable, RowPlan, rounds_once

CPU = torch.device("cpu")
compiled = pytest.mark.skipif(kernels.training is None, reason=kernels.why)
fused = pytest.mark.skipif(not rounds_once(), reason="the processor has no fused multiply-add")


def drawn(seed, dtype, longest):
    """Return vectors with several strides, some of them None, and their columns, which leave gaps."""
    rng = np.random.default_rng(seed)
    vectors, ranges, end = [], [], 0
    for k in range(12):
        size, stride = int(rng.integers(1, longest)), int(rng.choice([1, 1, 3]))
        memory = torch.from_numpy(rng.standard_normal(size * stride)).to(dtype)
        vectors.append(None if k and rng.random() < 0.2 else memory[::stride])
        start = end + int(rng.choice([0, 5, 2000]))
        end = start + size
        ranges.append(slice(start, end))
    return vectors, ranges


def pairs_of(vectors, ranges):
    return [(vector, columns) for vector, columns in zip(vectors, ranges, strict=True) if vector is not None]


@pytest.mark.parametrize("longest", [40, 10 * SHORT_VECTOR])
@pytest.mark.parametrize(
    ("dtype", "of_row"), [(torch.float32,) * 2, (torch.float64,) * 2, (torch.bfloat16, torch.float32)], ids=str
)
def test_a_row_has_the_vectors_and_zeros_and_is_written_back(dtype, of_row, longest):
    for seed in range(4):
        vectors, ranges = drawn(seed, dtype, longest)
        plan = RowPlan(vectors, ranges, of_row, CPU)
        expected = torch.zeros(ranges[-1].stop, dtype=of_row)
        for vector, columns in pairs_of(vectors, ranges):
            expected[columns] = vector
        assert torch.equal(plan.read(), expected)
        row = torch.randn_like(expected)
        plan.write(row)
        assert all(torch.equal(vector, row[columns].to(dtype)) for vector, columns in pairs_of(vectors, ranges))


@compiled
@fused
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64], ids=str)
def test_a_table_adds_with_the_bits_of_pytorch(dtype):
    vectors, ranges = zip(*pairs_of(*drawn(0, dtype, 600)), strict=True)
    row = torch.randn(ranges[-1].stop, dtype=dtype)
    factors = [1 - 0.9**k for k in range(len(vectors))]
    expected = [
        v.contiguous().add(row[at], alpha=factor) for v, at, factor in zip(vectors, ranges, factors, strict=True)
    ]
    AddressTable.suiting(vectors, ranges, dtype).add(row, factors)
    assert all(map(torch.equal, vectors, expected))


@compiled
@fused
def test_only_short_aligned_vectors_of_the_row_s_type_get_a_table():
    def has_table(vector):
        return AddressTable.suiting([vector], [slice(0, len(vector))], torch.float32) is not None

    freed = torch.ones(4)
    freed.untyped_storage().resize_(0)
    unaligned = torch.frombuffer(bytearray(17), dtype=torch.float32, offset=1)
    vectors = torch.ones(SHORT_VECTOR - 1), torch.ones(SHORT_VECTOR), torch.ones(4).double(), freed, unaligned
    found = list(map(has_table, vectors))  # To print the freed tensor would crash.
    assert found == [True, False, False, False, False]


@compiled
def test_a_table_refuses_a_row_that_is_too_short():
    table = AddressTable([torch.ones(4)], [slice(2, 6)])
    for use in table.read, table.write, lambda row: table.add(row, [1.0]):
        use(torch.ones(6))
        with pytest.raises(ValueError, match="outside the row"):
            use(torch.ones(5))
