"""How a run reads its data file and its graph file. One that an earlier release began keeps reading them as that did."""

from dataclasses import dataclass
from pathlib import Path

from decentral import logs, problems
from decentral._version import __version__
from decentral.data.table_migration import LENIENT_READER, READER
from decentral.experiment import Experiment, meanings
from decentral.problems.sparse_coordinates import AnyCoordinates, restored
from decentral.releases import Former
from decentral.storage.checkpoint import Checkpoint

log = logs.Logger(__name__)


@dataclass(frozen=True)
class Reading:
    """The defaults are those of a new run.

    Attributes:
        first_reader: Whether the data file is read as under `Former.FIRST_READERS`.
        reader: The value of data.reader, if it is not that of the configuration.
        graph_folder: The folder whose run.json describes the graph of a graph file.
        coordinates: With problem.precondition, those of the state that the run continues from.
        is_continued: Whether there is such a state, of a run that may be preconditioned.
        begun_by: The version that began the run of a task, if it was another.
        l2: The value of problem.l2 that the first attempt has found. Later ones may lack the weights of lost agents.
    """

    first_reader: bool = False
    reader: str | None = None
    graph_folder: Path | None = None
    coordinates: AnyCoordinates | None = None
    is_continued: bool = False
    begun_by: str = ""
    l2: float | None = None

    @classmethod
    def of(cls, e: Experiment, checkpoint: Checkpoint) -> Reading:
        """Return the reading with which the run of a checkpoint began."""
        has_file = e.data_keys.name == "file"
        reader = None
        began_with = checkpoint.reader or LENIENT_READER
        if began_with == READER and Former.PARTS_BY_NAME.holds_in(checkpoint.first_version):
            began_with = e.data_keys.reader or Former.PARTS_BY_NAME.release
        if has_file and not checkpoint.first_reader and began_with not in (e.data_keys.reader, READER):
            reader = began_with
        graph_folder = None
        if e.graph.topology.startswith("file:") and checkpoint.path.name:
            graph_folder = checkpoint.folder
        coordinates = None
        if checkpoint.coordinates:
            coordinates = restored(checkpoint.coordinates)
        is_continued = bool(problems.preconditioning_of(e.problem))
        begun_by = checkpoint.first_version
        if not e.kind.is_task or begun_by == __version__:
            begun_by = ""
        return cls(has_file and checkpoint.first_reader, reader, graph_folder, coordinates, is_continued, begun_by)

    def applied(self, e: Experiment) -> Experiment:
        """Return the experiment with this `reader`, and tell the user of any older reading."""
        if self.first_reader:
            release = Former.FIRST_READERS.release
            log.info(f"the run reads its data file and assigns the rows as version {release} did, with which it began")
        if self.reader is None:
            return e
        if self.reader != Former.PARTS_BY_NAME.release:  # That one reads the same samples, and only refuses less.
            log.info(f"the run reads its data as version {self.reader} did, with which it began")
        return meanings.with_reader(e, self.reader)
