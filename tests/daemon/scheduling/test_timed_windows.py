"""A rank whose steps are one launch: it tells how long they take and which schedule it runs, and is sent windows by the
clock."""

from __future__ import annotations

import time

import msgspec
import pytest

from baftd.scheduling.foretell import clock_gaps
from baftd.scheduling.schedules import build
from baftd.wire.messages import ScheduleInfo
from scripts.harness.daemon import Daemon, RunDirs
from tests.support.fakes.paced_rank import Machine, PacedRank

SCHEDULE_INFO = ScheduleInfo(name="SeqPipe", ranks=4, place=2, stages=4, own=[2], micro=4, pieces=2)
STEP = Machine(busy=20.0, windows=(4.0, 4.0))
SECONDS = 0.048


def windows(rank: PacedRank, first: int) -> list[tuple[int, int, int]]:
    """Train without telling of anything in a step, until a plan with windows has come."""
    before = len(rank.plans)
    deadline = time.monotonic() + 30
    for step in range(first, first + 5000):
        rank.listen(0.002)
        rank.say(msgspec.structs.replace(rank.timings(step, False), events=b""))
        if any(plan.timed for plan in rank.plans[before:]):
            return rank.plans[-1].timed
        assert time.monotonic() < deadline, rank.plans
    raise AssertionError(f"no plan with windows: {rank.plans}")


def test_windows_follow_the_schedule_and_then_the_profile(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, interval="1 step"):
        rank = PacedRank(run_dirs, 0, 1, "a" * 32, machine=STEP, nbytes=64 << 20)
        try:
            rank.hello()
            rank.resume(takeover=True)
            rank.restored()
            found = []
            for turn, idle in enumerate((0.0, 0.6)):
                rank.lay_out(msgspec.structs.replace(SCHEDULE_INFO, idle=idle))
                timed = windows(rank, 1 + 5000 * turn)
                gaps = clock_gaps(build("SeqPipe", 4, 4, 1, 2), 2, SECONDS, idle)
                middles = [(begin + end) / 2 for begin, end in gaps]
                for begin, end, _ in timed:
                    assert any((begin + end) / 2e9 == pytest.approx(middle, rel=0.05) for middle in middles)
                found.append(sum(end - begin for begin, end, _ in timed))
            assert found[1] > 1.5 * found[0] > 0
        finally:
            rank.close()
