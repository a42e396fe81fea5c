"""The goals of the reference site, and the figures by which they are judged."""

import math

import pytest

from tests.site import observations
from tests.site.measurement import Measurement
from tests.site.runner import TIMEOUT, measure
from tests.site.spec import TYPICAL
from tests.support import bench

pytestmark = pytest.mark.timeout(TIMEOUT + 10)


@pytest.mark.full
def test_the_reference_site_meets_its_goals():
    site = ["--nodes=4", "--ranks-per-node=8", "--shard-gb=48", "--seconds=900", "--set=bulk_tls=false"]
    figures = bench.quick("real_size", *site, timeout=TIMEOUT)["figures"]
    goals = [one for one in figures if one["goal"] is not None]
    assert len(goals) == 7
    assert {one["name"]: one["value"] for one in goals if not one["met"]} == {}
    assert [one["value"] for one in figures if one["name"].startswith("plan_")] == pytest.approx([1] * 4, abs=0.25)


@pytest.mark.full
def test_a_typical_job_commits_every_step_within_its_budget(redis_server):
    figures = measure(Measurement(**TYPICAL, settings={"bulk_tls": "false"}), 0, redis_server)
    assert (figures["missed_steps"], figures["wasted_snapshots_percent"]) == (0, 0)
    assert figures["commit_gap_steps"] <= 4, "steps 82 to 84 are early probes"
    assert figures["overhead_percent"] < 1
    assert max(figures["at_risk_s"], figures["preempt_durable_s"]) < 3 * TYPICAL["step_seconds"]


SHORT_OF_MEMORY = {"nodes": 2, "seconds": 1100, "settings": {"exit_wait": "120s"}}
"""A replication takes over a minute. The interval needs several to settle, and the plan asks for this `exit_wait`."""
SITES = {
    "few_ranks": Measurement(nodes=2, ranks_per_node=2, shard_gb=8, step_seconds=10, network_gbit=25, seconds=200),
    "slow_link": Measurement(nodes=2, shard_gb=24, network_gbit=25, seconds=500),
    "small_state": Measurement(nodes=2, shard_gb=2, step_seconds=1, seconds=150),
    "long_steps": Measurement(nodes=2, step_seconds=60),
    "two_slots": Measurement(memory_ratio=4.1, **SHORT_OF_MEMORY),
    "three_slots": Measurement(memory_ratio=5.1, **SHORT_OF_MEMORY),
}
MARKS = {"few_ranks": pytest.mark.slow}


@pytest.mark.parametrize("name", [pytest.param(name, marks=MARKS.get(name, pytest.mark.full)) for name in SITES])
def test_the_plan_predicts_the_site(name, redis_server):
    figures = measure(SITES[name], 0, redis_server)
    ratios = SITES[name].plan_ratios(figures)
    # The plan gives the mean final save, and one signal can fall up to half a step from the mean.
    phase = SITES[name].step_seconds / 2 / figures["preempt_durable_s"]
    assert ratios.pop("plan_final_save_ratio") == pytest.approx(1, abs=0.25 + phase), figures
    assert list(ratios.values()) == pytest.approx([1] * 3, abs=0.25), (ratios, figures)


@pytest.mark.full
def test_real_processes_commit_and_save():
    figures = bench.quick("real_size", "--processes", "--seconds=30", timeout=TIMEOUT)["figures"]
    assert [math.isfinite(one["value"]) for one in figures if one["goal"] is not None] == [True] * 7


def figures_of(commits, *more):
    """Two ranks take 20 steps of 1 s, lose 5 s in the first, and snapshot the even ones. A commit takes 1.5 s."""
    events = [(step + 5 * bool(step), "step_ended", {"step": step}) for step in range(21)] * 2
    events += [(step + 5, "snapshot_began", {"step": step}) for step in range(2, 21, 2)] * 2
    events += [(step + 6.5, "committed", {"step": step, "tier": "memory"}) for step in commits]
    events += [(time, "memory", {"slots": slots, "ratio": slots / 2}) for time, slots in [(6, 2), (10, 6), (24, 8)]]
    return observations.figures([*events, (25, "preempted", {}), *more], 2, 1.0)


def test_the_figures_of_a_known_run():
    found = figures_of(
        [6, 8, 12, 14, 16, 18],
        (13, "replication_began", {"step": 6}),
        (17, "committed", {"step": 6, "tier": "peer"}),
        (30, "durable", {"step": 18}),
        (40, "durable", {"step": 20}),
    )
    assert found == pytest.approx({
        "commit_gap_steps": 4, "wasted_snapshots_percent": 100 / 3, "startup_stall_s": 5, "first_commit_s": 6.5,
        "preempt_durable_s": 15, "replication_s": 4, "at_risk_s": 10, "commit_gap_mean_steps": 2.4,
        "commit_gap_startup_steps": 6, "slots_ready_s": 4, "longest_stall_s": 5, "replication_max_s": 4,
        "interval_steps": 2, "overhead_percent": 0, "peak_memory_ratio": 4, "commit_gap_durable_steps": 0,
        "missed_steps": 6,
    })  # fmt: skip


def test_a_job_that_stops_committing_does_not_look_healthy():
    found = figures_of([2, 4, 6, 8], (30, "durable", {"step": 8}))
    assert found["commit_gap_steps"] == 11
    assert found["wasted_snapshots_percent"] == pytest.approx(500 / 9)
    assert found["preempt_durable_s"] == found["at_risk_s"] == math.inf
    assert figures_of([])["wasted_snapshots_percent"] == 100
