"""What goes to the Lua scripts and comes back: values of `checkpoint.facts` in MessagePack.

Lua has one kind of text, so what it must read is packed without the difference between text and bytes; what it only
keeps (records of the history, durable parts) is packed with it, inside.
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
    """For a script."""
    return msgpack.packb(value, use_bin_type=False)  # type: ignore[no-any-return]


def unpack(data: bytes) -> Any:
    """From a script: all text is bytes."""
    return msgpack.unpackb(data, raw=True, strict_map_key=False)


@dataclass(frozen=True)
class Known:
    """What a daemon knows of a job: what is missing in it comes with the next answer."""

    store: str = ""
    version: int = -1
    lineage: int = -1
    view: JobView | None = None
    history: History | None = None


def asking(known: Known, policy: Policy, server: str, random_bits: int, now: float | None) -> bytes:
    """Who asks, and how it is set."""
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


# ---------------------------------------------------------------- what ranks say


def said(messages: Sequence[Said]) -> Iterator[tuple[int, dict[str, Any]]]:
    """Arguments of `report`, one for each run of messages of one node under one token, with their number."""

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
        found: dict[str, Any] = {
            "kind": message.tier,
            "rank": shard.rank,
            "world": shard.world,
            "step": shard.step,
            "passed": message.passed,
            "held": message.held,
        }
        if message.tier == "durable":
            # The digests of chunks are in the shard's own manifest.
            found["part"] = msgpack.packb([replace(shard, digests=b"").to_record(), message.incarnation, message.place])
        elif message.tier == "memory":
            found |= {"root": shard.root_digest, "tree": shard.tree_digest, "plan": shard.plan}
            found["replicas"] = shard.replicas
        else:
            found["light"] = bool((message.place or {}).get("light", False))
        return found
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
    """A durable part, as the job's state keeps it."""
    node, _, packed = value.partition(b"\n")
    shard, incarnation, place = msgpack.unpackb(packed)
    return Part(ShardFacts.from_record(shard), node.decode(), incarnation, place)


def pack_proposal(incarnation: str, proposal: CadenceProposal) -> list[Any]:
    """A cadence that a node asks for."""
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


# ---------------------------------------------------------------- views and news


def name_of(checkpoint: CheckpointId) -> str:
    """ "<epoch>.<step>"."""
    return f"{checkpoint.epoch}.{checkpoint.step}"


def checkpoint_of(name: bytes | None) -> CheckpointId | None:
    """The checkpoint that "<epoch>.<step>" names."""
    if not name:
        return None
    epoch, _, step = name.partition(b".")
    return CheckpointId(int(epoch), int(step))


def empty_view(policy: Policy) -> JobView:
    """The view of a job that nobody knows."""
    return JobView("", 0, (), None, None, (), (), (), Cadence(0, policy.interval))


def view_of(store: str, packed: Sequence[Any], history: History) -> JobView:
    """A view as scripts answer with it, and the history of its lineage."""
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
    """One piece of news but `manifest`, of which the parts must be asked for. `view`: the one that came with it."""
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
    """Under which name the history keeps a record: a newer one of the same takes its place."""
    if record["k"] == "epoch":
        return f"epoch.{record['token'][0]}"
    epoch, step = record["checkpoint"]
    if record["k"] == "quarantine":
        return f"quarantine.{epoch}.{step}"
    return f"bad.{epoch}.{step}.{record['rank']}.{record['tier']}.{record['node']}"


def packed_records(records: Iterable[Record]) -> Mapping[str, bytes]:
    """Records of a history by name; the highest step is kept elsewhere."""
    return {recordname_of(record): msgpack.packb(record) for record in records if record["k"] != "highest"}


def history_of(records: Iterable[bytes], highest: int) -> History:
    """The history that these records make. Raises `FormatError`."""
    found = sorted((msgpack.unpackb(record) for record in records), key=lambda record: str(recordname_of(record)))
    history = History.replay(found)
    history.see_step(highest)
    return history


def copy_of(history: History) -> History:
    """One that may be changed."""
    return History.replay(history.to_records())


def head_of(history: History) -> dict[str, Any]:
    """What the scripts must know of the newest epoch. `saved`: the ranks that saved what it began from."""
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
    """Epoch on the line -> the last step of it that belongs there; -1: all."""
    return {str(epoch): -1 if limit is None else limit for epoch, limit in history.limits.items()}
