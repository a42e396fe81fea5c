"""Find the nodes that hold up a job. All ranks have the same step time, so this compares compute times. No I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import hypot, sqrt
from statistics import median
from typing import NamedTuple

from baftd.wire.messages.job_reports import ComputeTime, JobReport, Straggler

MIN_SLOWDOWN = 0.08
MIN_STANDARD_ERRORS = 5
MIN_STEP_SHARE = 0.01
MIN_SECONDS = 0.005
"""Extra time below this, or below `MIN_STEP_SHARE` of a step, is not worth a node."""


class Comparison(NamedTuple):
    """See `JobProgress`."""

    stragglers: list[Straggler]
    unwatched: dict[str, list[str]]


def slowest_of_each_stage(ranks: Iterable[ComputeTime]) -> list[ComputeTime]:
    """Select the ranks that stand for their node, so that a duty of one rank on every node singles out none."""
    return list({times.stage: times for times in sorted(ranks, key=lambda times: times.mean)}.values())


def compare_nodes(reports: Mapping[str, JobReport]) -> Comparison:
    """Return the slowest rank of each node that straggles, the worst first, and the nodes that cannot be judged."""
    stages: dict[str, dict[str, ComputeTime]] = defaultdict(dict)
    obstacles: dict[str, str] = {}
    for node, report in reports.items():
        if report.compute_obstacle:
            obstacles[node] = report.compute_obstacle
        for times in report.compute:
            stages[times.stage][node] = times

    step_seconds = max((report.step_seconds for report in reports.values()), default=0.0)
    found: list[Straggler] = []
    for nodes in stages.values():
        if len(nodes) > 1:
            found += _find_slow_nodes(nodes, min_seconds=max(MIN_SECONDS, MIN_STEP_SHARE * step_seconds))
        else:
            obstacles.setdefault(next(iter(nodes)), "alone")

    worst: dict[str, Straggler] = {}
    for straggler in sorted(found, key=lambda slow: (slow.expected_seconds - slow.seconds, slow.rank)):
        worst.setdefault(straggler.node, straggler)
    unwatched: dict[str, list[str]] = {}
    for node, reason in sorted(obstacles.items()):
        unwatched.setdefault(reason, []).append(node)
    return Comparison(list(worst.values()), unwatched)


def _find_slow_nodes(nodes: Mapping[str, ComputeTime], *, min_seconds: float) -> Iterator[Straggler]:
    """Compare each node of one stage with the median of the others."""
    ranked = sorted(nodes.items(), key=lambda item: item[1].mean)
    means = [times.mean for _, times in ranked]
    usual_error = median(times.error for times in nodes.values())
    for index, (node, times) in enumerate(ranked):
        expected = _median_without(means, index)
        # Among thousands of nodes, some always have a run of steps that hardly vary, which understates their error.
        own_error = max(times.error, usual_error)
        error = hypot(own_error, usual_error / sqrt(len(nodes) - 1))
        if times.mean - expected > max(MIN_SLOWDOWN * expected, MIN_STANDARD_ERRORS * error, min_seconds):
            yield Straggler(node, times.rank, times.mean, expected)


def _median_without(ordered: Sequence[float], index: int) -> float:
    """Return the median of sorted values without the one at `index`, in constant time."""
    count = len(ordered) - 1
    low, high = (ordered[middle + (middle >= index)] for middle in ((count - 1) // 2, count // 2))
    return (low + high) / 2
