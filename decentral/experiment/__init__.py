"""A configuration, and the components that its tables describe."""

from decentral.experiment.parsing import load, parse
from decentral.experiment.schema import Experiment, Fault, GraphTable, RecordTable, TimeTable, TransportTable

__all__ = ["Experiment", "Fault", "GraphTable", "RecordTable", "TimeTable", "TransportTable", "load", "parse"]
