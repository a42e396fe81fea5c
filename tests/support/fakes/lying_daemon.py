"""A daemon that misreports the replicas that it holds. Its only argument selects the fault."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping

from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.replication.receiver import Keeper
from baftd.daemon.slots.replica_store import ChunkPlace, KeptCopies
from baftd.memory.copy_files import Copy
from baftd.peers.part import Part
from baftd.syscalls import memfd_create
from baftd.wire.messages.nodes import Keep, Kept


def say_kept() -> None:
    """Report every replica as complete without fetching it."""

    async def keep(self: Keeper, job: JobOnNode, message: Keep) -> Kept:
        return Kept(complete=True)

    Keeper.keep = keep  # type: ignore[method-assign]


def send_other_bytes() -> None:
    """Offer replicas with the correct digests, but send different data."""
    real = KeptCopies.parts

    def parts(self: KeptCopies, copy: Copy, fd: int, known: Mapping[tuple[bytes, int], ChunkPlace]) -> list[Part]:
        length = sum(part.length for part in real(self, copy, fd, known))
        other = memfd_create("other")  # one per offer, never closed
        os.truncate(other, length)
        return [Part(other, 0, length)]

    KeptCopies.parts = parts  # type: ignore[method-assign]


LIES = {"says kept": say_kept, "sends other bytes": send_other_bytes}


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
