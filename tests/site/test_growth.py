"""An ordinary node's work does not grow with the cluster. That of a leader and of Redis grows at most linearly.

To see the counts, pass the two sizes and `SPEC` to `python -m tests.site.count`.
"""

import pytest

from scripts.harness.redis_server import RedisServer
from tests.site.census import PHASES, Census, spread
from tests.site.meter import ROSTER_TURN
from tests.site.runner import TIMEOUT, measure
from tests.support import bench

pytestmark = pytest.mark.timeout(3 * TIMEOUT)

SPEC = {"shard_gb": 1, "step_seconds": 2, "start_seconds": 1, "hang_timeout": 12, "skew": 0.1}
"""Short phases, which save real time."""
TOLERANCE = 1.35
"""Polls and retries vary with the timing, and some fall just inside or outside a phase."""
ALLOWANCES = {
    "redis_calls": 1,
    "redis_bytes": 500,
    "redis_us": 100,
    "peers": 0.3,
    "connections": 1,
    "messages": 1,
    "message_bytes": 500,
    "local_bytes": 500,
    "file_operations": 0.5,
}
"""What each further node may add to a count. The bytes are those of its entry in one list of members. If every node
asks all others only once, each further node adds two messages and two connections."""
HOLDER_SEARCH = ("keeper_request", "keeper_reply")
"""The messages with which a node finds another holder for its replicas."""


def is_comparable(kind, small, large):
    """Return whether the median node's count of this kind should be the same at both sizes."""
    if kind in (ROSTER_TURN, "roster.write"):
        return False  # Each node leads and writes in turn. The sum is part of the mean and the busiest node's count.
    if kind.startswith("durable "):  # Whether an incident makes a step durable depends on which rank ends first.
        begun = [spread(phase, "file_operations", "durable mkdir").median for phase in (small, large)]
        return begun[0] == begun[1]
    return True


def count_unmatched_search(small, large):
    """Return the median node's messages for a search for holders that only the larger run has made.

    Timing decides whether a replication fails as the daemons exit. These messages are still checked by kind.
    """
    if not small["counts"]["messages"].keys().isdisjoint(HOLDER_SEARCH):
        return 0
    kinds = large["counts"]["messages"].keys() & HOLDER_SEARCH
    return sum(spread(large, "messages", kind).median for kind in kinds)


def find_growth(phase, small, large):
    """Return a line for each count of a phase that is too high in the larger of two runs."""
    few, many = len(small["nodes"]), len(large["nodes"])
    flat = TOLERANCE * max(1, large["seconds"] / small["seconds"])
    linear = flat * (many - 1) / (few - 1)
    found = []
    for quantity, allowance in ALLOWANCES.items():
        kinds = [kind for kind in large["counts"][quantity] if is_comparable(kind, small, large)]
        for kind in (None, *kinds):
            before, after = spread(small, quantity, kind), spread(large, quantity, kind)
            may_include_search = (phase, quantity, kind) == ("preemption", "messages", None)
            unmatched = count_unmatched_search(small, large) if may_include_search else 0
            checks = [("the median node", before.median, after.median - unmatched, flat)]
            if kind is None:
                # In a small job, the node that asks all others is often connected to them already.
                least = few - 1 if (phase, quantity) == ("status", "connections") else 0
                checks.append(("the two busiest nodes", max(before.top_two, least), after.top_two, linear))
            if kind is None and quantity.startswith("redis"):
                checks.append(("the mean node", before.mean, after.mean, flat))
            found += [
                f"{quantity} ({kind or 'all'}) of {who}: {old:.0f} with {few} nodes, {new:.0f} with {many}"
                for who, old, new, factor in checks
                if new > factor * old + allowance * (many - few)
            ]
    return found


@pytest.fixture(
    scope="module",
    params=[pytest.param((5, 15), marks=pytest.mark.slow), pytest.param((16, 48), marks=pytest.mark.full)],
    ids="{0[0]}-{0[1]}".format,
)
def runs(request):
    with RedisServer(append_only=False) as server:
        return [measure(Census(nodes, tuple(PHASES), SPEC), 0, server) for nodes in request.param]


@pytest.mark.parametrize("phase", PHASES)
def test_work_does_not_grow(phase, runs):
    small, large = (run["phases"][phase] for run in runs)
    growth = find_growth(phase, small, large)
    assert not growth, "\n".join(growth)
    assert large["seconds"] <= TOLERANCE * small["seconds"] + SPEC["step_seconds"]


def test_a_healthy_job_loses_no_node_and_no_step(runs):
    assert [(run["false_losses"], run["uncommitted_steps"]) for run in runs] == [([], [])] * 2


@pytest.mark.full
def test_the_benchmark_runs():
    figures = {figure["name"]: figure for figure in bench.quick("nodes", timeout=TIMEOUT)["figures"]}
    assert len([name for name, figure in figures.items() if figure["goal"] is not None]) == 8
    assert figures["false_losses"]["met"]
