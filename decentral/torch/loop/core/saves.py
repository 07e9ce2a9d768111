"""What a training remembers of its checkpoints. The folder `saving` writes and reads them."""

from dataclasses import dataclass, field
from pathlib import Path

from decentral.torch.loop.ranks.sites import WITH_ALL, Sites


@dataclass
class Saves:
    """The checkpoints of one training.

    Attributes:
        sites: Whose files they hold, and who has missed which steps.
        folders: The folders to which the training has saved.
        resumed_from: The folder of the last `Peers.resume`, from which a restarted script would continue too.
        saved_at: The step of the last save to that folder, or None.
    """

    sites: Sites = field(default_factory=Sites.of_launcher)
    folders: set[Path] = field(default_factory=set)
    resumed_from: Path | None = None
    saved_at: int | None = None

    def would_lose_steps(self, steps: int) -> bool:
        """Return whether a script that restarts after so many steps would resume at an earlier one."""
        return self.resumed_from is not None and self.saved_at != steps

    def accept_pause(self) -> None:
        """Answer the launcher's request to end the script for a restart with more hosts."""
        assert self.sites.listed is not None
        self.sites.is_pausing = True
        Path(self.sites.listed.pause).unlink(missing_ok=True)

    def absences(self, steps: int) -> str:
        """Return the warning about absent sites for the end of the training, or an empty string."""
        sites = self.sites
        missed = sites.missed_steps(steps)
        if not missed or sites.is_pausing:
            return ""
        if sites.absent():
            missed += ". The model forgets the data of an absent site"
        if sites.last_with_all and self.saved_at is not None:
            folder = f"{self.resumed_from}/{WITH_ALL}"
            missed += f'. The state of step {sites.last_with_all[0]}, before the last absence, is in "{folder}"'
        return missed
