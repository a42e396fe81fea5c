"""Messages between daemons, in one module per topic. `baftd.daemon.routes` has the handler of each request.

Every request is idempotent, and is retried if no reply arrives. The sender is authenticated by its key or, without
keys, by its loopback connection. `node` is the name that it claims.
"""

from __future__ import annotations

from typing import TypeAlias

from baftd.wire.messages.answers import Ack, ErrorReply
from baftd.wire.messages.management import PinReply
from baftd.wire.messages.nodes.delegates import DelegatedRequest, PlacementReply, ShardCount, SpreadReply, TwinReply
from baftd.wire.messages.nodes.durable import (
    ExpediteWrites,
    FinalizeRequest,
    IdleProbe,
    IdleTimes,
    PersistAfterLoss,
    PersistCheckpoint,
    PersistNewest,
    ReportParent,
    ShardSizeReply,
    ShardSizeRequest,
    WritesExpedited,
)
from baftd.wire.messages.nodes.interim import (
    InterimCall,
    InterimInvitation,
    InterimProbe,
    InterimProbeReply,
    InterimReply,
)
from baftd.wire.messages.nodes.inventory import (
    DigestReply,
    DigestRequest,
    InventoryReply,
    InventoryRequest,
    SlotNeedsReply,
    SlotNeedsRequest,
)
from baftd.wire.messages.nodes.management import (
    CatalogRequest,
    CommitFork,
    CopyShard,
    DeleteDurable,
    DropMemory,
    ForwardedPin,
    NodeCatalog,
    ShardCopied,
    UpdateTags,
)
from baftd.wire.messages.nodes.rendezvous import RankDied, ReachProbe, ReachReply, RendezvousReply, RendezvousRequest
from baftd.wire.messages.nodes.replication import (
    EncodeParityRequest,
    ParticipationReply,
    ParticipationRequest,
    ReplicaProbeReply,
    ReplicaProbeRequest,
    ReplicateReply,
    ReplicateRequest,
)
from baftd.wire.messages.nodes.restore import (
    LoadShardsReply,
    LoadShardsRequest,
    OperationReply,
    OperationRequest,
    ShardSourcesReply,
    ShardSourcesRequest,
    ShardWorkReply,
    ShardWorkRequest,
)
from baftd.wire.messages.nodes.runs import (
    EvidenceReply,
    EvidenceRequest,
    GatherReply,
    GatherRequest,
    NodeRunRequest,
    Relay,
    RelayReply,
    RunProbe,
    RunProbeReply,
)
from baftd.wire.messages.nodes.snapshots import NodeSnapshotRequest, RankStatesReply, RankStatesRequest
from baftd.wire.messages.nodes.status import (
    CapacityReply,
    CapacityRequest,
    LeaseExpired,
    LeaseExpiredReply,
    NodeStatusReply,
    NodeStatusRequest,
)
from baftd.wire.messages.nodes.transfer import FetchOffer, FetchRequest, RebuildOffer, RebuildRequest
from baftd.wire.messages.operating import RunsReply
from baftd.wire.messages.saving import SaveReply

NodeRequest: TypeAlias = (
    RendezvousRequest | ReachProbe | RankDied
    | InventoryRequest | SlotNeedsRequest | DigestRequest
    | LoadShardsRequest | ShardSourcesRequest | OperationRequest | ShardWorkRequest
    | FetchRequest
    | ReplicaProbeRequest | ParticipationRequest | ReplicateRequest | EncodeParityRequest | RebuildRequest
    | RankStatesRequest | NodeSnapshotRequest
    | ExpediteWrites | IdleProbe | ReportParent | PersistNewest | PersistCheckpoint | PersistAfterLoss | FinalizeRequest
    | ShardSizeRequest
    | CatalogRequest | ForwardedPin | UpdateTags | CopyShard | CommitFork | DropMemory | DeleteDurable
    | CapacityRequest | NodeStatusRequest | LeaseExpired
    | RunProbe | EvidenceRequest | GatherRequest | NodeRunRequest | Relay
    | InterimProbe | InterimInvitation | InterimCall
    | DelegatedRequest
)  # fmt: skip
"""Requests that a daemon accepts from other daemons."""

NodeReply: TypeAlias = (
    Ack | ErrorReply | RendezvousReply | ReachReply
    | InventoryReply | SlotNeedsReply | DigestReply
    | LoadShardsReply | ShardSourcesReply | OperationReply | ShardWorkReply
    | FetchOffer | RebuildOffer
    | ReplicaProbeReply | ParticipationReply | ReplicateReply
    | RankStatesReply | WritesExpedited | IdleTimes | ShardSizeReply | SaveReply
    | NodeCatalog | ShardCopied | PinReply
    | CapacityReply | NodeStatusReply | LeaseExpiredReply
    | RunProbeReply | EvidenceReply | GatherReply | RunsReply | RelayReply
    | InterimProbeReply | InterimReply
    | PlacementReply | SpreadReply | ShardCount | TwinReply
)  # fmt: skip
"""Replies to those requests."""
