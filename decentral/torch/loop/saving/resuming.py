"""`Peers.resume`: which rank continues from which file, and what a rank without one gets.

If every rank finds a file of its own and none is left over, the training continues exactly. Otherwise all continue from
the mean of the files that can be reached, with new dual variables. Nothing is written.
"""

import os
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from copy import deepcopy
from itertools import count
from pathlib import Path
from typing import Any
from zlib import crc32

import torch

from decentral.errors import ConfigError
from decentral.torch import sharding, tensors
from decentral.torch.loop.core.training import Training
from decentral.torch.loop.optimizer import optimizers
from decentral.torch.loop.ranks.agents import Layout
from decentral.torch.loop.ranks.job import Job
from decentral.torch.loop.ranks.sites import Sites
from decentral.torch.loop.saving import checkpoint, frozen, model_state, storage
from decentral.torch.loop.saving import state_migration as migration
from decentral.torch.loop.saving.checkpoint import FOREIGN, checked

Content = dict[str, Any]


def resume(training: Training, folder: Path, others: tuple[Any, ...], allow_missing: bool) -> int:
    """Load the state to continue from, and return its `done` value, or 0 if there is none. This call is COLLECTIVE."""
    world = training.job.world
    allow_missing = allow_missing or training.saves.sites.listed is not None
    files = storage.Folder(folder, world)
    saved = files.newest(allow_missing)
    training.saves.resumed_from = folder.resolve()
    if saved is not None:
        Resumption(training, files, saved, others, allow_missing).run()
        return saved.done
    if training.saves.sites.listed is not None:
        training.saves.sites.continue_with(
            dict(world.all_gather((training.saves.sites.own, os.uname().nodename))), training.steps
        )
    return 0


class Resumption:
    """The loading of one state. Its files are known by the number of the rank that wrote them. All methods but `read` are COLLECTIVE.

    Attributes:
        seen: For each rank of this lane, the files of the lane that are on its disk.
        sites: The site that wrote each file.
        owned: The file that each rank continues from, if it has one.
        is_resized: Whether this is just another number of ranks on a shared folder, whose sites have no identity.
    """

    def __init__(
        self,
        training: Training,
        files: storage.Folder,
        saved: storage.Saved,
        others: tuple[Any, ...],
        allow_missing: bool,
    ):
        self.training, self.files, self.saved, self.others = training, files, saved, others
        self.world, self.ranks = training.job.world, training.ranks
        self._contents: dict[int, Content] = {}
        self.header = self._read_header()
        self.layout = Layout.one_rank_each(saved.ranks)
        if "layout" in self.header:
            self.layout = Layout(**self.header["layout"])
        self.sites = self.header.get("sites_of_files", list(range(saved.ranks)))
        lane = _saved_lane(self.layout, training.job)
        self.of_lane = [agent[lane] for agent in self.layout.agents]
        of_lane = set(self.of_lane)
        self.seen = [files.seen_by(rank, saved) & of_lane for rank in self.ranks.all_gather(self.world.rank)]
        is_shared = all(seen == of_lane for seen in self.seen)
        self.is_resized = all(self.world.all_gather(is_shared)) and not allow_missing and saved.ranks != self.world.size
        self.owned = self._owned_files()

    def _read_header(self) -> Content:
        """Return the entries that all files have in common."""
        reader = next(rank for rank in range(self.world.size) if self.files.seen_by(rank, self.saved))

        def read() -> Content:
            if self.world.rank != reader:
                return {}
            number = min(self.files.seen_by(reader, self.saved))
            content = self._contents[number] = storage.read(self.saved.path(self.files.path, number))
            return {key: content[key] for key in content.keys() & {"layout", "sites", "sites_of_files"}}

        return self.world.all_gather(self.world.together(read))[reader]

    def read(self, number: int) -> Content:
        """Return a file of this disk. The caller may modify it."""
        content = self._contents.pop(number, None) or storage.read(self.saved.path(self.files.path, number))
        return _checked_file(content, self.training, len(self.others))

    def _owned_files(self) -> dict[int, int]:
        if self.is_resized and len(self.of_lane) != self.ranks.size:
            return {}
        if self.training.saves.sites.listed is not None:
            by_site = {site: number for number, site in enumerate(self.sites)}
            named = [by_site.get(site, -1) for site in self.ranks.all_gather(self.training.saves.sites.own)]
            return {rank: number for rank, number in enumerate(named) if number in self.seen[rank]}
        owned: dict[int, int] = {}
        unclaimed = list(self.of_lane)
        for rank in sorted(range(self.ranks.size), key=lambda rank: len(self.seen[rank])):  # A disk may have copies.
            with suppress(StopIteration):
                owned[rank] = next(number for number in unclaimed if number in self.seen[rank])
                unclaimed.remove(owned[rank])
        return owned

    def run(self) -> None:
        training = self.training
        own = self.world.together(
            lambda: self.read(self.owned[self.ranks.rank]) if self.ranks.rank in self.owned else {}
        )
        has_all = len(self.owned) == len(self.of_lane) == self.ranks.size
        # Sites that have trained apart may have written files of the same name.
        is_exact = set(self.world.all_gather((has_all, own.get("token")))) == {(True, own.get("token"))}
        content, obstacle = own, ""
        if not is_exact:
            content = self._mean_of_files()
            if not self.is_resized:
                obstacle = "by other sites, or some of its files are missing"
        earlier = own or self._earlier_file()
        _add_frozen(content, self.files.path, training)
        checkpoint.check_method(training, content["peers"])
        if not self.is_resized:
            self._follow_sites(earlier, has_file=bool(own))
        if is_exact:
            self._take_saved_places(content["peers"])
        for other, label in zip(self.others, content.get("labels", ()), strict=False):
            training.hooks.restore(optimizers.unwrapped(other), label)
        checkpoint.load(training, content["peers"], obstacle)
        model_state.restore(training.parameters, content)
        self._load_others(content, own, earlier)
        if not self.is_resized:  # Otherwise ranks would draw the same numbers.
            self._load_random(own)
        checkpoint.watch_weights(training, content["peers"])

    # --- sites ---

    def _earlier_file(self) -> Content:
        """Return the file that this rank's site wrote before it left, if its disk has one. This call is not collective."""
        sites = self.training.saves.sites
        for path in [] if self.is_resized else self.files.earlier_files(self.saved):
            with suppress(ConfigError):
                content = _checked_file(storage.read(path), self.training, len(self.others))
                if sites.listed is None or content.get("site") == sites.own:
                    return content
        return {}

    def _follow_sites(self, earlier: Content, has_file: bool) -> None:
        """Take the number of this disk's site, and record and say who is absent or new."""
        sites = self.training.saves.sites = Sites.of_launcher()
        claim = earlier.get("site")
        if sites.listed is not None:
            claim = sites.own
        elif has_file:
            claim = self.sites[self.owned[self.ranks.rank]]
        claims, have_files, hosts = zip(*self.world.all_gather((claim, has_file, os.uname().nodename)), strict=True)
        numbers = _distinct_numbers(claims, have_files)
        sites.own = numbers[self.world.rank]
        sites.hosts = dict.fromkeys(self.sites, "") | sites.hosts
        if "sites" in self.header:
            sites.load_state_dict(self.header["sites"])
        had_all = not sites.absent()
        sites.continue_with(dict(zip(numbers, hosts, strict=True)), self.saved.steps)
        if had_all and sites.absent():
            sites.last_with_all = tuple(self.saved)
        news = [f"{sites.name(site)} is absent" for site in sites.absent()]
        news += [f"{sites.name(site)} is new or back" for site, has in zip(numbers, have_files, strict=True) if not has]
        if news:
            self.training.warning(f"continuing after step {self.saved.steps}: {'; '.join(news)}")

    def _take_saved_places(self, state: Content) -> None:
        """If the hosts are listed in another order, let each rank be the node of the graph that its site was."""
        team = self.training.team
        is_whole = (
            self.training.membership.is_synchronous
            and team.is_complete
            and team.experiment.transport.placement == "block"
        )
        agents = self.ranks.all_gather(state.get("place", [-1])[0] if is_whole else -1)
        if agents != sorted(agents) == list(range(self.ranks.size)):
            self.training.disconnect()
            team.move([agents.index(agent) for agent in range(len(agents))])
            self.training.connect()

    # --- contents ---

    def _mean_of_files(self) -> Content:
        """Return the first file that can be reached, with the mean model and the mean moments of all such files."""
        ranks = self.ranks
        readers = {number: rank for rank, number in self.owned.items()}
        for number in self.of_lane:
            if holders := [rank for rank, seen in enumerate(self.seen) if number in seen]:
                readers.setdefault(number, holders[number % len(holders)])

        def read_share() -> dict[int, Content]:
            if not readers:
                raise ConfigError(
                    f'no host has "{self.saved.path(self.files.path, self.of_lane[0])}" or another file of that shard'
                )
            return {number: self.read(number) for number in sorted(readers) if readers[number] == ranks.rank}

        share = self.world.together(read_share)
        has_trained = [number for number, file in share.items() if self._has_trained(number, file["peers"])]
        members = sorted(number for numbers in ranks.all_gather(has_trained) for number in numbers) or sorted(readers)
        first = members[0]
        if all(self.world.all_gather(all(first in seen for seen in self.seen))):
            content = self.world.together(lambda: self.read(first))
        else:
            content = storage.broadcast(_without_method(share.get(first)), ranks, readers[first])
        _average(content, [share[number] for number in members if number in share], self.others, self.training)
        return content

    def _has_trained(self, number: int, state: Content) -> bool:
        return "team" not in state or self.of_lane.index(number) in state["team"]

    def _load_others(self, content: Content, own: Content, earlier: Content) -> None:
        """Load optimizers and copies of the model from `content`, and other objects only if they say nothing about a site's data."""
        digests = [crc32(repr(state).encode()) for state in own.get("others", ())] if content is not own else []
        every = [one for one in self.ranks.all_gather(digests) if one]
        states = list(content["others"])
        skipped = set()
        for k, other in enumerate(self.others):
            if self.is_resized or hasattr(other, "param_groups"):
                continue
            if self.training.parameters.is_whole_copy(self.training.parameters.copies_in(states[k])):
                continue
            if own:
                states[k] = own["others"][k]
            elif _belongs_to_site(other, differs=len({one[k] for one in every}) > 1):
                if earlier.get("site") == self.training.saves.sites.own:
                    states[k] = earlier["others"][k]
                else:
                    skipped.add(k)
        states = deepcopy(states)  # An optimizer would keep the memory-mapped file open.
        states = sharding.with_shards(states, content.get("shards", {}), self.training.model)
        for k, other in enumerate(self.others):
            if isinstance(other, torch.optim.Optimizer):  # `unwrapped` would also find the optimizer of a scheduler.
                _free_state(optimizers.unwrapped(other))
            if k not in skipped:
                with _keeping_types(content, self.training):
                    other.load_state_dict(states[k])

    def _load_random(self, own: Content) -> None:
        if (
            not own or self.layout.lanes != self.training.job.layout.lanes
        ):  # The script's seed would repeat its first batches.
            torch.manual_seed(
                crc32(repr((torch.initial_seed(), self.training.saves.sites.own, self.saved.steps)).encode())
            )
            return
        torch.set_rng_state(own["random"])
        if "random_cuda" in own and torch.cuda.is_available():
            torch.cuda.set_rng_state(own["random_cuda"], checkpoint.gpu_of(self.training))


def _distinct_numbers(claims: tuple[int | None, ...], have_files: tuple[bool, ...]) -> list[int]:
    """Return the site of each rank. A claim from the newest state comes first, and the others get the lowest free numbers."""
    owners: dict[int, int] = {}
    for rank in sorted(range(len(claims)), key=lambda rank: not have_files[rank]):
        if (claim := claims[rank]) is not None:
            owners.setdefault(claim, rank)
    numbers = {rank: site for site, rank in owners.items()}
    free = (site for site in count() if site not in owners)
    return [numbers[rank] if rank in numbers else next(free) for rank in range(len(claims))]


def _belongs_to_site(other: Any, differs: bool) -> bool:
    """Whether an object is like a data loader. `differs` tells whether the sites have saved different states of it."""
    if isinstance(other, torch.nn.Module | torch.optim.lr_scheduler.LRScheduler | torch.amp.GradScaler):
        return False
    return differs or isinstance(other, Iterable | torch.utils.data.Dataset)


def _without_method(content: Content | None) -> Content | None:
    if content is None:
        return None
    return content | {"peers": content["peers"] | {"duals": {}, "engine": None, "shadow": None}}


def _keeping_types(content: Content, training: Training) -> AbstractContextManager[None]:
    """Return a context in which an optimizer keeps the types of a saved state, unless those of the model have changed.

    By default PyTorch casts the state to the type of its parameter, which rounds float32 beside 16-bit weights.
    """
    if not hasattr(torch.optim, "preserve_state_dtype_on_load"):
        return nullcontext()
    named = training.parameters.named
    has_same_types = all(named[name].dtype == t.dtype for name, t in content["peers"]["parameters"].items())
    return torch.optim.preserve_state_dtype_on_load(has_same_types)


def _free_state(optimizer: Any) -> None:
    """Drop the state that `load_state_dict` is about to replace. PyTorch would hold both on the device at once."""
    if getattr(type(optimizer), "load_state_dict", None) is torch.optim.Optimizer.load_state_dict:
        optimizer.state.clear()


def _saved_lane(saved: Layout, job: Job) -> int:
    """Return which of the ranks that shared a saved model wrote this rank's shard, as an index into that group of ranks.

    It raises ConfigError if the number of shards has changed.
    """
    if saved.shards != job.layout.shards:
        raise ConfigError(
            f"the saved model has {saved.shards} shards, and this one has {job.layout.shards}. Resume with {saved.shards} ranks "
            "in each agent. To change that number, export peers.average() with torch.distributed.checkpoint"
        )
    return job.layout.place(job.world.rank)[1] % saved.lanes


def _add_frozen(content: dict[str, Any], folder: Path, training: Training) -> None:
    """Add to a loaded checkpoint the saved frozen weights that differ from the model's. This call is COLLECTIVE.

    If the checkpoint holds only the hashes of those weights, a warning is logged instead.
    """
    entry = content.get("frozen", {"fingerprints": {}, "file": None})
    names = frozen.differing(training.parameters, entry)

    def read() -> None:
        if names and entry["file"]:
            content["rest"] |= frozen.read(folder, entry, names)
            _check_shapes(content["rest"], training)

    training.job.world.together(read)
    if unsaved := [own[0] for own in training.job.world.all_gather([] if entry["file"] else names) if own]:
        training.warning(
            f'the frozen parameter "{unsaved[0]}" has other values than when this state was saved with frozen=False. '
            "Load the same base model before join"
        )


def _check_shapes(saved: dict[str, torch.Tensor], training: Training) -> None:
    named = training.parameters.named
    if any(name in named and tensors.local(named[name]).shape != t.shape for name, t in saved.items()):
        raise ConfigError(FOREIGN)


def _checked_file(content: dict[str, Any], training: Training, others: int) -> dict[str, Any]:
    """Return a loaded checkpoint file in the current format, or raise ConfigError if it does not match this training.

    `others` is the number of objects, such as optimizers, that were passed to `Peers.resume`.
    """
    if len(content.get("others", ())) != others:
        raise ConfigError(
            f"peers.save was given {len(content.get('others', ()))} objects after the folder, and peers.resume {others}: "
            "pass the same objects in the same order"
        )
    content["peers"] = checked(content.get("peers"), training)
    if isinstance(content["rest"], list):
        content["rest"] = migration.named_rest(content["rest"], content["peers"], training.parameters)
    _check_shapes(content["rest"], training)
    return content


def _average(content: Content, files: list[Content], others: Any, training: Training) -> None:
    """Replace the model, its copies and the moments in `content` with their means over the `files` of all ranks.

    This call is COLLECTIVE. The moments include the dual variables, which cancel in the mean of all sites.
    `others` are the objects that were passed to `Peers.resume`.
    """

    def averaged(file: dict[str, Any]) -> Iterator[tuple[Any, Any]]:
        yield from file["peers"]["parameters"].items()
        yield from ((name, t) for name, t in file["rest"].items() if name not in training.parameters.named)
        for k, other in enumerate(others):
            if hasattr(other, "param_groups") and optimizers.has_hooks(optimizers.unwrapped(other)):
                for index, state in file["others"][k]["state"].items():
                    yield from (((k, index, key), t) for key, t in state.items() if key != "step")
            else:
                yield from (((k, path), t) for path, t in training.parameters.copies_in(file["others"][k]).items())

    ranks = training.ranks
    share = [dict(averaged(file)) for file in files]
    dense = [(key, t) for key, t in averaged(content) if isinstance(t, torch.Tensor) and t.layout == torch.strided]
    waiting = deque((key, t) for key, t in dense if tensors.real(t).is_floating_point())
    while waiting:  # Small tensors travel together, because each sum costs a round trip.
        targets: list[torch.Tensor] = []
        sums = []
        while waiting and sum(t.numel() for t in targets) < tensors.CHUNK:
            key, t = waiting.popleft()
            total = torch.zeros(tensors.real(t).numel() + 1, dtype=torch.float64)  # Its last entry counts the files.
            for file in share:
                if isinstance(file.get(key), torch.Tensor) and file[key].shape == t.shape:
                    total[:-1] += tensors.real(file[key]).reshape(-1)
                    total[-1] += 1
            targets.append(tensors.real(t))
            sums.append(total)
        totals = tensors.total(torch.cat(sums), ranks).split(list(map(len, sums)))
        for t, total in zip(targets, totals, strict=True):
            t.copy_((total[:-1] / total[-1]).view(t.shape))
