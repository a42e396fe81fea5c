"""Encode the arguments of the Lua scripts and decode their replies, in MessagePack.

Lua has a single string type, so values that a script reads are packed without distinguishing text from bytes. Values
that it only stores (history records and durable parts) are nested as opaque blobs that keep the distinction.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any

import msgpack

from baftd.checkpoint.commit.events import (
    ApplyRetention,
    CheckpointCommitted,
    CheckpointQuarantined,
    CommitPolicy,
    CommitWithdrawn,
    CoordinatorEvent,
    JobFinished,
    ReportedShard,
    StepAborted,
    TierAborted,
)
from baftd.checkpoint.commit.peer import MIN_AUX_SECONDS, RESUME_RETRY_SECONDS
from baftd.checkpoint.model.cadence import CadenceProposal, SnapshotCadence
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint
from baftd.checkpoint.model.metadata import ShardMetadata, TierName
from baftd.checkpoint.model.records import Record
from baftd.checkpoint.model.reports import RankMessage, RestoreReport, ShardReport
from baftd.checkpoint.model.view import JobView

__all__ = [
    "CachedJob",
    "copy_history",
    "empty_view",
    "format_checkpoint",
    "pack",
    "pack_context",
    "pack_head",
    "pack_limits",
    "pack_proposal",
    "pack_records",
    "pack_reports",
    "parse_checkpoint",
    "unpack",
    "unpack_event",
    "unpack_history",
    "unpack_part",
    "unpack_view",
    "update_history",
]


def pack(value: Any) -> bytes:
    """Encode a value for a script."""
    return msgpack.packb(value, use_bin_type=False)  # type: ignore[no-any-return]


def unpack(data: bytes) -> Any:
    """Decode a script's reply. All strings are returned as bytes."""
    return msgpack.unpackb(data, raw=True, strict_map_key=False)


@dataclass(frozen=True)
class CachedJob:
    """A daemon's cached state of a job. Replies include whatever is newer than these versions."""

    store: str = ""
    version: int = -1
    lineage: int = -1
    view: JobView | None = None
    history: History | None = None


def pack_context(
    known: CachedJob,
    policy: CommitPolicy,
    server: str,
    replaces: bytes | None,
    random_bits: int,
    now: float | None,
    expected: float | None,
) -> bytes:
    """Encode the caller's cached versions and policy, which accompany every command.

    `replaces` is the server identity that the job had stored before the caller read `server`, if the caller knows it.
    `now` replaces the script's clock, and `expected` is `ScriptClock.expected`.
    """
    return pack(
        {
            "server": server,
            "replaces": replaces,
            "store": known.store,
            "version": known.version,
            "lineage": known.lineage,
            "random": f"{random_bits & (1 << 64) - 1:016x}",
            "now": now,
            "expected": expected,
            "interval": policy.interval,
            "fixed": policy.interval_fixed,
            "copies": policy.copies,
            "copies_seconds": policy.copies_seconds,
            "light_seconds": MIN_AUX_SECONDS,
            "again_seconds": RESUME_RETRY_SECONDS,
            "durable": policy.durable,
            "steps": policy.durable_steps,
            "seconds": policy.durable_seconds,
        }
    )


# ---------------------------------------------------------------- rank reports


def pack_reports(messages: Sequence[RankMessage]) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield (count, `report` arguments) for each run of messages with the same node and token."""

    def header(message: RankMessage) -> tuple[str, str, str, FencingToken]:
        token = message.shard.token if isinstance(message, ShardReport) else message.token
        return message.node, message.incarnation, message.store, token

    for (node, incarnation, store, token), group in groupby(messages, header):
        packed = [_pack_report(message) for message in group]
        yield (
            len(packed),
            {
                "node": node,
                "incarnation": incarnation,
                "store": store,
                "epoch": token.epoch,
                "start": token.incarnation,
                "said": packed,
            },
        )


def _pack_report(message: RankMessage) -> dict[str, Any]:
    if isinstance(message, ShardReport):
        shard = message.shard
        fields: dict[str, Any] = {
            "kind": message.tier,
            "rank": shard.rank,
            "world": shard.world,
            "step": shard.step,
            "passed": message.passed,
            "held": message.held,
        }
        if message.tier == "durable":
            # The chunk digests are in the shard's own manifest.
            fields["part"] = msgpack.packb(
                [replace(shard, digests=b"").to_record(), message.incarnation, message.place]
            )
        elif message.tier == "memory":
            fields |= {"root": shard.root_digest, "tree": shard.tree_digest, "plan": shard.plan}
            fields["replicas"] = shard.replicas
        else:
            place = message.place or {}
            fields["light"] = bool(place.get("light", False))
            fields |= {name: float(place.get(name, 0.0)) for name in ("spacing", "idle")}
            if place.get("left_out"):
                fields["left_out"] = place["left_out"]
        return fields
    if isinstance(message, RestoreReport):
        checkpoint = message.checkpoint
        return {
            "kind": "restored",
            "rank": message.rank,
            "step": checkpoint.step,
            "checkpoint": format_checkpoint(checkpoint),
            "held": message.held,
        }
    return {
        "kind": "skip",
        "rank": message.rank,
        "step": message.step,
        "reason": message.reason,
        "passed": message.passed,
        "held": message.held,
    }


def unpack_part(value: bytes) -> ReportedShard:
    """Decode a durable part as stored in the job's state."""
    node, _, packed = value.partition(b"\n")
    shard, incarnation, place = msgpack.unpackb(packed)
    return ReportedShard(ShardMetadata.from_record(shard), node.decode(), incarnation, place)


def pack_proposal(incarnation: str, proposal: CadenceProposal) -> list[Any]:
    """Encode a node's proposed snapshot schedule."""
    return [
        proposal.node,
        incarnation,
        proposal.every,
        proposal.probe,
        proposal.rank,
        proposal.why,
        proposal.step,
        proposal.step_seconds,
        proposal.stride,
    ]


# ---------------------------------------------------------------- views and events


def format_checkpoint(checkpoint: CheckpointId) -> str:
    """Format a checkpoint ID as "<epoch>.<step>"."""
    return f"{checkpoint.epoch}.{checkpoint.step}"


def parse_checkpoint(name: bytes | None) -> CheckpointId | None:
    """Parse "<epoch>.<step>". Return None for an empty name."""
    if not name:
        return None
    epoch, _, step = name.partition(b".")
    return CheckpointId(int(epoch), int(step))


def empty_view(policy: CommitPolicy) -> JobView:
    """Return the view of an unknown job."""
    return JobView("", 0, (), None, None, (), (), (), SnapshotCadence(0, policy.interval))


def unpack_view(store: str, packed: Sequence[Any], history: History) -> JobView:
    """Decode a view from a script's reply and the history of its lineage."""
    version, _, committed, durable, dead, pending, cadence, by, finished, peer, copying, copied_in, *rest = packed
    left_out = rest[0] if rest else None  # The event stream may still have views of release 0.6.0.
    first, every, probe, earlier = unpack(cadence)
    before = tuple(SnapshotCadence(int(a), int(b), int(c)) for a, b, c in earlier)
    persist = parse_checkpoint(pending)
    return JobView(
        store=store,
        version=int(version),
        lineage=history.lineage,
        committed=parse_checkpoint(committed),
        durable=parse_checkpoint(durable),
        aborted=tuple(int(step) for step in dead),
        persist=(persist.step,) if persist else (),
        persist_epoch=persist.epoch if persist else 0,
        quarantined=tuple(sorted(history.quarantined)),
        damaged_durable=history.damaged_durable,
        cadence=SnapshotCadence(int(first), int(every), int(probe), before),
        finished=bool(finished),
        replicated=ReplicatedCheckpoint(safe, int(copied_in)) if (safe := parse_checkpoint(peer)) is not None else None,
        replicating=parse_checkpoint(copying or None),
        cadence_by=_proposal(unpack(by)) if by else None,
        left_out=left_out.decode() if left_out else "",
    )


def _proposal(packed: Sequence[Any]) -> CadenceProposal:
    node, every, probe, rank, why, step, seconds = packed
    return CadenceProposal(node.decode(), int(every), int(probe), int(rank), why.decode(), int(step), float(seconds))


def unpack_event(packed: Sequence[Any], view: JobView) -> CoordinatorEvent:
    """Decode a stream event, given the `view` that came with it. `manifest` events need a separate query."""
    kind, *rest = packed
    if kind == b"retain":
        pins = {view.restored, view.durable, *view.persisting}
        return ApplyRetention(tuple(sorted(pin for pin in pins if pin is not None)))
    checkpoint = parse_checkpoint(rest[0])
    if kind == b"finished":
        return JobFinished(checkpoint, _tier(rest[1]))
    assert checkpoint is not None
    if kind == b"committed":
        return CheckpointCommitted(checkpoint, _tier(rest[1]))
    if kind == b"withdrawn":
        return CommitWithdrawn(checkpoint, tuple(sorted(int(rank) for rank in rest[1])), rest[2].decode())
    if kind == b"dead":
        return StepAborted(checkpoint, int(rest[1]), rest[2].decode())
    if kind == b"given_up":
        return TierAborted(checkpoint, int(rest[1]), rest[2].decode(), _tier(rest[3]))
    return CheckpointQuarantined(
        checkpoint, rest[1].decode(), tuple((int(rank), node.decode()) for rank, node in rest[2])
    )


def _tier(name: bytes) -> TierName:
    return "durable" if name == b"durable" else "peer" if name == b"peer" else "memory"


# ---------------------------------------------------------------- history


def record_key(record: Record) -> str:
    """Return the key under which a history record is stored. A newer record with the same key replaces it."""
    if record["k"] == "epoch":
        return f"epoch.{record['token'][0]}"
    epoch, step = record["checkpoint"]
    if record["k"] == "quarantine":
        return f"quarantine.{epoch}.{step}"
    return f"bad.{epoch}.{step}.{record['rank']}.{record['tier']}.{record['node']}"


def pack_records(records: Iterable[Record]) -> Mapping[str, bytes]:
    """Encode history records by key. The highest step is stored separately."""
    return {record_key(record): msgpack.packb(record) for record in records if record["k"] != "highest"}


def unpack_history(records: Iterable[bytes], highest: int) -> History:
    """Rebuild a history from packed records. Raise `FormatError` if they are invalid."""
    ordered = sorted((msgpack.unpackb(record) for record in records), key=lambda record: str(record_key(record)))
    history = History.replay(ordered)
    history.observe_step(highest)
    return history


def copy_history(history: History) -> History:
    """Return a copy of `history` that is safe to modify."""
    return history.copy()


def update_history(cached: History | None, records: Any, highest: int) -> History | None:
    """Return the history after a reply, whose `records` are False, the one epoch that has changed, or all records."""
    if records is False:
        return cached
    if not isinstance(records, bytes):
        return unpack_history(records, highest)
    assert cached is not None
    history = cached.copy()
    history.apply(msgpack.unpackb(records))
    return history


def pack_head(history: History) -> dict[str, Any]:
    """Return what the scripts need of the latest epoch. `saved` is the world size of the checkpoint it resumed from."""
    head = history.head
    if head is None:
        return {"epoch": 0}
    origin = history.find(head.parent.epoch) if head.parent is not None else None
    return {
        "epoch": head.token.epoch,
        "incarnation": head.token.incarnation,
        "world": head.world,
        "parent": format_checkpoint(head.parent) if head.parent is not None else None,
        "saved": origin.world if origin is not None else 0,
    }


def pack_limits(history: History) -> dict[str, int]:
    """Map each epoch in the lineage to its last step that belongs to the lineage, or to -1 for all steps."""
    return {str(epoch): -1 if limit is None else limit for epoch, limit in history.limits.items()}
