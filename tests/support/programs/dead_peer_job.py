"""Commit step 1 on the simulated device, then block forever behind a dead peer while step 2 is being copied.

Usage: dead_peer_job.py JOB VENDOR MOMENT. Prints "stuck" just before it blocks.
"""

from __future__ import annotations

import sys

from baft_client.session import Session
from baftd.scheduling.events import EventKind
from scripts.harness.device.simulator import Simulator
from scripts.harness.device.training import DeviceTrainer


def main(job: str, vendor: str, moment: str) -> None:
    """Block "before" or "after" the staging barrier, or in a window's launch when the "queue" is full."""
    sim, session = Simulator(hang_timeout=600.0), Session.attach(job, rank=0, world=1, audit=0)
    trainer = DeviceTrainer(sim, session, vendor, windows=1)
    trainer.resume()
    for _ in range(2):
        trainer.forward()
        trainer.fence()
        assert session.settle(30)
        trainer.update()
        assert trainer.boundary(force=True)
    sim.drain()
    sim.hold(trainer.streams[0])
    if moment == "queue":
        sim.configure(queue_depth=1)
        print("stuck", flush=True)
        session.windows.enter(EventKind.WAIT_RECV)
    trainer.forward()
    if moment == "after":
        trainer.fence()
        trainer.update()
        trainer.boundary(force=True)
    print("stuck", flush=True)
    sim.synchronize(trainer.streams[0])


if __name__ == "__main__":
    main(*sys.argv[1:])
