"""What daemons pass on for `baftd run`, and for commands on hosts without a daemon."""

from __future__ import annotations

from baftd.supervision.model.incident import Evidence, Request
from baftd.wire.messages.common import Count, Job, Message
from baftd.wire.messages.gathering import Query, Summary
from baftd.wire.messages.nodes.base import NodeMessage


class RunProbe(NodeMessage, tag="run_probe"):
    """Ask a node that no longer reports to a job's roster about its `baftd run`. Reply: `RunProbeReply`."""

    job: Job


class RunProbeReply(Message, tag="run_probe_reply"):
    """The seconds for which the daemon has not heard from that process."""

    silent: float


class EvidenceRequest(NodeMessage, tag="evidence_request"):
    """Ask what a node's `baftd run` has seen of the failure in a fencing epoch. Reply: `EvidenceReply`."""

    job: Job
    epoch: Count


class EvidenceReply(Message, tag="evidence_reply"):
    """Reply to `EvidenceRequest`."""

    evidence: Evidence | None = None


class GatherRequest(NodeMessage, tag="gather_request"):
    """Have the receiver put a question to all nodes of a job. Reply: `GatherReply`."""

    job: Job
    query: Query


class GatherReply(Message, tag="gather_reply"):
    """Reply to `GatherRequest`."""

    summary: Summary


class NodeRunRequest(NodeMessage, tag="node_run_request"):
    """One node's part of a `RunsRequest`. Reply: `RunsReply`."""

    job: Job
    request: Request | None = None


class Relay(NodeMessage, tag="relay"):
    """The encoded request of a command on a host without a daemon. Reply: `RelayReply`."""

    data: bytes


class RelayReply(Message, tag="relay_reply"):
    """The encoded reply."""

    data: bytes
