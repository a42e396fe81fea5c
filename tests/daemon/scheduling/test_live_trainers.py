"""Test snapshot scheduling with trainer processes: pipeline bubbles, durable steps, failures and restarts."""

from __future__ import annotations

import re

import pytest

from baftd.scheduling.events import EventKind, unpack_events
from baftd.wire.messages import BubblesReply, BubblesRequest, TraceReply, TraceRequest
from scripts.harness.daemon import Daemon, RunDirs, look_for, wait_until
from scripts.harness.numpy_trainer import TrainerProcess
from tests.daemon.pacing_helpers import job_of, pipeline, stages, trained_past

pytestmark = pytest.mark.slow

AUTO = {"interval": "auto", "overhead_probe": "off"}


@pytest.mark.full
def test_durable_steps_are_found_where_not_every_step_is_committed(run_dirs: RunDirs) -> None:
    """Every 10 steps durable, every third in memory: the next committed one is taken, not none, and the last one."""
    with (
        Daemon(run_dirs, interval="3 steps", durable_dir=str(run_dirs.durable), durable_every="10 steps",
               durable_keep="100"),
        TrainerProcess(run_dirs, steps=55, durable_every=10) as trainer,  # a slow disk holds it up: no ten is left out
    ):  # fmt: skip
        assert trainer.wait(60) == 0, trainer.events
        found = sorted(
            int(match[1])
            for path in look_for(run_dirs.durable, "MANIFEST")
            if (match := re.search(r"step-(\d+)\.e1", str(path)))
        )
        assert found == [12, 21, 30, 42, 51, 55]


def test_four_ranks_of_a_pipeline_copy_in_their_windows_and_the_report_foretells_the_gaps(run_dirs: RunDirs) -> None:
    told = stages(4, 8, forward=0.002, backward=0.004)
    with Daemon(run_dirs, **AUTO) as daemon, pipeline(run_dirs, told, steps=10_000, elements=250_000) as ranks:  # 8 MB
        for rank in ranks:
            rank.wait_for("resumed")
        wait_until(
            lambda: bool(daemon.status().jobs) and job_of(daemon).counters["timings"] > 4 * 60,
            lambda: f"{job_of(daemon)}",
            timeout=60,
        )
        reply = daemon.request(BubblesRequest(job="pipe"))
        assert isinstance(reply, BubblesReply)
        trace = daemon.request(TraceRequest(job="pipe"))
        assert isinstance(trace, TraceReply)
        job = job_of(daemon)
    assert reply.schedule == "Schedule1F1B: 4 ranks, 8 micro-batches"
    assert reply.steps > 5
    by_kind = {(row.rank, row.kind): row for row in reply.rows}
    for rank in range(4):
        assert by_kind[rank, "steady" if rank < 3 else "fill"].stages == [rank]
        idle = sum(row.predicted or 0.0 for row in reply.rows if row.rank == rank)
        assert idle > 0.5 * 3 * 0.006  # (p - 1)(tf + tb), of operations that a busy machine makes longer
    assert by_kind[3, "fill"].predicted
    assert by_kind[3, "fill"].measured
    assert reply.error is not None  # its size depends on the load; scripts/bench/overhead.py measures it
    assert reply.pacing is not None
    assert {one.rank for one in reply.pacing.ranks} == {0, 1, 2, 3}
    assert all(one.rung in ("windows", "overlap") for one in reply.pacing.ranks), reply.pacing
    copied = {where: job.counters[f"bytes_{where}"] for where in ("in_windows", "outside", "at_fence")}
    assert copied["in_windows"] > 0.5 * sum(copied.values()), copied
    assert job.counters["copy_plans"] >= 4
    assert {one.rank for one in trace.steps} == {0, 1, 2, 3}
    assert any(event.kind is EventKind.COPY_INSIDE for one in trace.steps for event in unpack_events(one.events))
    assert any(span.what == "commit" for span in trace.spans)


@pytest.mark.full
def test_failures_are_counted_once_each_and_kept_and_give_youngs_and_dalys_interval(run_dirs: RunDirs) -> None:
    durable = {"durable_dir": str(run_dirs.durable), "durable_every": "5 steps"}
    with Daemon(run_dirs, **AUTO, **durable) as daemon:
        with TrainerProcess(run_dirs, steps=10_000, pause=0.01) as trainer:
            wait_until(
                lambda: bool(daemon.status().jobs) and job_of(daemon).counters["durable_written"] > 1,
                lambda: f"{job_of(daemon)}",
            )
            pacing = job_of(daemon).pacing
            assert pacing is not None
            assert (pacing.failures, pacing.young_daly) == (0, None)
            assert 0 < pacing.durable_overhead <= pacing.expected
            trainer.kill()
        wait_until(lambda: "event=failure" in daemon.log, "the failure")
        with TrainerProcess(run_dirs, steps=10_000, pause=0.01) as trainer:
            first = trainer.wait_for("resumed")["step"]
            wait_until(lambda: trained_past(daemon, first), lambda: f"{job_of(daemon)}")
            pacing = job_of(daemon).pacing
            assert pacing is not None
            assert pacing.failures == 1
            assert pacing.young_daly is not None
            assert 0 < pacing.young_daly < 60
            daemon.kill()  # and its rank goes with it, unseen
            trainer.kill()
        daemon.start()
        with TrainerProcess(run_dirs, steps=10_000, pause=0.01) as trainer:
            first = trainer.wait_for("resumed")["step"]
            wait_until(lambda: trained_past(daemon, first), lambda: f"{job_of(daemon)}")
            pacing = job_of(daemon).pacing
            assert pacing is not None
            assert pacing.failures == 2


@pytest.mark.full
def test_state_that_is_too_large_for_its_steps_makes_the_interval_longer(run_dirs: RunDirs) -> None:
    """64 MB in steps of a millisecond: no machine copies that every time for a hundredth of a step."""
    with (
        Daemon(run_dirs, interval="auto", overhead_budget="5 %") as daemon,
        TrainerProcess(run_dirs, steps=100_000, settle=False, elements=2_000_000) as trainer,
    ):
        trainer.wait_for("resumed")

        def longer() -> bool:
            jobs = daemon.status().jobs
            return bool(jobs) and jobs[0].pacing is not None and jobs[0].pacing.interval > 1

        wait_until(longer, lambda: f"{daemon.status().jobs}", timeout=60)
        pacing = job_of(daemon).pacing
        assert pacing is not None
        assert pacing.rung == "interval"
        assert pacing.slowest == 0
        assert "budget of 5 %" in pacing.why
        wait_until(lambda: job_of(daemon).counters["left_out"] > 0, lambda: f"{job_of(daemon)}")
