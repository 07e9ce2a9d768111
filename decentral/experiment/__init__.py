"""A configuration, and the components that its tables describe."""

from decentral._compat.imports import keep_former_names
from decentral.experiment.parsing import load, parse
from decentral.experiment.schema import Experiment, Fault, GraphTable, RecordTable, TimeTable, TransportTable

__all__ = ["Experiment", "Fault", "GraphTable", "RecordTable", "TimeTable", "TransportTable", "load", "parse"]
keep_former_names(__name__)
