"""Test the planning loop of a real daemon with a rank that sends device-timed reports."""

from __future__ import annotations

import pytest

from baft_client.snapshot.registration import wire_entry
from baftd.checkpoint.commit.cadence import CADENCE_MARGIN
from baftd.scheduling.device_planner import REPORT_DELAY
from baftd.scheduling.events import Event, EventKind, pack_event
from baftd.wire.messages import Declare, Declared, DeviceInfo, Timings
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from tests.daemon.pacing_helpers import MIB, job_of, paced
from tests.support.fakes.paced_rank import PacedRank

pytestmark = pytest.mark.slow

SECOND = 10**9


def register(rank: PacedRank, staging_bytes: int) -> None:
    device = DeviceInfo(name="cuda:3", nbytes=rank.nbytes, staging_bytes=staging_bytes)
    entries = [wire_entry(entry) for entry in rank.entries]
    rank.request(Declare(token=rank.token, rank=0, entries=entries, small_bytes=100, device=device), Declared)


def report(rank: PacedRank, steps: range, host_memory: str = "pinned", second: int = SECOND) -> None:
    """Report steps of 2 s whose update waits another 4 s for a copy that takes 6 s, in units of `second`."""
    for step in steps:
        begun = step * 6 * second
        events = [
            Event(EventKind.COPY_OUTSIDE, -1, -1, begun, begun + 6 * second, rank.nbytes),
            Event(EventKind.FENCE, -1, -1, begun + 2 * second, begun + 6 * second),
        ]
        rank.say(
            Timings(
                token=rank.token, rank=0, step=step, begun=begun, period=6 * second, copied=True, outside=rank.nbytes,
                events=b"".join(map(pack_event, events)), fence_ns=4 * second, held_ns=4 * second, device_timed=True,
                host_memory=host_memory, gate="launch_callback",
            )
        )  # fmt: skip


def wait_for_interval(rank: PacedRank) -> None:
    def lengthened() -> bool:
        rank.listen()
        return rank.cadences[-1].every > 1

    wait_until(lengthened, lambda: f"a longer interval: {rank.cadences}")


def test_staging_is_planned_and_the_interval_is_announced_ahead_of_the_host(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, interval="auto") as daemon, paced(run_dirs, 1) as (rank,):
        register(rank, 8 * MIB)
        report(rank, range(1, 8))
        wait_for_interval(rank)
        plan, cadence = rank.copy_plan, rank.cadences[-1]
        assert plan is not None
        assert (plan.rung, cadence.every) == ("device", 4)
        assert plan.outside > 0
        assert plan.staged == pytest.approx(0.7 * 8 * MIB, rel=0.01)
        assert cadence.from_step >= 8 + REPORT_DELAY + CADENCE_MARGIN
        pacing = job_of(daemon).pacing
        assert pacing is not None
        (status,) = pacing.ranks
        assert (status.device, status.host_memory, status.gate) == ("cuda:3", "pinned", "launch_callback")
        assert (status.staged, pacing.step_seconds) == (plan.staged, pytest.approx(2.0))


@pytest.mark.full
def test_status_and_the_lead_of_a_new_interval_include_the_stall(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, interval="auto") as daemon, paced(run_dirs, 1) as (rank,):
        register(rank, 0)
        report(rank, range(1, 8), second=SECOND // 100)
        wait_for_interval(rank)
        lead = rank.cadences[-1].from_step - REPORT_DELAY
        assert 4 + 34 <= lead <= 8 + 34, "2 s are 34 steps of 60 ms, not 100 steps of 20 ms"
        wait_until(lambda: job_of(daemon).counters.get("timings") == 7, lambda: "all timings")
        job = job_of(daemon)
        assert job.pacing is not None
        assert (job.held_ms_median, job.pacing.expected) == pytest.approx((40, 2.0), rel=0.01)


@pytest.mark.full
def test_a_host_rank_without_a_gate_blocks(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, interval="auto"), paced(run_dirs, 1) as (rank,):
        entries = [wire_entry(entry) for entry in rank.entries]
        rank.request(Declare(token=rank.token, rank=0, entries=entries, small_bytes=100), Declared)
        for step in range(1, 21):
            rank.say(
                Timings(
                    token=rank.token, rank=0, step=step, begun=step * SECOND, period=SECOND, copied=True,
                    at_fence=rank.nbytes, fence_ns=SECOND // 10, held_ns=SECOND // 10, gate="none",
                )
            )  # fmt: skip

        def planned() -> bool:
            rank.listen()
            return rank.copy_plan is not None and rank.copy_plan.rung == "fence"

        wait_until(planned, lambda: f"a blocking plan: {rank.copy_plan}")


@pytest.mark.full
@pytest.mark.parametrize(("host_memory", "rung"), [("pinned", "overlap"), ("pageable", "fence")])
def test_a_stall_suggests_staging_only_if_that_can_help(run_dirs: RunDirs, host_memory: str, rung: str) -> None:
    with Daemon(run_dirs, interval="auto"), paced(run_dirs, 1) as (rank,):
        register(rank, 0)
        report(rank, range(1, 8), host_memory)
        wait_for_interval(rank)
        plan = rank.copy_plan
        assert plan is not None
        assert (plan.rung, plan.staged) == (rung, 0)
        assert ("`device_staging`" in plan.why) == (rung == "overlap")
