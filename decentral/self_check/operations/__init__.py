"""The table of kernels: each operation once, with its NumPy definition, its C and CUDA versions and a sample input.

A `Device` gets a method for each row. A run's self-check, `decentral check --gpu` and the tests loop over the rows.
"""

from decentral.self_check.operations import (
    common_model,
    draws,
    eden,
    eden_ranges,
    minibatch,
    pairs,
    primal_dual,
    quantizers,
    sparse,
    steps,
    sums,
)
from decentral.self_check.operations.operation import Operation

OPERATIONS: dict[str, Operation] = {
    operation.name: operation
    for module in (
        draws,
        quantizers,
        eden,
        eden_ranges,
        sparse,
        sums,
        primal_dual,
        pairs,
        minibatch,
        steps,
        common_model,
    )
    for operation in module.OPERATIONS
}
