"""Every message of the control channel: type, fields, units and meaning. A file for each of who speaks.

A message is a `msgspec.Struct` with a `type` tag, encoded as a MessagePack map. Three fields are common:
`protocol` (the version below), `id` (chosen by the asking side, repeated in the answer; 0 for a message that
wants no answer) and, in training messages, `token` (epoch and incarnation). Steps, epochs, slots and
generations are non-negative integers; bytes are bytes; times are seconds. Everything a client sends may be
sent again: the daemon treats (token, rank, step, generation) as the identity of a request.

Unknown fields are ignored, unknown types and other protocol versions are answered with `ErrorReply`.
"""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from baftd.wire.messages.answers import (
    Ack,
    Cadence,
    Committed,
    Declared,
    ErrorReply,
    Fence,
    Grant,
    NoGrant,
    RankImage,
    RankLost,
    ResumePlan,
    ResumeProgress,
    Saved,
    Share,
    SlotImage,
    SlotPlace,
    Welcome,
)
from baftd.wire.messages.common import (
    PROTOCOL,
    Message,
    Tier,
    WireToken,
)
from baftd.wire.messages.management import (
    ForkReply,
    ForkRequest,
    PinReply,
    PinRequest,
    RemovedCheckpoint,
    RemovedPin,
    RemoveReply,
    RemoveRequest,
    UnpinReply,
    UnpinRequest,
)
from baftd.wire.messages.operator import (
    CheckpointRow,
    ClientStatus,
    GcReply,
    GcRequest,
    IncompleteStatus,
    JobStatus,
    LayoutReply,
    LayoutRequest,
    ListReply,
    ListRequest,
    NodeLossStatus,
    NodeStatus,
    Progress,
    RankLayout,
    RestoreReply,
    RestoreRequest,
    RestoreSource,
    ShardPlaces,
    StatusReply,
    StatusRequest,
    StopRequest,
    VerifyReply,
    VerifyRequest,
)
from baftd.wire.messages.pipeline import (
    BubbleRow,
    BubblesReply,
    BubblesRequest,
    CopyPlan,
    DaemonSpan,
    PacingStatus,
    RankPacing,
    RankStep,
    ScheduleSaid,
    Timings,
    TraceReply,
    TraceRequest,
)
from baftd.wire.messages.training import (
    Begin,
    Declare,
    Ending,
    Entry,
    Finish,
    Hello,
    Leave,
    Ping,
    Pong,
    Restored,
    Resume,
    Save,
    Seal,
    Skip,
    Told,
)

__all__ = [
    "PROTOCOL",
    "Ack",
    "Begin",
    "BubbleRow",
    "BubblesReply",
    "BubblesRequest",
    "Cadence",
    "CheckpointRow",
    "ClientStatus",
    "Committed",
    "CopyPlan",
    "DaemonSpan",
    "Declare",
    "Declared",
    "Ending",
    "Entry",
    "ErrorReply",
    "Fence",
    "Finish",
    "ForkReply",
    "ForkRequest",
    "GcReply",
    "GcRequest",
    "Grant",
    "Hello",
    "IncompleteStatus",
    "JobStatus",
    "LayoutReply",
    "LayoutRequest",
    "Leave",
    "ListReply",
    "ListRequest",
    "ManagementRequest",
    "Message",
    "NoGrant",
    "NodeLossStatus",
    "NodeStatus",
    "PacingStatus",
    "PinReply",
    "PinRequest",
    "Ping",
    "Pong",
    "Progress",
    "RankImage",
    "RankLayout",
    "RankLost",
    "RankPacing",
    "RankStep",
    "RemoveReply",
    "RemoveRequest",
    "RemovedCheckpoint",
    "RemovedPin",
    "Reply",
    "Request",
    "RestoreReply",
    "RestoreRequest",
    "RestoreSource",
    "Restored",
    "Resume",
    "ResumePlan",
    "ResumeProgress",
    "Save",
    "Saved",
    "ScheduleSaid",
    "Seal",
    "ShardPlaces",
    "Share",
    "Skip",
    "SlotImage",
    "SlotPlace",
    "StatusReply",
    "StatusRequest",
    "StopRequest",
    "Tier",
    "Timings",
    "Told",
    "TraceReply",
    "TraceRequest",
    "UnpinReply",
    "UnpinRequest",
    "VerifyReply",
    "VerifyRequest",
    "Welcome",
    "WireToken",
]

ManagementRequest: TypeAlias = PinRequest | UnpinRequest | ForkRequest | RemoveRequest

Request: TypeAlias = (
    Hello | Resume | Restored | Declare | Begin | Seal | Skip | Save | Finish | Told | Ending | Leave | Ping | Pong
    | Timings | StatusRequest | ListRequest | LayoutRequest | BubblesRequest | TraceRequest | VerifyRequest
    | RestoreRequest | GcRequest | StopRequest | ManagementRequest
)  # fmt: skip
"""What a daemon accepts."""

Reply: TypeAlias = (
    Ack | ErrorReply | Welcome | ResumeProgress | ResumePlan | Declared | Grant | NoGrant | Cadence | Committed
    | CopyPlan | Fence | RankLost | Saved | Ping | Pong | StatusReply | ListReply | LayoutReply | BubblesReply
    | TraceReply | Progress | VerifyReply | RestoreReply | GcReply | PinReply | UnpinReply | ForkReply | RemoveReply
)  # fmt: skip
"""What a daemon sends."""

msgspec.msgpack.Decoder(Request)  # a union that cannot be decoded fails here, at import, not in a running daemon
msgspec.msgpack.Decoder(Reply)
