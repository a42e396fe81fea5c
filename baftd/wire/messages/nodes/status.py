"""The state of a node as a whole."""

from __future__ import annotations

from baftd.wire.messages.common import Count, Message, Text
from baftd.wire.messages.job_reports import JobReport
from baftd.wire.messages.nodes.base import NodeMessage
from baftd.wire.messages.operator import HostFault


class CapacityRequest(NodeMessage, tag="capacity_request"):
    """Ask how much memory a node has available for replicas. Reply: `CapacityReply`."""

    wants_call_back: bool = False
    """Whether the receiver should also test its own connections to the sender."""


class CapacityReply(Message, tag="capacity_reply"):
    """Reply to `CapacityRequest`."""

    free: Count
    """Bytes of shared memory available for slots and replicas."""
    call_back_problem: Text = ""
    """Why those connections have failed."""


class NodeStatusRequest(NodeMessage, tag="node_status_request"):
    """Ask for a node's faults and jobs, which needs no I/O. Reply: `NodeStatusReply`."""


class NodeStatusReply(Message, tag="node_status_reply"):
    """Reply to `NodeStatusRequest`."""

    faults: list[HostFault]
    jobs: list[JobReport]


class LeaseExpired(NodeMessage, tag="lease_expired"):
    """The receiver's lease has expired in the sender's Redis. Reply: `LeaseExpiredReply`."""


class LeaseExpiredReply(Message, tag="lease_expired_reply"):
    """Reply to `LeaseExpired`."""

    renews_lease: bool
    """The node has been renewing its lease, so it uses another Redis."""
