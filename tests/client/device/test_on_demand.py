"""A rank on the simulated device has no standby snapshot, and saves its next step on demand."""

from __future__ import annotations

import pytest

from baft_client.source import OutcomeKind
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.device.simulator import Simulator
from tests.support.device_job import TIMEOUT, DeviceJob


@pytest.mark.parametrize("event", ["sigterm", "save_signal"])
def test_the_next_step_is_saved(run_dirs: RunDirs, event: str) -> None:
    with Daemon(run_dirs, interval="50 steps") as daemon, Simulator() as sim:
        with DeviceJob(daemon, sim, "cuda").start() as job:
            session = job.session
            assert job.boundary().kind is OutcomeKind.NOT_DUE
            assert session.standby is None
            assert not session.needs_state(3)
            job.next_step()
            assert job.boundary().kind is OutcomeKind.NOT_DUE
            if event == "sigterm":
                session.tell()
                session.hurry()
                assert session.needs_another_step()
            else:
                session.on_save_signal()
                wait_until(session._on_demand._target, "the request", timeout=TIMEOUT)
            job.next_step()
            assert job.boundary().kind is OutcomeKind.BEGAN
            job.next_step()
            assert session.settle(TIMEOUT)
            assert job.boundary().kind is OutcomeKind.NOT_DUE
        assert (job.sealed, job.restore()) == ([1, 4], 4)
