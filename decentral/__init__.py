"""Decentralized, peer-to-peer training with compressed messages, in one process or on MPI ranks.

Example:
    import decentral

    experiment = decentral.load("config.toml")  # or decentral.configure(algorithm="lead", data=(X, y), ...)
    outcome = decentral.run(experiment)

    for k, state in decentral.rounds(decentral.setup(experiment)):  # or write your own training loop
        ...
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from decentral import launcher  # scripts use decentral.launcher.local_rank()
from decentral._version import __version__

__all__ = [
    "Coefficients", "DecentralError", "Experiment", "Graph", "Outcome", "Setup", "__version__", "check_algorithm",
    "check_compressor", "check_problem", "check_properties", "coefficients", "configure", "export", "load", "mixing",
    "parse", "predict", "results", "rounds", "run", "run_study", "setup", "tune",
]  # fmt: skip
_MODULES = {
    "cli.studies": ("run_study",),
    "errors": ("DecentralError",),
    "experiment": ("Experiment", "load", "parse"),
    "experiment.from_python": ("configure",),
    "graph": ("Graph", "mixing"),
    "loop": ("Setup", "rounds"),
    "report.tables.tidy": ("results",),
    "runner": ("Outcome", "run"),
    "runner.models.linear_model": ("Coefficients", "coefficients"),
    "runner.models.model_export": ("export",),
    "runner.models.prediction": ("predict",),
    "preparation.prepare": ("setup",),
    "study.tuning": ("tune",),
    "testing": ("check_algorithm", "check_compressor", "check_problem", "check_properties"),
}
_PACKAGES = ("algorithms", "compressors", "data", "estimators", "linear_model", "problems", "report", "torch")

if launcher.launched() > 1:
    import_module("decentral.transport.finalization").watch_exit()
    import_module("decentral.launcher.workers").protect_loaders()  # A loader may start its workers before `join`.

if TYPE_CHECKING:
    from decentral import algorithms, compressors, data, estimators, linear_model, problems, report, torch  # noqa: F401
    from decentral.cli.studies import run_study
    from decentral.errors import DecentralError
    from decentral.experiment import Experiment, load, parse
    from decentral.experiment.from_python import configure
    from decentral.graph import Graph, mixing
    from decentral.loop import Setup, rounds
    from decentral.preparation.prepare import setup
    from decentral.report.tables.tidy import results
    from decentral.runner import Outcome, run
    from decentral.runner.models.linear_model import Coefficients, coefficients
    from decentral.runner.models.model_export import export
    from decentral.runner.models.prediction import predict
    from decentral.study.tuning import tune
    from decentral.testing import check_algorithm, check_compressor, check_problem, check_properties
else:

    def __getattr__(name: str) -> Any:
        """Import on first use, so that `import decentral` does not load NumPy."""
        for module, names in _MODULES.items():
            if name in names:
                return getattr(import_module(f"decentral.{module}"), name)
        if name in (*_PACKAGES, *_MODULES):
            return import_module(f"decentral.{name}")
        raise AttributeError(f"module 'decentral' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__, *_PACKAGES})
