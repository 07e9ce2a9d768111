"""A note on a comparison, as data. Each view decides where it stands, but not what it says."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from decentral.experiment.remedy import Remedy, as_options, as_sentence


class Kind(Enum):
    """What a note is about."""

    MARK = "mark"
    """The meaning of a symbol in the labels."""
    SETTING = "setting"
    """A setting of a method that no label shows."""
    OUTCOME = "outcome"
    """What happened in some runs that their numbers hide, such as a restart or lost agents."""
    MISS = "miss"
    """Why some runs missed the target. The table shows that they did."""
    ADVICE = "advice"
    """Why some runs failed, and what helps."""
    CAUTION = "caution"
    """What could mislead a reader of the table."""
    ASIDE = "aside"
    """What explains the table and leaves its ranking as it is, such as two methods that coincide."""
    DOUBT = "doubt"
    """Why the numbers may not be what they seem. A frame warns of these."""
    UNEVEN = "uneven"
    """An advantage that only some methods had."""

    @property
    def changes_verdict(self) -> bool:
        """Whether a reader who skips such a note may believe in the wrong winner. A page folds all others away."""
        return self in (Kind.OUTCOME, Kind.CAUTION, Kind.DOUBT, Kind.UNEVEN)


PREFIXES = {Kind.CAUTION: "Note:", Kind.ASIDE: "Note:", Kind.DOUBT: "Note:", Kind.UNEVEN: "Uneven:"}
BESIDE_A_NAME = (Kind.SETTING, Kind.OUTCOME, Kind.MISS, Kind.ADVICE)  # after the name in bold, without a period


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
        command: A command line that settles the finding. It ends the `line`, and no paper has it.
    """

    who: str
    finding: str
    remedy: tuple[Remedy, ...] = ()
    kind: Kind = Kind.CAUTION
    hint: str = ""
    for_paper: bool = True
    paper_finding: str = ""
    command: str = ""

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
        if self.command:
            sentence += f" To settle this, run: {self.command}"
        return PREFIXES.get(self.kind, ""), sentence

    @property
    def line(self) -> str:
        """The whole note, as the terminal prints it."""
        return _joined(*self.parts)

    @property
    def in_paper(self) -> str:
        """The sentence for a caption or a printed table. It has no remedy."""
        sentence = _joined(self.who, self.paper_finding or self.finding) + "."
        if self.kind is Kind.UNEVEN:
            return _joined(PREFIXES[self.kind], sentence)
        if not self.who and sentence.split()[0].isalpha():  # A name or a key keeps its case.
            return sentence[0].upper() + sentence[1:]
        return sentence

    @property
    def _finding_and_remedy(self) -> str:
        if self.kind is Kind.ADVICE:  # as after a single run
            return _joined(self.finding, as_options(self.remedy))
        instruction = ", ".join(filter(None, (as_sentence(self.remedy), self.hint)))
        if instruction:
            return f"{self.finding}: {instruction}"
        return self.finding


def _joined(first: str, second: str) -> str:
    return " ".join(filter(None, (first, second)))
