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

from baftd.checkpoint.commit.machine import (
    Committed,
    CoordinatorInstruction,
    Dead,
    Finished,
    GivenUp,
    Part,
    Policy,
    Quarantined,
    Retain,
    Withdrawn,
)
from baftd.checkpoint.commit.peer import AGAIN, LIGHT_SECONDS
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, Copied, Token
from baftd.checkpoint.model.metadata import (
    Cadence,
    CadenceProposal,
    JobView,
    Record,
    Report,
    RestoredRank,
    Said,
    ShardFacts,
    Tier,
)

__all__ = [
    "Known",
    "asking",
    "checkpoint_of",
    "copy_of",
    "empty_view",
    "event",
    "head_of",
    "history_of",
    "limits_of",
    "name_of",
    "pack",
    "pack_proposal",
    "packed_records",
    "part_of",
    "said",
    "unpack",
    "view_of",
]


def pack(value: Any) -> bytes:
    """Encode a value for a script."""
    return msgpack.packb(value, use_bin_type=False)  # type: ignore[no-any-return]


def unpack(data: bytes) -> Any:
    """Decode a script's reply. All strings are returned as bytes."""
    return msgpack.unpackb(data, raw=True, strict_map_key=False)


@dataclass(frozen=True)
class Known:
    """A daemon's cached state of a job. Replies include whatever is newer than these versions."""

    store: str = ""
    version: int = -1
    lineage: int = -1
    view: JobView | None = None
    history: History | None = None


def asking(known: Known, policy: Policy, server: str, random_bits: int, now: float | None) -> bytes:
    """Encode the caller's cached versions and policy, which accompany every command."""
    return pack(
        {
            "server": server,
            "store": known.store,
            "version": known.version,
            "lineage": known.lineage,
            "random": f"{random_bits & (1 << 64) - 1:016x}",
            "now": now,
            "interval": policy.interval,
            "fixed": policy.interval_fixed,
            "copies": policy.copies,
            "copies_seconds": policy.copies_seconds,
            "light_seconds": LIGHT_SECONDS,
            "again_seconds": AGAIN,
            "durable": policy.durable,
            "steps": policy.durable_steps,
            "seconds": policy.durable_seconds,
        }
    )


# ---------------------------------------------------------------- rank reports


def said(messages: Sequence[Said]) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield (count, `report` arguments) for each run of messages with the same node and token."""

    def header(message: Said) -> tuple[str, str, str, Token]:
        token = message.shard.token if isinstance(message, Report) else message.token
        return message.node, message.incarnation, message.store, token

    for (node, incarnation, store, token), group in groupby(messages, header):
        packed = [_said(message) for message in group]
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


def _said(message: Said) -> dict[str, Any]:
    if isinstance(message, Report):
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
            fields["light"] = bool((message.place or {}).get("light", False))
        return fields
    if isinstance(message, RestoredRank):
        checkpoint = message.checkpoint
        return {
            "kind": "restored",
            "rank": message.rank,
            "step": checkpoint.step,
            "checkpoint": name_of(checkpoint),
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


def part_of(value: bytes) -> Part:
    """Decode a durable part as stored in the job's state."""
    node, _, packed = value.partition(b"\n")
    shard, incarnation, place = msgpack.unpackb(packed)
    return Part(ShardFacts.from_record(shard), node.decode(), incarnation, place)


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
    ]


# ---------------------------------------------------------------- views and events


def name_of(checkpoint: CheckpointId) -> str:
    """Format a checkpoint ID as "<epoch>.<step>"."""
    return f"{checkpoint.epoch}.{checkpoint.step}"


def checkpoint_of(name: bytes | None) -> CheckpointId | None:
    """Parse "<epoch>.<step>". Return None for an empty name."""
    if not name:
        return None
    epoch, _, step = name.partition(b".")
    return CheckpointId(int(epoch), int(step))


def empty_view(policy: Policy) -> JobView:
    """Return the view of an unknown job."""
    return JobView("", 0, (), None, None, (), (), (), Cadence(0, policy.interval))


def view_of(store: str, packed: Sequence[Any], history: History) -> JobView:
    """Decode a view from a script's reply and the history of its lineage."""
    version, _, committed, durable, dead, pending, cadence, by, finished, peer, copying, copied_in = packed
    first, every, probe, earlier = unpack(cadence)
    before = tuple(Cadence(int(a), int(b), int(c)) for a, b, c in earlier)
    persist = checkpoint_of(pending)
    return JobView(
        store=store,
        version=int(version),
        line=history.line,
        committed=checkpoint_of(committed),
        durable=checkpoint_of(durable),
        dead=tuple(int(step) for step in dead),
        persist=(persist.step,) if persist else (),
        quarantined=tuple(sorted(history.quarantined)),
        cadence=Cadence(int(first), int(every), int(probe), before),
        finished=bool(finished),
        copied=Copied(safe, int(copied_in)) if (safe := checkpoint_of(peer)) is not None else None,
        copying=checkpoint_of(copying or None),
        cadence_by=_proposal(unpack(by)) if by else None,
    )


def _proposal(packed: Sequence[Any]) -> CadenceProposal:
    node, every, probe, rank, why, step, seconds = packed
    return CadenceProposal(node.decode(), int(every), int(probe), int(rank), why.decode(), int(step), float(seconds))


def event(packed: Sequence[Any], view: JobView) -> CoordinatorInstruction:
    """Decode a stream event, given the `view` that came with it. `manifest` events need a separate query."""
    kind, *rest = packed
    if kind == b"retain":
        pins = {view.restored, view.durable, *view.persisting}
        return Retain(tuple(sorted(pin for pin in pins if pin is not None)))
    checkpoint = checkpoint_of(rest[0])
    if kind == b"finished":
        return Finished(checkpoint, _tier(rest[1]))
    assert checkpoint is not None
    if kind == b"committed":
        return Committed(checkpoint, _tier(rest[1]))
    if kind == b"withdrawn":
        return Withdrawn(checkpoint, tuple(sorted(int(rank) for rank in rest[1])), rest[2].decode())
    if kind == b"dead":
        return Dead(checkpoint, int(rest[1]), rest[2].decode())
    if kind == b"given_up":
        return GivenUp(checkpoint, int(rest[1]), rest[2].decode(), _tier(rest[3]))
    return Quarantined(checkpoint, rest[1].decode(), tuple((int(rank), node.decode()) for rank, node in rest[2]))


def _tier(name: bytes) -> Tier:
    return "durable" if name == b"durable" else "peer" if name == b"peer" else "memory"


# ---------------------------------------------------------------- history


def recordname_of(record: Record) -> str:
    """Return the key under which a history record is stored. A newer record with the same key replaces it."""
    if record["k"] == "epoch":
        return f"epoch.{record['token'][0]}"
    epoch, step = record["checkpoint"]
    if record["k"] == "quarantine":
        return f"quarantine.{epoch}.{step}"
    return f"bad.{epoch}.{step}.{record['rank']}.{record['tier']}.{record['node']}"


def packed_records(records: Iterable[Record]) -> Mapping[str, bytes]:
    """Encode history records by key. The highest step is stored separately."""
    return {recordname_of(record): msgpack.packb(record) for record in records if record["k"] != "highest"}


def history_of(records: Iterable[bytes], highest: int) -> History:
    """Rebuild a history from packed records. Raise `FormatError` if they are invalid."""
    ordered = sorted((msgpack.unpackb(record) for record in records), key=lambda record: str(recordname_of(record)))
    history = History.replay(ordered)
    history.see_step(highest)
    return history


def copy_of(history: History) -> History:
    """Return a copy of `history` that is safe to modify."""
    return History.replay(history.to_records())


def head_of(history: History) -> dict[str, Any]:
    """Return what the scripts need of the latest epoch. `saved` is the world size of the checkpoint it resumed from."""
    head = history.head
    if head is None:
        return {"epoch": 0}
    origin = history.find(head.parent.epoch) if head.parent is not None else None
    return {
        "epoch": head.token.epoch,
        "incarnation": head.token.incarnation,
        "world": head.world,
        "parent": name_of(head.parent) if head.parent is not None else None,
        "saved": origin.world if origin is not None else 0,
    }


def limits_of(history: History) -> dict[str, int]:
    """Map each epoch in the lineage to its last step that belongs to the lineage, or to -1 for all steps."""
    return {str(epoch): -1 if limit is None else limit for epoch, limit in history.limits.items()}
