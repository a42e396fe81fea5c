"""This node's on-disk record of a job. It survives a reboot.

    <state_dir>/node.json            {"node": name, "incarnation": the node instance ID, 32 hex digits}
    <state_dir>/<job>/manifest       a journal with one record per change:
        {"k": "epoch", "epoch": ...}                        an epoch of the job started
        {"k": "quarantine", "checkpoint", "reason"}
        {"k": "step", "step"}                               highest step seen (a hint, written lazily)
        {"k": "failed", "epoch"}                            the epoch's trainers exited without finishing the job
        {"k": "trained", "seconds"}                         training time over all epochs (also a hint)

Releases up to 0.2.0 also wrote "hold" and "release" records of durable shards. Only their steps are of use.
"""

from __future__ import annotations

import contextlib
import json
import math
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Protocol

from baftd.checkpoint.model.ids import CheckpointId, check_incarnation, is_newer_incarnation, next_incarnation
from baftd.checkpoint.model.metadata import EpochMetadata
from baftd.checkpoint.model.records import Record, checkpoint_from_record, checkpoint_record
from baftd.errors import BaftError, FormatError, UsageError
from baftd.memory.arena import ArenaRoot

__all__ = ["NodeManifest", "node_identity"]

_REMOVE_HINT = "Remove it if this node's shared memory holds no checkpoints: the node then gets a new instance ID."


class _Log(Protocol):
    @property
    def needs_rewrite(self) -> bool: ...
    def append(self, *records: Record, sync: bool) -> None: ...
    def rewrite(self, records: Iterable[Record], *, sync: bool = True) -> None: ...
    def close(self) -> None: ...


def node_identity(
    path: str,
    stored: bytes | None,
    store: Callable[[bytes], None],
    node: str,
    root: ArenaRoot,
    random_bits: Callable[[], int],
) -> tuple[str, bool]:
    """Return the node instance ID and whether it was newly generated.

    The ID identifies the node's shared memory. It is stored in the arena and is lost with it after a reboot or a
    container restart. The file `path` in the state directory remembers the last ID, so that the next one sorts after
    it. `stored` is that file's content, if any, and `store` replaces it.

    `root` must already exist, and `random_bits` returns 64 random bits. Raises `UsageError` if the state directory
    belongs to another node, and `OSError`.
    """
    known = _parse_identity(path, stored) if stored is not None else None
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
                store(_encode_identity(node, current))
            return current, False
    # Redis may remember an ID that the state directory has lost, and would refuse one that sorts before it.
    fresh = next_incarnation(max(previous or "", f"{int(time.time() * 1000):016x}"), random_bits())
    # Write to disk first: a crash in between then skips an ID instead of reusing one.
    store(_encode_identity(node, fresh))
    root.set_instance_id(fresh)
    return fresh, True


def _parse_identity(path: str, data: bytes) -> dict[str, str]:
    try:
        value = json.loads(data)
    except ValueError as error:
        raise FormatError(f"{path} is damaged: {error}.", hint=_REMOVE_HINT) from error
    if not isinstance(value, dict) or not all(isinstance(value.get(key), str) for key in ("node", "incarnation")):
        raise FormatError(f'{path} is damaged: the "node" or "incarnation" field is missing.', hint=_REMOVE_HINT)
    try:
        check_incarnation(value["incarnation"])
    except UsageError as error:
        raise FormatError(f"{path} is damaged: {error.message}", hint=_REMOVE_HINT) from error
    return value


def _encode_identity(node: str, instance_id: str) -> bytes:
    return json.dumps({"node": node, "incarnation": instance_id}).encode() + b"\n"


class NodeManifest:
    """The manifest of one job on this node. Changes do not wait for the disk."""

    def __init__(self, path: str, log: _Log, records: Iterable[Record]) -> None:
        """Apply the `records` of `log`, the file `path`. Invalid ones are skipped and listed in `problems`."""
        self._path = path
        self._journal = log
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
        self._written_step = 0
        self._written_trained = 0.0
        self.problems: list[str] = []
        for number, record in enumerate(records):
            try:
                self._apply(dict(record))
            except BaftError as error:
                self.problems.append(f"manifest {path}, record {number}: {error}")

    # ------------------------------------------------------------------------------------ changes

    def begin_epoch(self, epoch: EpochMetadata) -> None:
        """Record an epoch of the job. Raise `FormatError` if another attempt already owns its number."""
        known = self.epochs.get(epoch.token.epoch)
        if known == epoch:
            return
        if known is not None and known.token != epoch.token:
            raise FormatError(
                f"manifest {self._path}: fencing epoch {epoch.token.epoch} belongs to attempt ID "
                f"{known.token.incarnation}, but {epoch.token.incarnation} claims it too."
            )
        self._change({"k": "epoch", "epoch": epoch.to_record()})

    def quarantine(self, checkpoint: CheckpointId, reason: str) -> None:
        """Record that a checkpoint failed verification."""
        if checkpoint not in self.quarantined:
            self._change({"k": "quarantine", "checkpoint": checkpoint_record(checkpoint), "reason": reason})

    def note_step(self, step: int) -> None:
        """Note that a rank reached `step`. It is written with the next change, or by `write_hints`."""
        self.highest_step = max(self.highest_step, step)

    def note_trained(self, seconds: float) -> None:
        """Add to the training time. It is written with the next change, or by `write_hints`."""
        self.trained += seconds

    def fail(self, epoch: int) -> bool:
        """Record that the epoch's trainers exited early. Return False if it or a later one is already recorded."""
        if epoch <= self.failed_epoch:
            return False
        self._change({"k": "failed", "epoch": epoch, "failures": self.failures + 1})
        return True

    def write_hints(self) -> None:
        """Write the highest step and the time trained, if they have changed."""
        if self._hints():
            self._change()

    def close(self) -> None:
        """Write the hints and close the file."""
        self.write_hints()
        self._journal.close()

    # ------------------------------------------------------------------------------------ records

    def _change(self, *changes: dict[str, Any]) -> None:
        records = [*changes, *self._hints()]
        self._journal.append(*records, sync=False)
        for one in records:
            self._apply(one)
        if self._journal.needs_rewrite:
            self._journal.rewrite(self._records(), sync=False)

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
        if self.failed_epoch:
            yield {"k": "failed", "epoch": self.failed_epoch, "failures": self.failures}
        yield {"k": "step", "step": self.highest_step}
        yield {"k": "trained", "seconds": self.trained}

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
                raise FormatError(f"fencing epoch {epoch.token.epoch} is claimed by two attempts")
            self.epochs[epoch.token.epoch] = epoch
        elif kind == "quarantine":
            checkpoint = checkpoint_from_record(record["checkpoint"])
            if checkpoint is not None:
                self.quarantined[checkpoint] = str(record["reason"])
        elif kind in ("step", "hold"):
            step = int((record["shard"] if kind == "hold" else record)["step"])
            self.highest_step, self._written_step = max(self.highest_step, step), max(self._written_step, step)
        elif kind == "failed":
            self.failures, self.failed_epoch = int(record["failures"]), int(record["epoch"])
        elif kind == "trained":
            seconds = float(record["seconds"])
            if not 0 <= seconds < math.inf:
                raise FormatError(f"invalid training time: {seconds} seconds")
            self.trained = max(self.trained, seconds)
            self._written_trained = seconds
        elif kind != "release":
            raise FormatError(f"unknown record kind {kind!r}")
