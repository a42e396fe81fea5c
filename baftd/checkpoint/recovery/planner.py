"""Select the checkpoint to resume from: the newest one in the lineage whose shards are all available.

The inputs are the job's history and the inventories of nodes and durable directories. A checkpoint is usable if every
rank's shard is verified somewhere or can be rebuilt from parity, all with the same token, world size and deduplication
plan. The shards may come from different tiers. The plan explains why each newer step was skipped.

A checkpoint is never skipped merely because its world size differs, which would silently resume from an older step and
lose the newer one. The restore fails instead, unless `reshard` is set.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TypedDict

from baftd.checkpoint.model.dedup_groups import find_plan_conflict
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import EpochMetadata, ShardInventory, ShardMetadata, StoredShard, TierName
from baftd.checkpoint.model.rollback import Rollback
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.recovery.parity_sources import ParityRebuild, resolve_parity
from baftd.errors import NothingRestorable, UsageError

__all__ = [
    "RecoveryPoints",
    "RestoreOptions",
    "RestorePlan",
    "format_ranks",
    "has_newest_commit",
    "is_skipped_as_diverged",
    "newest_restorable",
    "plan_restore",
    "recovery_points",
    "restorable",
]

_TIERS = ("memory", "peer", "durable")
_MAX_REASONS = 20


@dataclass(frozen=True)
class RestorePlan:
    """The checkpoint to resume from and the source of each shard.

    Attributes:
        checkpoint: The checkpoint, or None to start from step 0.
        world: The world size that saved the checkpoint. With resharding, it differs from that of the new attempt.
        sources: One source for each rank that saved the checkpoint.
        passed_over: The reason why each newer step was skipped, newest first.
        incomplete: Those of these reasons where shards are merely absent, with no sign of damage. Not serialized.
        abandoned: Those of these reasons that are about an abandoned branch. Not serialized.
        rollback: What the epoch that opens with this plan records. Not serialized.
        is_durable: That epoch takes the checkpoint for the newest durable one. Not serialized.
    """

    checkpoint: CheckpointId | None
    token: FencingToken | None
    updates: int
    world: int
    sources: Mapping[int, StoredShard]
    passed_over: tuple[str, ...]
    highest_step: int
    incomplete: frozenset[str] = field(default=frozenset(), compare=False)
    rollback: Rollback | None = field(default=None, compare=False)
    abandoned: frozenset[str] = field(default=frozenset(), compare=False)
    is_durable: bool = field(default=False, compare=False)

    @property
    def step(self) -> int:
        """The step to resume from."""
        return self.checkpoint.step if self.checkpoint else 0

    @property
    def has_only_durable_sources(self) -> bool:
        """True if every shard is read from the durable tier."""
        return all(stored.source.tier == "durable" for stored in self.sources.values())

    @property
    def is_deduplicated(self) -> bool:
        """True if replicated ranges were saved only once, so that a rank's state is spread over several shards."""
        return any(stored.shard.plan for stored in self.sources.values())

    @property
    def nbytes(self) -> int:
        """The total size of all shards in bytes."""
        return sum(stored.shard.image_length for stored in self.sources.values())


def format_ranks(ranks: Iterable[int], limit: int = 8) -> str:
    """Format ranks for a message, as `rank 3` or `ranks 0-3, 7`."""
    spans: list[list[int]] = []
    for rank in sorted(set(ranks)):
        if spans and spans[-1][1] == rank - 1:
            spans[-1][1] = rank
        else:
            spans.append([rank, rank])
    texts = [str(a) if a == b else f"{a}-{b}" for a, b in spans[:limit]]
    more = f" and {len(spans) - limit} more" if len(spans) > limit else ""
    single = len(spans) == 1 and spans[0][0] == spans[0][1]
    return f"{'rank' if single else 'ranks'} {', '.join(texts)}{more}"


class RestoreOptions(TypedDict, total=False):
    """The keyword arguments of `plan_restore`, for callers that pass them on."""

    world: int | None
    step: int | None
    at_most: int | None
    fresh: bool
    reshard: bool
    prefer: Mapping[int, str] | None


def plan_restore(
    history: History,
    inventories: Sequence[ShardInventory],
    *,
    world: int | None = None,
    step: int | None = None,
    at_most: int | None = None,
    fresh: bool = False,
    reshard: bool = False,
    prefer: Mapping[int, str] | None = None,
) -> RestorePlan:
    """Select the checkpoint to resume from.

    Args:
        world: The world size of the new attempt, or None to accept any.
        step: Restore exactly this step. Only this option can select a diverged checkpoint, or an abandoned one if the
            lineage has no such step.
        at_most: Restore no step newer than this.
        fresh: Start from step 0.
        reshard: Allow a checkpoint that was saved with another world size.
        prefer: The node that needs each rank's shard. Its memory is the preferred source.

    Raises:
        NothingRestorable: The job has trained before, but no checkpoint is usable. The error names the highest step and
            the missing shards.
        UsageError: The newest usable checkpoint has another world size and `reshard` is not set, `step` exists on
            several abandoned branches, or the arguments conflict.
    """
    _check_options(step, at_most, fresh=fresh)
    inventories = resolve_parity(inventories)
    candidates = _collect(history, inventories)
    highest = _highest_step(history, inventories, candidates)
    is_automatic = step is None and at_most is None
    if fresh or (is_automatic and not highest):
        return RestorePlan(None, None, 0, world or 0, {}, (), highest)

    reasons: dict[CheckpointId, str] = {}
    incomplete: set[str] = set()
    selected = _select_step(history, candidates, step) if step is not None else None
    for checkpoint in sorted(candidates, key=history.order, reverse=True):
        if step is not None and checkpoint.step != step:
            continue
        if at_most is not None and checkpoint.step > at_most:
            continue
        chosen = _select_sources(
            history, checkpoint, candidates[checkpoint], prefer or {}, explicit=checkpoint == selected
        )
        if isinstance(chosen, str):
            reasons[checkpoint] = f"step {checkpoint.step} (fencing epoch {checkpoint.epoch}): {chosen}"
            if isinstance(chosen, _AbsentShards):
                incomplete.add(reasons[checkpoint])
            continue
        first = chosen[0].shard
        if world is not None and first.world != world and not reshard:
            raise _world_size_error(checkpoint, first.world, world)
        passed_over = _reasons_to_report(history, reasons, checkpoint)
        return RestorePlan(
            checkpoint,
            first.token,
            first.updates,
            first.world,
            chosen,
            passed_over,
            highest,
            incomplete=frozenset(incomplete),
            abandoned=frozenset(text for skipped, text in reasons.items() if history.is_abandoned(skipped)),
        )
    raise NothingRestorable(
        _nothing_restorable_message(highest, step, at_most, list(reasons.values())),
        hint=_nothing_restorable_hint(step, at_most),
    )


def _check_options(step: int | None, at_most: int | None, *, fresh: bool) -> None:
    if fresh and (step is not None or at_most is not None):
        raise UsageError("fresh=True starts from step 0 and cannot be combined with a step.")
    if step is not None and at_most is not None:
        raise UsageError("specify either a step or an upper bound for it, not both.")


def _highest_step(history: History, inventories: Iterable[ShardInventory], checkpoints: Iterable[CheckpointId]) -> int:
    """Return the highest step that the job is known to have reached."""
    steps = [history.highest_step]
    steps += [inventory.highest_step for inventory in inventories]
    steps += [checkpoint.step for checkpoint in checkpoints]
    return max(steps)


def _reasons_to_report(history: History, reasons: Mapping[CheckpointId, str], chosen: CheckpointId) -> tuple[str, ...]:
    """Return `RestorePlan.passed_over`, given the reason for each checkpoint that was skipped for `chosen`."""
    # Do not report branches that were abandoned before the chosen checkpoint was saved. They are kept for days.
    texts = [text for skipped, text in reasons.items() if skipped > chosen or not history.is_abandoned(skipped)]
    return tuple(texts[:_MAX_REASONS])


def plan_from_memory(
    history: History, inventories: Sequence[ShardInventory], checkpoint: CheckpointId
) -> RestorePlan | None:
    """Return a plan for exactly this checkpoint from slots, replicas and parity, or None if they lack a shard."""
    in_memory = [
        replace(inventory, shards=tuple(stored for stored in inventory.shards if stored.source.tier != "durable"))
        for inventory in resolve_parity(inventories)
    ]
    candidate = _collect(history, in_memory).get(checkpoint, _RestoreCandidate({}, []))
    chosen = _select_sources(history, checkpoint, candidate, {}, explicit=True)
    if isinstance(chosen, str):
        return None
    first = chosen[0].shard
    return RestorePlan(checkpoint, first.token, first.updates, first.world, chosen, (), history.highest_step)


def _select_step(
    history: History, candidates: Mapping[CheckpointId, _RestoreCandidate], step: int
) -> CheckpointId | None:
    """Return the checkpoint that a step number refers to. Raises `UsageError` if it is ambiguous."""
    matches = sorted(checkpoint for checkpoint in candidates if checkpoint.step == step)
    current = [checkpoint for checkpoint in matches if not history.is_abandoned(checkpoint)]
    if current:
        return current[-1]
    complete = [
        match
        for match in matches
        if not isinstance(_select_sources(history, match, candidates[match], {}, explicit=True), str)
    ]
    if len(complete) > 1:
        epochs = ", ".join(str(checkpoint.epoch) for checkpoint in complete)
        raise UsageError(f"step {step} was saved by several fencing epochs: {epochs}.", hint="Select one with --epoch.")
    return max(complete or matches, default=None)


def restorable(history: History, inventories: Sequence[ShardInventory]) -> list[CheckpointId]:
    """Return every checkpoint that can be selected explicitly, abandoned and diverged ones too, oldest first."""
    candidates = _collect(history, resolve_parity(inventories))
    return sorted(
        checkpoint
        for checkpoint in candidates
        if not isinstance(_select_sources(history, checkpoint, candidates[checkpoint], {}, explicit=True), str)
    )


def newest_restorable(
    history: History, inventories: Sequence[ShardInventory], at_most: int | None = None
) -> CheckpointId | None:
    """Return the checkpoint that `plan_restore` would select by itself, whatever its world size."""
    candidates = _collect(history, resolve_parity(inventories))
    for checkpoint in sorted(candidates, key=history.order, reverse=True):
        is_allowed = at_most is None or checkpoint.step <= at_most
        if is_allowed and not isinstance(_select_sources(history, checkpoint, candidates[checkpoint], {}), str):
            return checkpoint
    return None


@dataclass(frozen=True)
class RecoveryPoints:
    """The checkpoints that a stopped job can resume from. None means that there is none.

    Attributes:
        newest: The checkpoint that a restart would resume from now.
        safe: The checkpoint that is still available after any single node failure.
        tier: The tier that holds `safe`: "peer" (in memory) or "durable".
    """

    newest: CheckpointId | None
    safe: CheckpointId | None
    tier: TierName | None


def recovery_points(history: History, inventories: Sequence[ShardInventory]) -> RecoveryPoints:
    """Compute the recovery points from the inventories of all live nodes and of the durable tier."""
    candidates = _collect(history, resolve_parity(inventories))
    newest: CheckpointId | None = None
    fatal: frozenset[str] | None = None  # Nodes that every newer checkpoint depends on. None means all nodes.
    for checkpoint in sorted(candidates, key=history.order, reverse=True):
        epoch, shards = history.find(checkpoint.epoch), candidates[checkpoint].shards
        if epoch is None or isinstance(_select_sources(history, checkpoint, candidates[checkpoint], {}), str):
            continue
        newest = newest or checkpoint
        ranks = range(epoch.world)
        usable = [
            [stored for stored in shards[rank] if _unusable_reason(history, epoch, stored) is None] for rank in ranks
        ]
        in_memory = [[stored for stored in sources if stored.source.tier != "durable"] for sources in usable]
        if _intersect(fatal, _critical_nodes(in_memory)) == frozenset():
            return RecoveryPoints(newest, checkpoint, "peer")
        fatal = _intersect(fatal, _critical_nodes(usable))
        if fatal == frozenset():
            return RecoveryPoints(newest, checkpoint, "durable")
    return RecoveryPoints(newest, None, None)


def has_newest_commit(history: History, view: JobView, inventories: Sequence[ShardInventory]) -> bool:
    """Return True if the inventories can restore a checkpoint at least as new as any that is known to be committed.

    A coordinator that knows of no memory commit may have lost its state. Only the highest step reached then suffices.
    """
    newest = newest_restorable(history, inventories)
    if newest is None:
        return False
    if view.committed is None:
        return newest.step >= max([history.highest_step, *(inventory.highest_step for inventory in inventories)])
    commits = (view.committed, view.peer, view.durable)
    return all(history.order(newest) >= history.order(commit) for commit in commits if commit is not None)


def _intersect(one: frozenset[str] | None, other: frozenset[str] | None) -> frozenset[str] | None:
    return other if one is None else one if other is None else one & other


def _critical_nodes(sources_by_rank: Sequence[Sequence[StoredShard]]) -> frozenset[str] | None:
    """Return the nodes whose failure would lose some rank's shard, or None if a shard is already lost."""
    nodes: set[str] = set()
    for sources in sources_by_rank:
        if not sources:
            return None
        nodes |= frozenset.intersection(*(_required_nodes(stored) for stored in sources))
    return frozenset(nodes)


def _required_nodes(stored: StoredShard) -> frozenset[str]:
    """Return the nodes that must all be alive for this source to be readable."""
    rebuild = ParityRebuild.from_source(stored.source)
    if rebuild is not None:
        return frozenset((*rebuild.holders, *(node for _, node in rebuild.others)))
    return frozenset({stored.source.node} - {""})


class _AbsentShards(str):
    """The reason for skipping a checkpoint whose missing shards were not found at all, rather than found damaged."""


@dataclass
class _RestoreCandidate:
    """The shards found for one checkpoint by rank, and (rank, reason) for those that are unusable."""

    shards: dict[int, list[StoredShard]]
    bad: list[tuple[int, str]]


def _collect(history: History, inventories: Sequence[ShardInventory]) -> dict[CheckpointId, _RestoreCandidate]:
    candidates: dict[CheckpointId, _RestoreCandidate] = {}
    for inventory in inventories:
        for stored in inventory.shards:
            candidate = candidates.setdefault(stored.shard.checkpoint, _RestoreCandidate({}, []))
            candidate.shards.setdefault(stored.shard.rank, []).append(stored)
        for checkpoint, rank, reason in inventory.bad:
            candidates.setdefault(checkpoint, _RestoreCandidate({}, [])).bad.append((rank, reason))
        for checkpoint in filter(history.is_abandoned, inventory.unread):  # That is reason enough to skip it.
            candidates.setdefault(checkpoint, _RestoreCandidate({}, []))
    return candidates


def is_skipped_as_diverged(history: History, checkpoint: CheckpointId) -> bool:
    """Return True if a restore takes the checkpoint only on request, because it has diverged."""
    return history.divergence(checkpoint) is not None and not _was_chosen(history, checkpoint)


def _was_chosen(history: History, diverged: CheckpointId) -> bool:
    """Return True if an operator has made an epoch resume from a diverged checkpoint.

    A guessed parent was not chosen. Nor was one that the epoch itself has marked since, because of overflows.
    """
    return any(
        epoch.parent == diverged and epoch.revision >= 0 and epoch.divergence(diverged.step) is None
        for epoch in history.lineage
    )


def _select_sources(
    history: History,
    checkpoint: CheckpointId,
    candidate: _RestoreCandidate,
    prefer: Mapping[int, str],
    *,
    explicit: bool = False,
) -> dict[int, StoredShard] | str:
    """Return a source for every rank, or why the checkpoint is unusable. `explicit` means an operator selected it."""
    reason = history.quarantined.get(checkpoint)
    if reason is not None:
        return f"quarantined: {reason}"
    if history.is_abandoned(checkpoint) and not explicit:
        return "abandoned: training resumed from an earlier step"
    if not explicit and is_skipped_as_diverged(history, checkpoint):
        return f"diverged: {history.divergence(checkpoint)}"
    epoch = history.find(checkpoint.epoch)
    if epoch is None:
        return (
            f"fencing epoch {checkpoint.epoch} is not in the job's history, so its shards cannot be attributed to a run"
        )
    chosen: dict[int, StoredShard] = {}
    missing: set[int] = set()
    bad = list(candidate.bad)
    for rank in range(epoch.world):
        usable: list[StoredShard] = []
        for stored in candidate.shards.get(rank, ()):
            problem = _unusable_reason(history, epoch, stored)
            if problem is None:
                usable.append(stored)
            else:
                bad.append((rank, problem))
        if len({(h.shard.root_digest, h.shard.tree_digest) for h in usable}) > 1:
            locations = ", ".join(f"{h.source.tier}{f' of {h.source.node}' if h.source.node else ''}" for h in usable)
            return f"rank {rank}'s copies differ ({locations})"
        if usable:
            chosen[rank] = min(usable, key=lambda h: _preference(h, prefer.get(h.shard.rank)))
        else:
            missing.add(rank)
    if missing:
        # Reasons that come from the storage layer already name the rank.
        details = [f"rank {rank}: " + text.removeprefix(f"rank {rank}: ") for rank, text in bad if rank in missing]
        reason = f"no verified shard of {format_ranks(missing)}"
        return f"{reason} ({'; '.join(details[:4])})" if details else _AbsentShards(reason)
    if conflict := find_plan_conflict({rank: stored.shard.plan for rank, stored in chosen.items()}):
        return f"{conflict}, so some ranges may be missing"
    differing = _replicas_differ([stored.shard for stored in chosen.values()])
    if differing is not None:
        return f"replicas differ: ranks {differing[0]} and {differing[1]} hold the same ranges with different bytes"
    return chosen


def _unusable_reason(history: History, epoch: EpochMetadata, stored: StoredShard) -> str | None:
    """Return why a shard cannot be used for its checkpoint, or None if it can."""
    shard, source = stored.shard, stored.source
    if shard.token != epoch.token or shard.world != epoch.world:
        return f"the shard belongs to another run of the job (attempt ID {shard.token.incarnation[:8]})"
    known = history.find_bad_source(shard.checkpoint, shard.rank, source.tier, source.node)
    return known.reason if known is not None else None


def _preference(stored: StoredShard, node: str | None) -> tuple[int, int, str]:
    """Return a sort key that prefers local memory, then other nodes' memory, then durable storage."""
    return (
        int(stored.source.node != node or stored.source.tier != "memory"),
        _TIERS.index(stored.source.tier),
        stored.source.node,
    )


def _replicas_differ(shards: Sequence[ShardMetadata]) -> tuple[int, int] | None:
    seen: dict[bytes, tuple[bytes, int]] = {}
    for shard in shards:
        for key, digest in shard.replicas:
            before = seen.setdefault(key, (digest, shard.rank))
            if before[0] != digest:
                return before[1], shard.rank
    return None


def _world_size_error(checkpoint: CheckpointId, saved: int, starting: int) -> UsageError:
    """Build the error for a world size mismatch.

    It is not `NothingRestorable`: the checkpoint is intact, and a caller that retries with fresh=True would lose it.
    """
    saved_by = "1 rank" if saved == 1 else f"{saved} ranks"
    current = "1 rank" if starting == 1 else f"{starting} ranks"
    return UsageError(
        f"step {checkpoint.step} (fencing epoch {checkpoint.epoch}) was saved by {saved_by}, "
        f"but the job now has {current}.",
        hint=f"Reshard it with resume(reshard=True) or the integration's `reshard` option, or restart with {saved_by}.",
    )


def _nothing_restorable_message(highest: int, step: int | None, at_most: int | None, reasons: Sequence[str]) -> str:
    summary = (
        f"step {step} cannot be restored"
        if step is not None
        else f"no step up to {at_most} can be restored"
        if at_most is not None
        else "no step can be restored"
    )
    details = (
        "; ".join(reasons[:_MAX_REASONS])
        if reasons
        else "no verified shard was found on any node or in durable storage"
    )
    if step is not None or at_most is not None:
        return f"{summary}: {details}. The job had reached step {highest}."
    return f"{summary}: the job had reached step {highest}. {details[0].upper()}{details[1:]}."


def _nothing_restorable_hint(step: int | None, at_most: int | None) -> str:
    listing = "Run `baftd list` to see the available checkpoints."
    if step is not None:
        return f"{listing} `baftd restore --at-most {step}` selects the newest one up to that step."
    if at_most is not None:
        return listing
    return (
        "Start the daemons of the missing nodes, and run `baftd doctor` to check that the nodes accept each other's "
        "keys (the `allowed` file). Otherwise, train from step 0 under a new job name."
    )
