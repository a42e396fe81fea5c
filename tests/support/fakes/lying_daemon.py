"""A daemon that misreports the replicas that it holds. Its only argument selects the fault."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping

from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.replication.receiver import ReplicaReceiver
from baftd.daemon.slots.replica_store import ChunkLocation, ReplicaStore
from baftd.memory.copy_files import StoredReplica
from baftd.peers.file_range import FileRange
from baftd.system.syscalls import memfd_create
from baftd.wire.messages.nodes.replication import ReplicateReply, ReplicateRequest


def report_complete_without_fetching() -> None:
    """Report every replica as complete without fetching it."""

    async def keep(self: ReplicaReceiver, job: LocalJob, message: ReplicateRequest) -> ReplicateReply:
        return ReplicateReply(complete=True)

    ReplicaReceiver.receive = keep  # type: ignore[method-assign]


def send_other_bytes() -> None:
    """Offer replicas with the correct digests, but send different data."""
    real = ReplicaStore.parts

    def parts(
        self: ReplicaStore, copy: StoredReplica, fd: int, known: Mapping[tuple[bytes, int], ChunkLocation]
    ) -> list[FileRange]:
        length = sum(part.length for part in real(self, copy, fd, known))
        other = memfd_create("other")  # one per offer, never closed
        os.truncate(other, length)
        return [FileRange(other, 0, length)]

    ReplicaStore.parts = parts  # type: ignore[method-assign]


LIES = {"says kept": report_complete_without_fetching, "sends other bytes": send_other_bytes}


def main() -> None:
    """Run the daemon."""
    from baftd import telemetry
    from baftd.daemon.service import run_daemon
    from baftd.settings import load_settings

    telemetry.configure(level="info")
    os.umask(0o077)
    LIES[sys.argv[1]]()
    run_daemon(load_settings(files=()))


if __name__ == "__main__":
    main()
