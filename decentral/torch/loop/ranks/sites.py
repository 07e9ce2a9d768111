"""The sites of a training, and the steps that they have missed. A site is a rank, under a number that survives restarts."""

from dataclasses import asdict, dataclass, field
from typing import Any

from decentral.launcher import ListedSites, launched_rank

WITH_ALL = "all-sites"
"""The subfolder that keeps the last state before an absence."""


@dataclass
class Absence:
    """A site was absent after `begin` steps, and back after `end` steps unless that is None."""

    site: int
    begin: int
    end: int | None = None


@dataclass
class Sites:
    """What a training knows of its sites.

    Attributes:
        listed: What `decentral launch --min-hosts` has told, if it started the job.
        hosts: The host of each site that has ever taken part, or is listed.
        last_with_all: The fields of the `Saved` from which the latest absence began.
        is_pausing: Whether the job ends only to restart with more sites.
    """

    own: int
    listed: ListedSites | None = None
    hosts: dict[int, str] = field(default_factory=dict)
    absences: list[Absence] = field(default_factory=list)
    last_with_all: tuple[int, ...] = ()
    is_pausing: bool = False

    @classmethod
    def of_launcher(cls) -> Sites:
        listed = ListedSites.read()
        if listed is None:
            return cls(launched_rank())
        return cls(listed.own_site(), listed, dict(enumerate(listed.hosts)))

    def name(self, site: int) -> str:
        if host := self.hosts.get(site):
            return f"site {site} ({host})"
        return f"site {site}"

    def absent(self) -> list[int]:
        return [absence.site for absence in self.absences if absence.end is None]

    def continue_with(self, present: dict[int, str], step: int) -> None:
        """Record which sites train from this step on. `present` has their hosts."""
        for absence in self.absences:
            if absence.end is None and absence.site in present:
                absence.end = step
        self.absences += [Absence(site, 0, step) for site in present if site not in self.hosts]
        self.absences += [Absence(site, step) for site in sorted(self.hosts.keys() - {*present, *self.absent()})]
        self.hosts |= present

    def missed_steps(self, steps: int) -> str:
        """Say who has missed which of the steps so far, or return an empty string."""
        phrases = []
        for absence in self.absences:
            if absence.end is None and absence.begin < steps:
                phrases.append(
                    f"{self.name(absence.site)} missed steps {absence.begin + 1} to {steps}, and did not return"
                )
            elif absence.end is not None and absence.begin < absence.end:
                phrases.append(f"{self.name(absence.site)} missed steps {absence.begin + 1} to {absence.end}")
        return "; ".join(phrases)

    def state_dict(self) -> dict[str, Any]:
        return {"hosts": self.hosts, "absences": list(map(asdict, self.absences)), "last_with_all": self.last_with_all}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.hosts |= state["hosts"]
        self.absences = [Absence(**absence) for absence in state["absences"]]
        self.last_with_all = tuple(state["last_with_all"])
