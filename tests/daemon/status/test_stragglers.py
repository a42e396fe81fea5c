"""Which nodes are named as stragglers, and which cannot be watched, from the timings that their ranks send."""

import random
import time
from statistics import median

import msgspec
import pytest

from baftd.daemon.job.compute_meter import ComputeMeter
from baftd.daemon.status.stragglers import _median_without, compare_nodes, slowest_of_each_stage
from baftd.inspection.stragglers import straggler_warning, unwatched_lines
from baftd.scheduling.events import Event, EventKind, pack_event
from baftd.wire.messages import Timings
from baftd.wire.messages.job_reports import ComputeTime, JobProgress, JobReport, RunStatus, Straggler


def timings(number, busy, period, stage=0, wait=EventKind.WAIT_RECV, **fields):
    events = pack_event(Event(EventKind.FORWARD, stage, 0, 0, int(busy * 1e9)))
    events += pack_event(Event(wait, -1, -1, int(busy * 1e9), int(period * 1e9)))
    return Timings(None, 0, number, 0, int(period * 1e9), events, **fields)


def report(compute, obstacle="", step_seconds=1.0):
    compute = slowest_of_each_stage(compute)
    return JobReport(job="j", state="training", step_seconds=step_seconds, compute=compute, compute_obstacle=obstacle)


def compare(stages, steps, **fields):
    """Run one rank on each node. Each step lists their compute times, and all wait for the slowest."""
    reports, periods = {}, [1.1 * max(seconds) for seconds in steps]
    for rank, stage in enumerate(stages):
        meter = ComputeMeter()
        for number, (seconds, period) in enumerate(zip(steps, periods, strict=True)):
            meter.add(timings(number, seconds[rank], period, stage, **fields), number)
        times = meter.report(rank, "")
        reports[f"n{rank}"] = report([times], "", periods[-1]) if times else report([], meter.obstacle)
    return compare_nodes(reports)


def named(comparison):
    return [straggler.node for straggler in comparison.stragglers]


def noisy(factors, variation, seed=0):
    draw = random.Random(seed).gauss
    return [[factor * draw(1, variation) for factor in factors] for _ in range(32)]


CASES = {
    "30% slower": ([0, 0], [(1, 1.3)] * 32, ["n1"]),
    "9% slower": ([0, 0], [(1, 1.09)] * 32, ["n1"]),
    "7% slower": ([0, 0], [(1, 1.07)] * 32, []),
    "30% slower in a noisy job": ([0] * 4, noisy([1, 1, 1.3, 1], 0.15), ["n2"]),
    "a very noisy job": ([0] * 64, noisy([1] * 64, 0.3), []),
    "the other only waits": ([0, 0], [(0, 0)] * 32 + [(2.7, 0)] * 20, ["n0"]),
    "a hiccup": ([0, 0], [(1, 1)] * 32 + [(1, 90)] * 8, []),
    "recovered": ([0, 0], [(1, 2)] * 32 + [(1, 1)] * 20, []),
    "uneven batches": ([0, 0], [(1, 2), (2, 1)] * 16, []),
    "a run of full batches": ([0] * 3, [(1, 1, 1)] * 26 + [(0.3, 0.3, 1)] * 6, []),
    "tiny steps": ([0, 0], [(0.002, 0.004)] * 32, []),
    "a trifle in a long step": ([0, 0, 1, 1], [(0.1, 0.15, 9, 9)] * 32, []),
    "the batch grows": ([0, 0], [(1, 1)] * 32 + [(2, 2)] * 16, []),
    "uneven stages": ([0, 0, 1, 1], [(1, 1, 3, 3)] * 32, []),
    "a slow node in the lighter stage": ([0, 0, 1, 1], [(1.3, 1, 3, 3)] * 32, ["n0"]),
    "one fast node": ([0] * 4, [(0.5, 1, 1, 1)] * 32, []),
    "the worst comes first": ([0] * 9, [(2, 3, *[1] * 7)] * 32, ["n1", "n0"]),
}


@pytest.mark.parametrize(("stages", "steps", "expected"), CASES.values(), ids=CASES)
def test_stragglers(stages, steps, expected):
    comparison = compare(stages, steps)
    assert (named(comparison), comparison.unwatched) == (expected, {})


@pytest.mark.parametrize(
    ("steps", "fields", "reason"),
    [
        (31, {}, "measuring"),
        (32, {"apart": True}, "measuring"),
        (32, {"device_timed": True}, "measuring"),
        (32, {"lost": 1}, "too_many_waits"),
        (32, {"wait": EventKind.SCHEDULE}, "no_waits"),
        (32, {"hides_waits": True}, "hidden_waits"),
    ],
)
def test_nodes_that_are_not_measured_are_listed_and_not_accused(steps, fields, reason):
    assert compare([0, 0], [(1, 2)] * steps, **fields) == ([], {reason: ["n0", "n1"]})


def test_a_node_that_runs_a_stage_alone_is_not_watched():
    assert compare([0, 1, 1], [(5, 1, 1)] * 32) == ([], {"alone": ["n0"]})


def test_samples_lapse_once_steps_can_no_longer_be_measured():
    meter = ComputeMeter()
    for number in range(36):
        meter.add(timings(number, 1, 2, hides_waits=number >= 32), number)
        assert (meter.report(0, "") is not None) == (31 <= number < 35)


def test_a_node_that_times_more_steps_is_compared_in_the_same_ones():
    stable, settling = ComputeMeter(), ComputeMeter()
    for number in range(1, 73):
        busy = 1 if number <= 32 else 2  # the whole job slows down
        step = timings(number, busy, 3, device_timed=True, copied=True, off_sample=number % 8 != 0)
        settling.add(step, number)
        stable.add(msgspec.structs.replace(step, events=b"") if step.off_sample and number > 32 else step, number)
        assert stable.report(0, "") == settling.report(0, "")
        assert (stable.report(0, "") is not None) == (number >= 32)
    assert stable.report(0, "").mean == pytest.approx(1 + 5 / 32)


def test_nodes_sample_both_kinds_of_alternating_steps():
    for first in (0, 1):
        meter = ComputeMeter()
        for number in range(first, 200):
            meter.add(timings(number, (0.05, 0.15)[number % 2], 0.2), 0.2 * number)
        assert meter.report(0, "").mean == pytest.approx(0.1, abs=0.025)


def times(rank, mean, stage="0"):
    return ComputeTime(rank, stage, mean, 0.001)


def test_ranks_are_compared_with_other_nodes_only():
    slow_node = report([times(rank, 1.3) for rank in range(8)])
    assert named(compare_nodes({"a": slow_node, "b": report([times(8, 1.0)])})) == ["a"]
    with_a_duty = {name: report([times(0, 1.3), times(1, 1.0), times(2, 1.0)]) for name in "abc"}
    assert compare_nodes(with_a_duty) == ([], {})


@pytest.mark.parametrize("count", range(2, 7))
def test_median_without(count):
    values = [2.0**index for index in range(count)]
    for index in range(count):
        assert _median_without(values, index) == median(values[:index] + values[index + 1 :])


def test_the_cost_at_2048_nodes():
    def cpu_seconds(count):
        ranks = [times(rank, 1.3 if rank == 77 else 1.0) for rank in range(8 * count)]
        reports = {f"n{node}": report(ranks[8 * node : 8 * node + 8]) for node in range(count)}
        assert len(msgspec.msgpack.encode(reports["n0"].compute)) < 150
        began = time.thread_time()
        assert compare_nodes(reports).stragglers == [Straggler("n9", 77, 1.3, 1.0)]
        return time.thread_time() - began

    small, large = (min(cpu_seconds(count) for _ in range(3)) for count in (128, 2048))
    assert large < 80 * small  # 16 if it is linear, and 256 if it is quadratic


def test_the_advice_names_the_command():
    progress = JobProgress(state="training", stragglers=[Straggler("b", 1, 1.3, 1.0)])
    assert "`baftd drain b` needs `baftd run --nnodes`" in straggler_warning(progress)
    progress = msgspec.structs.replace(progress, run=RunStatus("running", "", 1, (2, 2), []))
    assert straggler_warning(progress).endswith("replace it with `baftd drain b`.")


@pytest.mark.parametrize(("nodes", "expected"), [("a", []), ("ab", [""]), ("abc", [" on a, b"])])
def test_unwatched_nodes_are_named_unless_they_are_all(nodes, expected):
    progress = JobProgress(state="training", nodes=[*nodes], unwatched={"alone": [*nodes[:2]]})
    lines = [f"stragglers are not watched{which}: no other node reports the same stage" for which in expected]
    assert list(unwatched_lines(progress)) == lines
