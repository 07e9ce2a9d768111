"""A note on a comparison, as data. Each view decides where it stands, but not what it says."""

from dataclasses import dataclass
from enum import Enum

from decentral.experiment.remedy import Remedy, as_sentence


class Kind(Enum):
    """What a note is about."""

    MARK = "mark"
    """The meaning of a symbol in the labels."""
    SETTING = "setting"
    """A line of the table of differing settings, for a view that has no such table."""
    OUTCOME = "outcome"
    """What happened in some runs that their numbers hide, such as a restart or lost agents."""
    MISS = "miss"
    """Why some runs missed the target. The table shows that they did."""
    ADVICE = "advice"
    """What the reader can do next."""
    WARNING = "warning"
    """A warning that some runs recorded."""
    CAUTION = "caution"
    """What could mislead a reader of the table."""
    ASIDE = "aside"
    """What explains the table and leaves its ranking as it is, such as a key that a study dropped."""
    DOUBT = "doubt"
    """Why the numbers may not be what they seem. A frame warns of these."""
    UNEVEN = "uneven"
    """Why the rows were not measured alike, such as runs of different lengths."""

    @property
    def is_caution(self) -> bool:
        """Whether such a note could mislead a reader who skips it. These are the "notes" of JSON."""
        return self in (Kind.WARNING, Kind.CAUTION, Kind.ASIDE, Kind.DOUBT)


PREFIXES = {Kind.MARK: "", Kind.ADVICE: "", Kind.WARNING: "Warning:"}
BESIDE_A_NAME = (Kind.SETTING, Kind.OUTCOME, Kind.MISS)  # after the name in bold, without a period


@dataclass(frozen=True)
class Note:
    """A statement about some runs.

    Attributes:
        who: The methods or rows with which the sentence begins, or "" if `finding` is a whole sentence.
        finding: The rest of the sentence, without a final period.
        remedy: The changes of the configuration that remove the finding.
        kind: What the note is about.
        hint: Words for the author that follow the remedy, or stand in its place. No paper has them.
        for_paper: Whether the readers of a paper need the note. Otherwise it is only for its author.
        paper_finding: The finding for a paper, if `finding` has words for the author, such as an error message.
        command: A command line that ends the `line`, and no paper has it.
        methods: If runs have recorded the finding, the method of each of these runs.
    """

    who: str
    finding: str
    remedy: tuple[Remedy, ...] = ()
    kind: Kind = Kind.CAUTION
    hint: str = ""
    for_paper: bool = True
    paper_finding: str = ""
    command: str = ""
    methods: tuple[str, ...] = ()

    @property
    def text(self) -> str:
        """The note with its remedy, without a prefix or a final period."""
        return _joined(self.who, self._finding_and_remedy)

    @property
    def parts(self) -> tuple[str, str]:
        """The words that a view emphasizes, such as "Note:" or a method's name, and the rest of the `line`."""
        if self.kind in BESIDE_A_NAME:
            return self.who, self._finding_and_remedy
        sentence = f"{self.text}."
        return PREFIXES.get(self.kind, "Note:"), _joined(sentence, self.command)

    @property
    def line(self) -> str:
        """The whole note, as the terminal prints it."""
        return _joined(*self.parts)

    @property
    def in_paper(self) -> str:
        """The sentence for a caption or a printed table. It has no remedy."""
        sentence = _joined(self.who, self.paper_finding or self.finding) + "."
        if not self.who and sentence.split()[0].isalpha():  # A name or a key keeps its case.
            return sentence[0].upper() + sentence[1:]
        return sentence

    @property
    def _finding_and_remedy(self) -> str:
        instruction = ", ".join(filter(None, (as_sentence(self.remedy), self.hint)))
        if instruction:
            return f"{self.finding}: {instruction}"
        return self.finding


def _joined(first: str, second: str) -> str:
    return " ".join(filter(None, (first, second)))
