"""This node's on-disk record of a job and of the shards that the node holds. It survives a reboot.

    <state_dir>/node.json            {"node": name, "incarnation": the node instance ID, 32 hex digits}
    <state_dir>/<job>/manifest       a journal with one record per change, synced after each:
        {"k": "epoch", "epoch": ...}                        an epoch of the job started
        {"k": "hold", "tier", "node", "incarnation", "shard", "place"}       the node holds a verified shard
        {"k": "release", "tier", "checkpoint", "rank"}      the node no longer holds it
        {"k": "quarantine", "checkpoint", "reason"}
        {"k": "step", "step"}                               highest step seen (a hint, written lazily)
        {"k": "failed", "epoch"}                            the epoch's trainers exited without finishing the job
        {"k": "trained", "seconds"}                         training time over all epochs (also a hint)

Shards in the memory tier are lost with the node's memory, so their records are valid only under the node instance ID
that wrote them. Coordinators keep an index of the manifests and can be rebuilt from them.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
from collections.abc import Callable, Iterator
from typing import Any

from baftd.checkpoint.model.ids import CheckpointId, check_incarnation
from baftd.checkpoint.model.metadata import (
    EpochMetadata,
    ShardAddress,
    ShardInventory,
    ShardMetadata,
    StoredShard,
    TierName,
    checkpoint_from_record,
    checkpoint_record,
    is_newer_incarnation,
    next_incarnation,
)
from baftd.errors import BaftError, FormatError, UsageError
from baftd.memory.arena import ArenaRoot
from baftd.memory.journal import FileOps, Journal

__all__ = ["NodeManifest", "node_identity"]

_TIERS = ("memory", "peer", "durable")
_REMOVE_HINT = "Remove it if this node's shared memory holds no checkpoints: the node then gets a new instance ID."


def node_identity(
    state_dir: str | os.PathLike[str],
    node: str,
    root: ArenaRoot,
    random_bits: Callable[[], int],
    *,
    ops: FileOps | None = None,
) -> tuple[str, bool]:
    """Return the node instance ID and whether it was newly generated.

    The ID identifies the node's shared memory. It is stored in the arena and is lost with it after a reboot or a
    container restart. The state directory remembers the last ID, so that the next one sorts after it.

    `root` must already exist, and `random_bits` returns 64 random bits. Raises `UsageError` if the state directory
    belongs to another node, and `OSError`.
    """
    ops = ops or FileOps()
    path = os.path.join(state_dir, "node.json")
    known = _read_identity(path)
    if known is not None and known["node"] != node:
        raise UsageError(
            f"{path} belongs to node {known['node']!r}, but this daemon is node {node!r}.",
            hint="Give each node its own state_dir, or set node to its former name.",
        )
    previous = known["incarnation"] if known else None
    current = root.instance_id()
    with contextlib.suppress(UsageError):
        check_incarnation(current)
        if previous is None or current == previous or is_newer_incarnation(current, previous):
            if current != previous:
                _write_identity(path, node, current, ops)
            return current, False
    fresh = next_incarnation(previous, random_bits())
    # Write to disk first: a crash in between then skips an ID instead of reusing one.
    _write_identity(path, node, fresh, ops)
    root.set_instance_id(fresh)
    return fresh, True


def _read_identity(path: str) -> dict[str, str] | None:
    try:
        with open(path, encoding="utf-8") as file:
            value = json.load(file)
    except FileNotFoundError:
        return None
    except ValueError as error:
        raise FormatError(f"{path} is damaged: {error}.", hint=_REMOVE_HINT) from error
    if not isinstance(value, dict) or not all(isinstance(value.get(key), str) for key in ("node", "incarnation")):
        raise FormatError(f'{path} is damaged: the "node" or "incarnation" field is missing.', hint=_REMOVE_HINT)
    try:
        check_incarnation(value["incarnation"])
    except UsageError as error:
        raise FormatError(f"{path} is damaged: {error.message}", hint=_REMOVE_HINT) from error
    return value


def _write_identity(path: str, node: str, instance_id: str, ops: FileOps) -> None:
    temporary = f"{path}.new"
    fd = ops.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        data = json.dumps({"node": node, "incarnation": instance_id}).encode() + b"\n"
        while data:
            data = data[ops.write(fd, data) :]
        ops.fsync(fd)
    finally:
        ops.close(fd)
    ops.rename(temporary, path)
    ops.sync_directory(os.path.dirname(path) or ".")


class NodeManifest:
    """The manifest of one job on this node, created with `open`."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.epochs: dict[int, EpochMetadata] = {}
        """Epochs of the job that this node has seen, by number."""
        self.highest_step = 0
        """The highest step reported by any local rank."""
        self.quarantined: dict[CheckpointId, str] = {}
        """Checkpoints that must not be restored, with the reason."""
        self.failures = 0
        """Number of epochs whose trainers exited without finishing the job."""
        self.failed_epoch = 0
        """The latest failed epoch, or 0."""
        self.trained = 0.0
        """Seconds that this node's ranks have trained, over all epochs."""
        self._held: dict[tuple[TierName, CheckpointId, int], tuple[str, StoredShard]] = {}
        self._written_step = 0
        self._written_trained = 0.0

    @classmethod
    def open(cls, path: str | os.PathLike[str], *, ops: FileOps | None = None) -> tuple[NodeManifest, str | None]:
        """Open or create a manifest. Return it with a description of any problems for the log, or None.

        Invalid records are skipped and reported, and the rest are applied. Raises `OSError`.
        """
        journal, found = Journal.open(path, fsync=True, ops=ops)
        manifest = cls(journal)
        problems = [found.problem] if found.problem else []
        for number, record in enumerate(found.all_records):
            try:
                manifest._apply(record)
            except BaftError as error:
                problems.append(f"manifest {os.fspath(path)}, record {number}: {error}")
        return manifest, " ".join(problems) or None

    # ------------------------------------------------------------------------------------ changes

    def begin_epoch(self, epoch: EpochMetadata) -> None:
        """Record an epoch of the job. Raise `FormatError` if another attempt already owns its number."""
        known = self.epochs.get(epoch.token.epoch)
        if known == epoch:
            return
        if known is not None and known.token != epoch.token:
            raise FormatError(
                f"manifest {self._journal.path}: epoch {epoch.token.epoch} belongs to attempt "
                f"{known.token.incarnation}, but {epoch.token.incarnation} claims it too."
            )
        self._change({"k": "epoch", "epoch": epoch.to_record()})

    def hold(self, held: StoredShard, instance_id: str) -> None:
        """Record that this node, under `instance_id`, holds a verified shard."""
        if self._held.get(self._key(held.source.tier, held.shard.checkpoint, held.shard.rank)) == (instance_id, held):
            return
        self._change(self._hold_record(held, instance_id))

    def release(self, tier: TierName, checkpoint: CheckpointId, rank: int) -> None:
        """Record that a shard is no longer held. Call this before deleting its data."""
        if self._key(tier, checkpoint, rank) in self._held:
            self._change(
                {"k": "release", "tier": tier, "checkpoint": checkpoint_record(checkpoint), "rank": rank},
            )

    def quarantine(self, checkpoint: CheckpointId, reason: str) -> None:
        """Record that a checkpoint failed verification."""
        if checkpoint not in self.quarantined:
            self._change({"k": "quarantine", "checkpoint": checkpoint_record(checkpoint), "reason": reason})

    def note_step(self, step: int) -> None:
        """Note that a rank reached `step`. It is written with the next change, or by `close`."""
        self.highest_step = max(self.highest_step, step)

    def note_trained(self, seconds: float) -> None:
        """Add to the training time. It is written with the next change, or by `close`."""
        self.trained += seconds

    def fail(self, epoch: int) -> bool:
        """Record that the epoch's trainers exited early. Return False if it or a later one is already recorded."""
        if epoch <= self.failed_epoch:
            return False
        self._change({"k": "failed", "epoch": epoch, "failures": self.failures + 1})
        return True

    def close(self) -> None:
        """Write the highest step and the time trained, and close the file."""
        try:
            hints = self._hints()
            if hints:
                self._journal.append(*hints)
        finally:
            self._journal.close()

    # ------------------------------------------------------------------------------------ questions

    def held(self, instance_id: str, tier: TierName | None = None) -> tuple[StoredShard, ...]:
        """Return the held shards, newest first. Memory and peer shards must have been held under `instance_id`."""
        selected = [
            held
            for (held_tier, _, _), (held_instance, held) in self._held.items()
            if tier in (None, held_tier) and (held_tier == "durable" or held_instance == instance_id)
        ]
        return tuple(sorted(selected, key=lambda held: (held.shard.checkpoint, -held.shard.rank), reverse=True))

    def inventory(self, node: str, instance_id: str) -> ShardInventory:
        """Return this node's inventory for a coordinator."""
        return ShardInventory(
            node=node,
            incarnation=instance_id,
            shards=self.held(instance_id),
            epochs=tuple(self.epochs[number] for number in sorted(self.epochs)),
            highest_step=self.highest_step,
            quarantined=tuple(sorted(self.quarantined.items())),
        )

    # ------------------------------------------------------------------------------------ records

    def _change(self, record: dict[str, Any]) -> None:
        records = [record, *self._hints()]
        self._journal.append(*records)
        for one in records:
            self._apply(one)
        if self._journal.needs_rewrite:
            self._journal.rewrite(self._records())

    def _hints(self) -> list[dict[str, Any]]:
        """Return records for the hints that increased since they were last written."""
        hints: list[dict[str, Any]] = []
        if self.highest_step > self._written_step:
            hints.append({"k": "step", "step": self.highest_step})
        if self.trained > self._written_trained:
            hints.append({"k": "trained", "seconds": self.trained})
        return hints

    def _records(self) -> Iterator[dict[str, Any]]:
        """Yield the minimal records that reproduce the current state."""
        for number in sorted(self.epochs):
            yield {"k": "epoch", "epoch": self.epochs[number].to_record()}
        for checkpoint, reason in self.quarantined.items():
            yield {"k": "quarantine", "checkpoint": checkpoint_record(checkpoint), "reason": reason}
        for instance_id, held in self._held.values():
            yield self._hold_record(held, instance_id)
        if self.failed_epoch:
            yield {"k": "failed", "epoch": self.failed_epoch, "failures": self.failures}
        yield {"k": "step", "step": self.highest_step}
        yield {"k": "trained", "seconds": self.trained}

    def _hold_record(self, held: StoredShard, instance_id: str) -> dict[str, Any]:
        return {
            "k": "hold",
            "tier": held.source.tier,
            "node": held.source.node,
            "incarnation": instance_id,
            "shard": held.shard.to_record(),
            "place": held.source.place,
        }

    def _apply(self, record: dict[str, Any]) -> None:
        """Apply one record. Raise `BaftError` if it is invalid."""
        try:
            self._apply_kind(record)
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise FormatError(f"missing or invalid fields ({error!r})") from error

    def _apply_kind(self, record: dict[str, Any]) -> None:
        kind = record["k"]
        if kind == "epoch":
            epoch = EpochMetadata.from_record(record["epoch"])
            known = self.epochs.get(epoch.token.epoch)
            if known is not None and known.token != epoch.token:
                raise FormatError(f"epoch {epoch.token.epoch} is claimed by two attempts")
            self.epochs[epoch.token.epoch] = epoch
        elif kind == "hold":
            if not isinstance(record["place"], dict):
                raise FormatError("the 'place' field is not a map")
            shard = ShardMetadata.from_record(record["shard"])
            source = ShardAddress(self._tier(record["tier"]), str(record["node"]), record["place"])
            key = self._key(source.tier, shard.checkpoint, shard.rank)
            self._held[key] = (check_incarnation(str(record["incarnation"])), StoredShard(shard, source))
            self.highest_step = max(self.highest_step, shard.step)
            self._written_step = max(self._written_step, shard.step)
        elif kind == "release":
            checkpoint = checkpoint_from_record(record["checkpoint"])
            if checkpoint is not None:
                self._held.pop(self._key(self._tier(record["tier"]), checkpoint, int(record["rank"])), None)
        elif kind == "quarantine":
            checkpoint = checkpoint_from_record(record["checkpoint"])
            if checkpoint is not None:
                self.quarantined[checkpoint] = str(record["reason"])
        elif kind == "step":
            self.highest_step = max(self.highest_step, int(record["step"]))
            self._written_step = max(self._written_step, int(record["step"]))
        elif kind == "failed":
            self.failures, self.failed_epoch = int(record["failures"]), int(record["epoch"])
        elif kind == "trained":
            seconds = float(record["seconds"])
            if not 0 <= seconds < math.inf:
                raise FormatError(f"invalid training time: {seconds} seconds")
            self.trained = max(self.trained, seconds)
            self._written_trained = seconds
        else:
            raise FormatError(f"unknown record kind {kind!r}")

    @staticmethod
    def _key(tier: TierName, checkpoint: CheckpointId, rank: int) -> tuple[TierName, CheckpointId, int]:
        return tier, checkpoint, rank

    @staticmethod
    def _tier(value: object) -> TierName:
        for tier in _TIERS:
            if value == tier:
                return tier  # type: ignore[return-value]
        raise FormatError(f"unknown tier {value!r}")
