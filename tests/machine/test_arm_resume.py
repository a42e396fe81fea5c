"""Kill and resume a job under an aarch64 kernel, with both C extensions."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tests.machine.emulator import TIMEOUT, Context, Machine
from tests.machine.jobs import Job, diagnose, start_daemon, verified_steps
from tests.support.platforms import build_for_aarch64

pytestmark = [pytest.mark.full, pytest.mark.timeout(4 * TIMEOUT)]

STATE_MIB = 20
CONTEXT = Context().with_settings(durable_dir="/durable", engine="native", audit="1")


def test_a_killed_job_resumes_from_memory_and_from_disk(tmp_path: Path) -> None:
    with Machine(tmp_path, cpu="aarch64", checkout=build_for_aarch64(tmp_path).checkout) as machine:
        assert machine.shell("uname -m") == "aarch64"
        daemon = start_daemon(machine, CONTEXT)
        assert diagnose(machine, CONTEXT)["copy engine"] == "native, computes digests while copying"
        job = Job(machine, CONTEXT, mib=STATE_MIB)
        assert job.resume() == 0
        job.step_and_save("durable")
        job.step_and_save("memory")
        assert "/baftd/_digest.abi3.so" in machine.read(f"/proc/{daemon.pid}/maps")
        assert verified_steps(machine, CONTEXT) == {1}

        assert daemon.kill() == job.ranks[0].kill() == -signal.SIGKILL
        daemon = start_daemon(machine, CONTEXT)
        job = Job(machine, CONTEXT, mib=STATE_MIB)
        assert job.resume() == 2
        job.step_and_save("durable")

        assert daemon.kill() == job.ranks[0].kill() == -signal.SIGKILL
        machine.shell("rm -r /dev/shm/baftd-*")
        start_daemon(machine, CONTEXT)
        assert Job(machine, CONTEXT, mib=STATE_MIB).resume() == 3
