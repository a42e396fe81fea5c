"""The calls, answers and events that travel between an interim coordinator and its members.

Each is a dataclass, encoded as `[tag, fields]`. Tags and field names are a wire format.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import msgspec

from baftd.checkpoint.commit import events
from baftd.checkpoint.model.membership import NodeInfo
from baftd.checkpoint.model.reports import CoordinatorReply, RestoreReport, ShardReport, SkipReport
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.commands import SendPersistFailed, SendReplicationFailed
from baftd.coordination.calls import Call, Finish, Join, ManifestWritten, Propose, ReplicateNow, WantDurable, WantOlder
from baftd.errors import ProtocolError

__all__ = ["decode", "encode"]

_TYPES: dict[str, type] = {
    "node": NodeInfo,
    "view": JobView,
    "join": Join,
    "shard": ShardReport,
    "skip": SkipReport,
    "restored": RestoreReport,
    "propose": Propose,
    "want_durable": WantDurable,
    "want_older": WantOlder,
    "replicate_now": ReplicateNow,
    "manifest_written": ManifestWritten,
    "durable_failed": SendPersistFailed,
    "copy_failed": SendReplicationFailed,
    "finish": Finish,
    "reply": CoordinatorReply,
    "joined": events.NodeJoined,
    "not_joined": events.NodeNotJoined,
    "publish": events.PublishView,
    "committed": events.CheckpointCommitted,
    "withdrawn": events.CommitWithdrawn,
    "step_aborted": events.StepAborted,
    "quarantined": events.CheckpointQuarantined,
    "write_manifest": events.WriteManifest,
    "tier_aborted": events.TierAborted,
    "retain": events.ApplyRetention,
    "finished": events.JobFinished,
}
_TAGS = {kind: tag for tag, kind in _TYPES.items()}


def encode(item: Call | events.CoordinatorEvent | JobView | NodeInfo) -> bytes:
    """Encode an item without the chunk digests and stored shards, which a coordinator does not need."""
    if isinstance(item, ShardReport):
        item = replace(item, shard=replace(item.shard, digests=b""))
    elif isinstance(item, Join) and item.inventory is not None:
        item = replace(item, inventory=replace(item.inventory, shards=()))
    return msgspec.msgpack.encode((_TAGS[type(item)], item))


def decode(data: bytes, expected: Any) -> Any:
    """Decode an item of `expected`, a class or a union of classes. Raise `ProtocolError` for anything else."""
    try:
        tag, fields = msgspec.msgpack.decode(data, type=tuple[str, msgspec.Raw])
        if tag not in _TYPES or not issubclass(_TYPES[tag], expected):
            raise ValueError(f"unexpected item {tag!r:.80}")
        return msgspec.msgpack.decode(fields, type=_TYPES[tag])
    except (msgspec.MsgspecError, RecursionError, OverflowError, ValueError) as error:
        raise ProtocolError(f"malformed interim coordinator message: {error!s:.512}.", field="item") from error
