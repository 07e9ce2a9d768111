"""The hash of tensors. Saved states hold its values, and `join` applies it to whole models."""

import numpy as np
import pytest

pytest.importorskip("torch", reason="PyTorch is not installed")

import torch

from decentral.torch import tensors

WORDS = 1 << 17


@pytest.mark.parametrize(("dtype", "word"), [(np.float32, np.int16), (np.int64, np.int16), (np.int8, np.uint8)])
def test_the_value_is_that_of_saved_states(dtype, word):
    values = np.random.default_rng(1).normal(0, 20, 1_200_003).astype(dtype)
    factors = 2 * np.random.default_rng(0).integers(1 << 15, size=WORDS, dtype=np.int32) + 1
    words = values.view(word).astype(np.int64)
    expected = 0
    for begin in range(0, len(words), WORDS):
        block = words[begin : begin + WORDS]
        expected = (expected * 1_000_003 + int(block @ factors[: len(block)])) % (2**61 - 1)
    assert tensors.fingerprint([torch.from_numpy(values)]) == expected


def test_a_long_tensor_needs_no_temporary_for_each_block():
    """The allocator may never reuse freed blocks, so this counts all allocations and not their peak."""
    weights = torch.ones(1 << 22)
    with torch.autograd.profiler.profile(profile_memory=True) as profile:
        tensors.fingerprint([weights])
    allocated = sum(max(event.self_cpu_memory_usage, 0) for event in profile.function_events)
    assert 0 < allocated < weights.nbytes / 4
