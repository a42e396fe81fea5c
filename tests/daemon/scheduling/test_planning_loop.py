"""Test the planning loop with simulated ranks: copy plans, intervals, timing validation and status."""

from __future__ import annotations

import time

import pytest

from baftd.errors import FormatError, ProtocolError
from baftd.scheduling.events import EVENT_BYTES
from baftd.wire.messages import (
    BubblesReply,
    BubblesRequest,
    PacingStatus,
    Ping,
    Pong,
    Timings,
    TraceReply,
    TraceRequest,
)
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from tests.daemon.pacing_helpers import AUTO, MIB, ROOMY, SLOW, A, B, job_of, paced, settled, train, until
from tests.support.fakes.paced_rank import Machine, PacedRank

pytestmark = pytest.mark.slow


def pacing_of(daemon: Daemon) -> PacingStatus:
    found = job_of(daemon).pacing
    assert found is not None
    return found


def test_windows_that_hold_a_snapshot_get_it_and_status_says_so(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, **AUTO) as daemon, paced(run_dirs, 2) as ranks:
        assert job_of(daemon).pacing is None

        def planned() -> bool:  # A decision in the first steps trusts too little of the windows.
            return all(rank.copy_plan and rank.copy_plan.rung == "windows" for rank in ranks)

        step = until(ranks, 1, planned, lambda: f"plans: {job_of(daemon)}")
        train(ranks, step, step + 60)
        # What is asked on another connection may be answered before the last of what ranks tell is read.
        wait_until(lambda: job_of(daemon).counters["timings"] == 2 * (step + 59), lambda: f"all told: {job_of(daemon)}")
        for rank in ranks:
            plan = rank.copy_plan
            assert plan is not None
            assert sum(plan.windows) >= rank.nbytes, plan
            assert plan.outside == 0
        job = job_of(daemon)
        assert job.pacing is not None
        assert (job.pacing.rung, job.pacing.interval) == ("windows", 1)
        assert job.pacing.step_seconds == pytest.approx(0.048, rel=0.02)
        assert [(rank.rank, rank.at_fence) for rank in job.pacing.ranks] == [(0, 0), (1, 0)]
        assert all(rank.bytes == rank.in_windows == 8 * MIB for rank in job.pacing.ranks)
        assert all(rank.window_seconds == pytest.approx(0.008, rel=0.05) for rank in job.pacing.ranks)
        assert job.counters["bytes_in_windows"] > 100 * 8 * MIB
        assert job.counters["left_out"] == job.counters["probes"] == 0


@pytest.mark.full
def test_plans_are_made_anew_when_windows_have_drifted(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, **AUTO) as daemon, paced(run_dirs, 1) as ranks:
        (rank,) = ranks
        step = until(ranks, 1, lambda: rank.copy_plan is not None, lambda: "no plan")
        train(ranks, step, step + 150)
        before = rank.copy_plan
        assert before is not None
        rank.machine = Machine(windows=(1.0, 9.0))
        step = until(
            ranks,
            step + 150,
            lambda: rank.copy_plan is not None and rank.copy_plan.windows[:1] < before.windows[:1],
            lambda: f"{rank.plans[-3:]} of {pacing_of(daemon)}",
        )
        assert rank.copy_plan is not None
        assert rank.copy_plan.generation > before.generation


def test_a_rank_that_breaks_the_budget_makes_the_interval_longer_and_is_named(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, **AUTO) as daemon, paced(run_dirs, 2, machine=ROOMY) as ranks:
        ranks[1].machine = SLOW
        step = settled(daemon, ranks)
        cadence = ranks[1].cadences[-1]
        assert ranks[0].cadences[-1] == cadence
        train(ranks, step, step + 2 * cadence.every)
        job = job_of(daemon)
        assert job.pacing is not None
        assert (job.pacing.slowest, job.pacing.slowest_node) == (1, "node-a")
        assert "Rank 1" in job.pacing.why
        assert "budget" in job.pacing.why
        assert job.pacing.expected <= job.pacing.budget
        assert job.counters["intervals_lengthened"] >= 1
        assert job.counters["left_out"] > 0
        assert "level=info room=daemon event=interval job=gpt every=" in daemon.log


@pytest.mark.full
def test_status_reports_the_interval_in_effect_through_changes_and_a_restart(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, **AUTO) as daemon:
        with paced(run_dirs, 1, machine=SLOW) as (rank,):
            reported: dict[int, int] = {}
            deadline = time.monotonic() + 30
            while len(set(reported.values())) < 2:
                assert time.monotonic() < deadline, set(reported.values())
                step = len(reported) + 1
                train([rank], step, step + 1)
                rank.request(Ping(), Pong)  # the timings have been processed
                pacing = job_of(daemon).pacing
                reported[step + 1] = 1 if pacing is None else pacing.interval
                assert reported[step + 1] == rank.schedule.at(step + 1).every
        with paced(run_dirs, 1, B, machine=SLOW) as (restarted,):
            every = restarted.schedule.at(1).every
            assert every >= reported[step + 1]
            train([restarted], 1, 3)
            wait_until(lambda: job_of(daemon).pacing is not None, lambda: f"{job_of(daemon)}")
            assert pacing_of(daemon).interval == every


@pytest.mark.full
def test_an_interval_in_seconds_becomes_steps_of_the_measured_length(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, **{**AUTO, "interval": "0.5 s"}) as daemon, paced(run_dirs, 1) as ranks:
        until(ranks, 1, lambda: ranks[0].cadences[-1].every > 1, lambda: f"{job_of(daemon)}")
        assert ranks[0].cadences[-1].every == 10  # of 48 ms


def test_probes_are_counted_and_tell_what_snapshots_cost(run_dirs: RunDirs) -> None:
    """Copies beside computation make these steps 0.4 % longer: within the budget, and seen."""
    machine = Machine(windows=(0.2, 0.2), beside=0.05)
    with (
        Daemon(run_dirs, **{**AUTO, "overhead_probe": "8 steps"}) as daemon,
        paced(run_dirs, 1, machine=machine) as ranks,
    ):

        def measured() -> bool:
            found = job_of(daemon).pacing
            return found is not None and found.overhead is not None and found.pairs >= 10

        until(ranks, 1, measured, lambda: f"{job_of(daemon)}")
        job = job_of(daemon)
        assert job.pacing is not None
        assert job.pacing.overhead is not None
        assert job.pacing.overhead_error is not None
        assert 0 <= job.pacing.overhead < 0.05
        assert job.counters["probes"] + job.counters["left_out"] > 0


@pytest.mark.full
def test_what_cannot_be_is_answered_and_counted_and_changes_nothing(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, **AUTO) as daemon, paced(run_dirs, 1) as ranks:
        (rank,) = ranks
        train(ranks, 1, 5)
        refused = 0

        def refuse(word: str, **fields: object) -> None:
            nonlocal refused
            timings = rank.timings(10, copied=True)
            for name, value in fields.items():
                setattr(timings, name, value)
            timings.id = 77
            with pytest.raises((FormatError, ProtocolError), match=word):
                rank.request(timings, Pong)
            refused += 1

        refuse("expected a multiple", events=bytes(EVENT_BYTES + 1))
        refuse("latest known step", step=1 << 52)
        refuse("invalid step period of 0 ns", period=0)
        refuse("invalid step period of", period=1 << 52)
        refuse("invalid stall time", held_ns=1 << 50)
        refuse("invalid stall time", fence_ns=1 << 50)
        refuse("bytes copied, but the snapshot has at most", in_windows=1 << 40)
        refuse("generation", plan=1 << 52)
        assert job_of(daemon).counters["timings_refused"] == refused
        refuse("at_fence", at_fence=-1)  # not even a message
        train(ranks, 5, 30)
        late = rank.timings(30, copied=True)
        late.held_ns = 10 * late.period  # its boundary laid out anew
        late.at_fence += rank.nbytes  # every chunk was hashed, had changed, and was copied
        late.id = 78
        rank.say(late)
        assert rank.request(Ping(), Pong).id
        job = job_of(daemon)
        assert job.counters["timings"] == 30
        assert job.counters["timings_refused"] == refused - 1
        assert daemon.status().counters["internal_errors"] == 0


@pytest.mark.full
def test_garbage_in_events_hurts_nobody(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, **AUTO) as daemon, paced(run_dirs, 2) as ranks:
        step = until(ranks, 1, lambda: all(r.copy_plan for r in ranks), lambda: "no plans")
        for number in range(step, step + 200):
            for rank in ranks:
                rank.listen(0.002)
                timings = rank.timings(number, copied=True)
                if rank.rank == 1:
                    timings.events = bytes((number * 37 + at * 11) % 256 for at in range(40 * EVENT_BYTES))
                rank.say(timings)
        assert ranks[0].request(Ping(), Pong).id
        until(ranks, step + 200, lambda: job_of(daemon).pacing is not None, lambda: "no status", most=50)
        assert daemon.status().counters["internal_errors"] == 0
        reply = daemon.request(TraceRequest(job="gpt"))
        assert isinstance(reply, TraceReply)
        assert {one.rank for one in reply.steps} == {0, 1}
        assert isinstance(daemon.request(BubblesRequest(job="gpt")), BubblesReply)


@pytest.mark.full
def test_another_ranks_or_starts_timings_count_for_nothing(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, **AUTO) as daemon, paced(run_dirs, 2) as ranks:
        train(ranks, 1, 5)
        stolen = ranks[1].timings(6, copied=True)
        stolen.id = 5
        with pytest.raises(Exception, match="sent a message for rank 1"):
            ranks[0].request(stolen, Pong)
        with paced(run_dirs, 2, B) as newer:  # nothing was committed: it begins at step 0
            old = ranks[0].timings(7, copied=True)
            old.id = 6
            with pytest.raises(Exception, match="can no longer write"):
                ranks[0].request(old, Pong)
            train(newer, 1, 4)
            # They are not answered: those of the last step may still be on their way.
            wait_until(lambda: job_of(daemon).counters["timings"] >= 8 + 6, lambda: f"{job_of(daemon)}")
            assert job_of(daemon).counters["timings"] == 8 + 6


@pytest.mark.full
def test_steps_that_the_interval_leaves_out_count_as_reached(run_dirs: RunDirs) -> None:
    """What a crash costs is counted from the last step that was trained, not from the last one that was snapshot."""
    with Daemon(run_dirs, interval="100 steps") as daemon:
        with paced(run_dirs, 2) as ranks:
            train(ranks, 1, 18)
            wait_until(lambda: job_of(daemon).highest_step == 18, lambda: f"step 18: {job_of(daemon)}")
        assert job_of(daemon).highest_step == 18


@pytest.mark.full
def test_repeated_timings_count_once(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, **AUTO) as daemon, paced(run_dirs, 1) as ranks:
        (rank,) = ranks
        train(ranks, 1, 4)
        again: Timings = rank.timings(2, copied=True)
        rank.say(again)
        train(ranks, 4, 5)
        wait_until(lambda: job_of(daemon).counters["timings"] >= 4, lambda: f"{job_of(daemon)}")
        assert rank.request(Ping(), Pong).id
        assert job_of(daemon).counters["timings"] == 4


def test_a_daemon_that_was_killed_plans_anew_and_keeps_the_interval(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, **AUTO) as daemon, paced(run_dirs, 1, machine=SLOW) as ranks:
        (rank,) = ranks
        step = settled(daemon, ranks)
        every, plan = rank.cadences[-1].every, rank.copy_plan
        assert plan is not None
        daemon.restart()
        back = PacedRank(run_dirs, 0, 1, A, machine=rank.machine)
        back.token, back.plans, back.at = rank.token, list(rank.plans), rank.at
        back.cadences, back.declared, back.entries = list(rank.cadences), rank.declared, rank.entries
        rank.close()
        ranks[0] = back
        back.hello()
        back.listen(0.2)
        assert back.cadences[-1].every == every
        until(
            ranks,
            step,
            lambda: back.copy_plan is not None and back.copy_plan.generation > plan.generation,
            lambda: f"{back.plans} {job_of(daemon)}",
        )
        pacing = pacing_of(daemon)
        assert pacing.interval > every / 2  # not from the start again
        assert pacing.rung == "interval"
