"""Message types of the control protocol, in one module per group of senders.

A message is a `msgspec.Struct` with a `type` tag, encoded as a MessagePack map. Every message has `protocol` (the
version) and `id` (chosen by the requester and echoed in the reply; 0 for one-way messages). Trainer messages also have
`token`, the fencing token. Steps, epochs, slots and generations are non-negative integers. Sizes are in bytes and times
in seconds, unless stated otherwise. After a reconnect, a trainer may resend any message unchanged, and it takes effect
once (`baftd.wire.duplicates`).

Any change to a message takes the next `baftd.protocol.PROTOCOL`. Unknown types and other protocols get an `ErrorReply`.
"""

from __future__ import annotations

from typing import TypeAlias

from baftd.wire.messages.answers import (
    Ack,
    Cadence,
    Committed,
    Declared,
    ErrorReply,
    Fence,
    Grant,
    NoGrant,
    RankLost,
    RankShard,
    ResumePlan,
    ResumeProgress,
    Saved,
    Share,
    SlotInfo,
    SlotShard,
    Welcome,
)
from baftd.wire.messages.chunk_lease import ChunksLeased, LeaseChunks
from baftd.wire.messages.common import (
    Message,
    Tier,
    WireToken,
)
from baftd.wire.messages.durable_check import CheckDurable, DurableChecked
from baftd.wire.messages.equality import Comparison, PerRankState
from baftd.wire.messages.idle import IdleReply, IdleRequest
from baftd.wire.messages.incidents import IncidentSync, IncidentSyncReply
from baftd.wire.messages.keepalive import Ping, Pong
from baftd.wire.messages.management import (
    ForkReply,
    ForkRequest,
    PartialForkReply,
    PartialForkRequest,
    PinReply,
    PinRequest,
    RemovedCheckpoint,
    RemovedPin,
    RemoveReply,
    RemoveRequest,
    UnpinReply,
    UnpinRequest,
)
from baftd.wire.messages.operating import RunsReply, RunsRequest
from baftd.wire.messages.operator import (
    CheckpointRow,
    ClientStatus,
    FinalSaveStatus,
    GcReply,
    GcRequest,
    HangReport,
    HostFault,
    IncompleteStatus,
    JobStatus,
    LayoutReply,
    LayoutRequest,
    ListReply,
    ListRequest,
    NodeLossStatus,
    NodeStatus,
    PrefetchRequest,
    Progress,
    RankLayout,
    RestoreQuery,
    RestoreReply,
    RestoreRequest,
    RestoreSource,
    RestoreState,
    ShardLocations,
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
    ScheduleInfo,
    Timings,
    TraceReply,
    TraceRequest,
)
from baftd.wire.messages.roster import RosterReply, RosterRequest, RosterSync, RosterSyncReply
from baftd.wire.messages.saving import SaveReply, SaveRequest, SaveSignalNotice, SnapshotRequest
from baftd.wire.messages.shard_list import ListShards, ShardList
from baftd.wire.messages.stop import StopNotice
from baftd.wire.messages.supervision import (
    AttemptEnded,
    FailuresReply,
    FailuresRequest,
    HeadReply,
    HeadRequest,
    RestartNotice,
    TerminationAhead,
)
from baftd.wire.messages.training import (
    Begin,
    Declare,
    DeviceInfo,
    Entry,
    Finish,
    Hello,
    Leave,
    ReserveBuffers,
    Restored,
    Resume,
    Save,
    Seal,
    Skip,
    TerminationNotice,
    TerminationRequest,
)

__all__ = [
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
    "DeviceInfo",
    "Entry",
    "ErrorReply",
    "Fence",
    "FinalSaveStatus",
    "Finish",
    "ForkReply",
    "ForkRequest",
    "GcReply",
    "GcRequest",
    "Grant",
    "HangReport",
    "Hello",
    "HostFault",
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
    "PartialForkReply",
    "PartialForkRequest",
    "PinReply",
    "PinRequest",
    "Ping",
    "Pong",
    "PrefetchRequest",
    "Progress",
    "RankLayout",
    "RankLost",
    "RankPacing",
    "RankShard",
    "RankStep",
    "RemoveReply",
    "RemoveRequest",
    "RemovedCheckpoint",
    "RemovedPin",
    "Reply",
    "Request",
    "ReserveBuffers",
    "RestoreReply",
    "RestoreRequest",
    "RestoreSource",
    "Restored",
    "Resume",
    "ResumePlan",
    "ResumeProgress",
    "Save",
    "SaveReply",
    "SaveRequest",
    "SaveSignalNotice",
    "Saved",
    "ScheduleInfo",
    "Seal",
    "ShardLocations",
    "Share",
    "Skip",
    "SlotInfo",
    "SlotShard",
    "SnapshotRequest",
    "StatusReply",
    "StatusRequest",
    "StopRequest",
    "TerminationNotice",
    "TerminationRequest",
    "Tier",
    "Timings",
    "TraceReply",
    "TraceRequest",
    "UnpinReply",
    "UnpinRequest",
    "VerifyReply",
    "VerifyRequest",
    "Welcome",
    "WireToken",
]

ManagementRequest: TypeAlias = (
    PinRequest | UnpinRequest | ForkRequest | PartialForkRequest | RemoveRequest | SaveRequest
)

Request: TypeAlias = (
    Hello | Resume | Restored | Declare | ReserveBuffers | Begin | Seal | Skip | Save | Finish
    | TerminationNotice | TerminationRequest | SaveSignalNotice | Leave | Ping | Pong
    | Timings | StatusRequest | ListRequest | LayoutRequest | BubblesRequest | TraceRequest | VerifyRequest
    | RestoreRequest | RestoreQuery | GcRequest | PrefetchRequest | StopRequest | ManagementRequest
    | HangReport | AttemptEnded | RestartNotice | TerminationAhead | FailuresRequest | HeadRequest | IncidentSync
    | RosterSync | RosterRequest | RunsRequest | IdleRequest | LeaseChunks | ListShards | CheckDurable
    | StopNotice
)  # fmt: skip
"""Messages that a daemon accepts from clients."""

Reply: TypeAlias = (
    Ack | ErrorReply | Welcome | ResumeProgress | ResumePlan | Declared | Grant | NoGrant | Cadence | Committed
    | CopyPlan | Fence | RankLost | Saved | Ping | Pong | StatusReply | ListReply | LayoutReply | BubblesReply
    | TraceReply | Progress | VerifyReply | RestoreReply | GcReply | PinReply | UnpinReply | ForkReply | RemoveReply
    | SnapshotRequest | SaveReply | FailuresReply | HeadReply | RosterSyncReply | RosterReply
    | RunsReply | RestoreState | PartialForkReply
    | Comparison | PerRankState | IncidentSyncReply | IdleReply | ChunksLeased | ShardList | DurableChecked
    | StopNotice
)  # fmt: skip
"""Messages that a daemon sends to clients."""
