"""Plan a partial recovery: the survivors' newest step, with the lost table rows from an older one. Does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from baftd.checkpoint.model.dedup_groups import find_plan_conflict
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import StoredShard
from baftd.checkpoint.recovery.salvage import tensor_digests
from baftd.checkpoint.serialization.header import ShardHeader
from baftd.checkpoint.serialization.shard import TensorEntry, TensorPlacement
from baftd.checkpoint.serialization.state_tree import TreeTensor, encode
from baftd.convert.tables import FUSED_PREFIX, fused_tables
from baftd.errors import NothingRestorable, UsageError
from baftd.text.display import join_limited

_RESUME_HINT = "Start the job as usual: it resumes exactly from step {}."
_NEAREST_FIRST = ("memory", "peer", "durable")

_Changes = Sequence[tuple[Any, Any]]
"""The survivors' counterparts of a value, each at the older and at the newer step."""

_UNKNOWN = object()
_INDIVISIBLE = ("rng", "loader", "loader_workers", "other_loaders")
_POSITION_ONLY = ("batch_probes", "batch_seek", "entered_epoch", "read_ahead_rng")
"""Keys that are valid only at the saved data position."""


def select_steps(
    job: str, shards: Iterable[StoredShard], history: History
) -> tuple[dict[int, StoredShard], dict[int, StoredShard]]:
    """Return, by rank, the shards of the newest complete step, and of the newest step that all survivors have."""
    steps: dict[CheckpointId, dict[int, StoredShard]] = defaultdict(dict)
    for held in sorted(shards, key=lambda held: _NEAREST_FIRST.index(held.source.tier)):
        checkpoint, rank = held.shard.checkpoint, held.shard.rank
        is_bad = checkpoint in history.quarantined or history.is_abandoned(checkpoint) or history.divergence(checkpoint)
        if not is_bad and not history.find_bad_source(checkpoint, rank, held.source.tier, held.source.node):
            steps[checkpoint].setdefault(rank, held)
    newer: list[dict[int, StoredShard]] = []
    for checkpoint in sorted(steps, key=history.order, reverse=True):
        found = steps[checkpoint]
        if find_plan_conflict({rank: held.shard.plan for rank, held in found.items()}):
            continue
        if len(found) < next(iter(found.values())).shard.world:
            newer.append(found)
            continue
        # A rank that is one snapshot behind the others is not lost.
        survivors = {rank for step in newer for rank, held in step.items() if held.source.tier == "memory"}
        for step in newer:
            if survivors <= step.keys():
                return found, step
        raise UsageError(
            f"the surviving ranks of job {job} share no step after the complete step {checkpoint.step}.",
            hint=_RESUME_HINT.format(checkpoint.step),
        )
    raise NothingRestorable(
        f"job {job} has no complete step from which to take the lost rows.", hint=f"See `baftd list --job {job}`."
    )


@dataclass(eq=False)
class SavedRank:
    """A shard without its tensor data."""

    held: StoredShard
    header: ShardHeader
    aux_state: Any
    digests: bytes

    @cached_property
    def placements(self) -> dict[TensorEntry, TensorPlacement]:
        """The tensors that the shard stores."""
        return {placement.entry: placement for placement in self.header.placements}

    def digests_of(self, entry: TensorEntry) -> bytes | None:
        """Return the chunk digests of a tensor, or None if the shard does not store it."""
        return tensor_digests(self.digests, self.placements[entry]) if entry in self.placements else None


@dataclass(frozen=True)
class RebuiltRank:
    """A lost rank's new shard: the source of each tensor, and the serialized auxiliary state."""

    sources: Mapping[TensorEntry, SavedRank]
    aux_state: bytes


class PartialPlan:
    """Rebuilds the ranks of the `old` step that the `new` one lacks. Raises `UsageError` if that is not possible."""

    def __init__(self, old: Mapping[int, SavedRank], new: Mapping[int, SavedRank]) -> None:
        self._step = old[0].header.step
        self._hint = _RESUME_HINT.format(self._step)
        self._tables = {name for saved in old.values() for name in fused_tables(saved.aux_state)}
        if not self._tables:
            raise UsageError("the job has no TorchRec table with a fused optimizer.", hint=self._hint)
        for rank, saved in new.items():
            if saved.header.world != len(old) or set(saved.header.registered) != set(old[rank].header.registered):
                raise UsageError(f"the job's ranks or tensors have changed since step {self._step}.", hint=self._hint)
        self._survivors = [(old[rank], saved) for rank, saved in new.items()]
        self._replicas = {entry: one for one in new.values() for entry in one.placements if entry.ranges is not None}
        self.stale_values: set[str] = set()
        """The paths of the stale values in the auxiliary state."""
        self.lost = {rank: self._rebuild(old[rank]) for rank in sorted(old.keys() - new.keys())}
        self.rows = self._count_rows(old.values())
        self.stale_rows = self._count_rows(old[rank] for rank in self.lost)
        self.notes = self._describe_state(old[0].aux_state)

    def _rebuild(self, own: SavedRank) -> RebuiltRank:
        advanced = _AdvancedState(own.aux_state, [(old.aux_state, new.aux_state) for old, new in self._survivors])
        sources, stale = {}, set(advanced.unusable)
        for entry in own.header.registered:
            is_table = entry.name in self._tables or entry.name.startswith(FUSED_PREFIX)
            if entry in self._replicas:
                sources[entry] = self._replicas[entry]
            elif entry in own.placements and (is_table or self._is_constant(own, entry)):
                sources[entry] = own
            else:
                stale.add(entry.name)
        if stale:
            raise UsageError(
                f"rank {own.header.rank} has lost more than table rows. No survivor has a replica of these, so they "
                f"would be stale: {join_limited(sorted(stale))}.",
                hint=self._hint,
            )
        self.stale_values.update(advanced.stale)
        return RebuiltRank(sources, encode(advanced.state))

    def _is_constant(self, own: SavedRank, entry: TensorEntry) -> bool:
        """Return True for a tensor, such as a mask, that every survivor has with the same bytes at both steps."""
        others = (saved.digests_of(entry) for pair in self._survivors for saved in pair)
        return not entry.nbytes or set(others) == {own.digests_of(entry)}

    def _count_rows(self, ranks: Iterable[SavedRank]) -> int:
        """Count the table rows of which these ranks hold any column. Each replica of a `DMPCollection` counts."""
        spans = {
            (entry.name, entry.ranges[0] if entry.ranges else saved.header.rank): entry.shape[0]
            for saved in ranks
            for entry in saved.header.registered
            if entry.name in self._tables
        }
        return sum(spans.values())

    def _describe_state(self, aux_state: Mapping[str, Any]) -> list[str]:
        stale, then = self.stale_values, f"that of step {self._step}"
        rng = f"is {then}, so they draw some random numbers again" if "rng" in stale else "is as new as the survivors'"
        if stale & {"batches", "loader"}:
            data = f"is {then}. They repeat batches, and the job can hang when the survivors' data ends before theirs"
        elif aux_state.keys() & {"batches", "loader"}:
            data = "moves to the survivors' batch. The stale rows never learn from the batches in between"
        else:
            data = "is up to the script, because baftd has not saved it"
        notes = [f"The lost ranks' RNG state {rng}.", f"Their data position {data}."]
        if others := sorted(stale - {"rng", "batches", "loader"}):
            notes.append(f"These values of theirs are also from step {self._step}: {join_limited(others)}."[:4000])
        return notes


class _AdvancedState:
    """A lost rank's auxiliary state, advanced to the survivors' step, and the paths of its stale values.

    A value follows the survivors that had the same value at the older step, as a learning rate does. Any other value
    stays as it was, and is stale if the survivors' counterparts have changed.
    """

    def __init__(self, own: dict[str, Any], changes: _Changes) -> None:
        self.stale: list[str] = []
        self.unusable: list[str] = []
        """Stale tensors, and stale optimizer options, with which the ranks' dense weights would drift apart."""
        self.state = {
            key: self._advance(value, _children(changes, key), key)
            for key, value in own.items()
            if key not in _POSITION_ONLY or _follow(value, _children(changes, key)) is not _UNKNOWN
        }

    def _advance(self, own: Any, changes: _Changes, path: str) -> Any:
        if (followed := _follow(own, changes)) is not _UNKNOWN:
            return followed
        if path == "batches":
            return self._advance_position(own, changes)
        if isinstance(own, dict) and path not in _INDIVISIBLE:
            return {key: self._advance(value, _children(changes, key), f"{path}.{key}") for key, value in own.items()}
        if type(own) in (list, tuple) and path not in _INDIVISIBLE:
            # Ranks have one parameter group for each of their kernels, so positions do not correspond.
            alike = [(old, new) for old, new in changes if type(old) is type(new) is type(own) and len(old) == len(new)]
            items = [pair for old, new in alike for pair in zip(old, new, strict=True)]
            return type(own)(self._advance(item, items, path) for item in own)
        is_unusable = isinstance(own, TreeTensor) or path.startswith("optimizers")
        (self.unusable if is_unusable else self.stale).append(path)
        return own

    def _advance_position(self, own: dict[str, Any], changes: _Changes) -> dict[str, Any]:
        """Move `ckpt.batches()` to the survivors' batch, so that all ranks reach the end of the data together."""
        moved = {key: _follow(value, _children(changes, key)) for key, value in own.items()}
        if moved["epoch"] is _UNKNOWN or moved["index"] is _UNKNOWN:
            self.stale.append("batches")
            return own
        # A resume finds the batch by its number. The RNG state from the epoch's start gives it the same order.
        return {key: value for key, value in moved.items() if value is not _UNKNOWN}


def _follow(own: Any, changes: _Changes) -> Any:
    """Return what the survivors show that `own` has become, or `_UNKNOWN`."""
    before = encode(own)
    successors = {encode(new): new for old, new in changes if encode(old) == before}
    if len(successors) == 1:
        return successors.popitem()[1]
    return own if changes and all(encode(old) == encode(new) for old, new in changes) else _UNKNOWN


def _children(changes: _Changes, key: Any) -> _Changes:
    """Return the changes under `key`. A table that no survivor has is compared with their other tables."""
    dicts = [(old, new) for old, new in changes if isinstance(old, dict) and isinstance(new, dict)]
    found = [(old[key], new[key]) for old, new in dicts if key in old and key in new]
    if found or not str(key).startswith(FUSED_PREFIX):
        return found
    return [(old[name], new[name]) for old, new in dicts for name in old.keys() & new if name.startswith(FUSED_PREFIX)]
