"""Contract checks for user-defined algorithms, compressors and problems."""

from decentral.testing.algorithm import Case, check_algorithm, on_blocks
from decentral.testing.components import ContractError, check_compressor, check_problem
from decentral.testing.properties import check_properties

__all__ = [
    "Case",
    "ContractError",
    "check_algorithm",
    "check_compressor",
    "check_problem",
    "check_properties",
    "on_blocks",
]
