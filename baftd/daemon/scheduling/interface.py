"""The view of a job that snapshot scheduling depends on."""

from __future__ import annotations

from typing import Protocol

from baftd.checkpoint.health.node_loss import ReplicationMonitor
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.daemon.runtime.clients import ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.scheduling.step_progress import StepProgress
from baftd.memory.manifest import NodeManifest
from baftd.telemetry.counters import Counters
from baftd.telemetry.log import Logger

__all__ = ["ScheduledJob"]


class ScheduledJob(Protocol):
    """A job whose snapshots are scheduled on this node. `LocalJob` implements it."""

    name: str
    context: DaemonContext
    clients: ClientTable
    machine: NodeStateMachine
    copy_watch: ReplicationMonitor
    progress: StepProgress
    counters: Counters
    log: Logger

    @property
    def view(self) -> JobView | None:
        """Return the latest job state received from the coordinator."""
        ...

    @property
    def manifest(self) -> NodeManifest | None:
        """Return the node's manifest of the job, or None if none was written yet."""
        ...
