"""What counts as work between two steps, and which jobs of a command are superseded."""

from dataclasses import replace

import pytest

from baftd.run.limits import Limits
from baftd.run.liveness import LivenessMonitor
from baftd.run.run_record import RunRecord
from baftd.supervision.rank_state import Phase, Probe, RankState

RANK = RankState("gpt", "a", 0, 1, pid=100, step=7, epoch=1)


def monitor_at(rank):
    monitor = LivenessMonitor(Limits(), 30.0)
    monitor.observe(0, [rank])
    return monitor


def test_only_a_change_within_one_step_is_progress():
    monitor = monitor_at(RANK)
    seen = []
    for step, progress in [(7, 5), (7, 5), (7, 6), (7, 6), (8, 9)]:
        rank = replace(RANK, step=step)
        monitor.observe(0, [rank])
        seen.append(monitor.on_probes(0, [(rank, Probe(progress=progress))]))
    assert seen == [False, False, True, False, False]


def test_an_answer_from_before_the_last_step_is_no_baseline():
    monitor = monitor_at(newer := replace(RANK, step=8))
    monitor.on_probes(0, [(RANK, Probe(progress=5))])
    assert not monitor.on_probes(1, [(newer, Probe(progress=6))])


@pytest.mark.parametrize(
    ("now", "changes", "expected"),
    [
        (3599, {}, True),
        (3600, {}, False),
        (10, {"process_state": "D"}, False),
        (10, {"process_state": "T"}, False),
        (10, {"process_state": ""}, False),
        (10, {"step": 8}, False),
    ],
)
def test_a_compiler_that_can_run_works_for_an_hour_without_further_answers(now, changes, expected):
    monitor = monitor_at(RANK)
    monitor.on_probes(0, [(RANK, Probe(is_compiling=True))])
    monitor.observe(now, [replace(RANK, **changes)])
    assert monitor.on_probes(now, []) == expected


def observe(record, *observations):
    """Each observation names the jobs seen so far, with those that are still attached in upper case."""
    record.begin_attempt()
    for jobs in observations:
        phases = {job.lower(): Phase.TRAINING if job.isupper() else Phase.FINISHED for job in jobs}
        record.observe([replace(RANK, job=job, phase=phase) for job, phase in phases.items()])
    return "".join(sorted(record.superseded))


@pytest.mark.parametrize(
    ("observations", "superseded"),
    [
        (["A", "a"], ""),
        (["A", "aB", "ab", "abC", "abc"], "ab"),
        (["A", "AB", "aB", "ab"], ""),
        (["A", "abc"], "a"),
        (["abC"], "ab"),
        (["A", "aB", "Ab", "ab"], "a"),
    ],
    ids=["one", "sweep", "together", "order_unknown", "quick", "read_again"],
)
def test_a_job_is_superseded_if_the_next_begins_after_its_end(observations, superseded):
    assert observe(RunRecord(), *observations) == superseded


def test_a_restart_that_ends_in_an_earlier_job_makes_that_the_last():
    record = RunRecord()
    observe(record, "A", "aB", "abC")
    assert "b" not in observe(record, "A", "aB", "ab")


@pytest.mark.parametrize("observations", [["aB", "ab"], ["Ba", "ba"]])
def test_the_last_job_does_not_depend_on_the_order_of_the_rank_files(observations):
    record = RunRecord()
    observe(record, *observations)
    assert record.current_epochs() == {"b": 1}


def test_jobs_that_end_together_are_all_current():
    record = RunRecord()
    observe(record, "AB", "ab")
    assert record.current_epochs() == {"a": 1, "b": 1}
