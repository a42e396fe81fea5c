"""Simulate a pipeline schedule to find when each operation runs."""

from __future__ import annotations

from itertools import islice
from math import isfinite

from baftd.errors import UsageError
from baftd.scheduling.operations import KINDS, Links, Schedule, Timed, Timeline, Times

__all__ = ["simulate"]

_MAX_STEPS = 64
"""Stop after this many steps even if the period has not converged."""
_TOLERANCE = 1e-9
"""Relative tolerance for equal periods, to allow for floating-point error."""


def simulate(schedule: Schedule, times: Times, steps: int | None = None) -> Timeline:
    """Return the timeline of one steady-state step.

    An operation starts as soon as the previous one on its rank has ended and its input has arrived.

    Args:
        schedule: The order of operations.
        times: Their durations.
        steps: Number of steps to simulate; the last is returned. By default, 1 with a barrier (all steps are then
            identical), otherwise until the period converges.

    Raises:
        UsageError: The schedule deadlocks (the message names the rank and operation), or the times are invalid.
    """
    _check(schedule, times, steps)
    links = schedule.links
    costs = [stage.of(kind) for stage in times.stages for kind in KINDS]
    begins: list[float] = [0] * schedule.ranks
    max_steps = (1 if times.barrier else _MAX_STEPS) if steps is None else steps
    previous: list[float] = []
    for number in range(1, max_steps + 1):
        start, end = _run_step(links, costs, times, begins)
        ends = [end[last] for last in links.last]
        if times.barrier:
            ends = [max(ends, default=0)] * schedule.ranks
        ends = [moment + times.tail for moment in ends]
        periods = [after - before for after, before in zip(ends, begins, strict=True)]
        if number == max_steps or (steps is None and _has_converged(periods, previous)):
            break
        begins, previous = ends, periods
    zero = min(begins, default=0)
    return Timeline(
        schedule,
        times,
        tuple(
            tuple(
                Timed(operation, start[node] - zero, end[node] - zero)
                for operation, node in zip(order, nodes, strict=True)
            )
            for order, nodes in zip(schedule.order, links.operations, strict=True)
        ),
        tuple(moment - zero for moment in begins),
        tuple(moment - zero for moment in ends),
    )


def _run_step(links: Links, costs: list[float], times: Times, begins: list[float]) -> tuple[list[float], list[float]]:
    """Return the start and end of every node, for a step that starts at `begins` on each rank."""
    start, end = list(begins), list(begins)
    send_time = times.send
    arrival = times.send + times.receive
    ranks = len(begins)
    nodes = zip(links.before, links.sender, links.asker, links.cost, strict=True)
    for before, sender, asker, cost in islice(nodes, ranks, None):
        begin = end[before]
        if sender >= 0:
            ready = end[sender]
            if asker >= 0 and end[asker] > ready:
                ready = end[asker]
            ready = ready + (arrival if cost >= 0 else send_time)
            if ready > begin:
                begin = ready
        start.append(begin)
        end.append(begin + costs[cost] if cost >= 0 else begin)
    return start, end


def _has_converged(periods: list[float], previous: list[float]) -> bool:
    """Return True if all ranks have the same period in this step and the previous one."""
    if not previous:
        return False
    longest = max(*periods, *previous)
    return longest - min(*periods, *previous) <= _TOLERANCE * longest


def _check(schedule: Schedule, times: Times, steps: int | None) -> None:
    if len(times.stages) != schedule.stages:
        raise UsageError(
            f"schedule {schedule.name} has {schedule.stages} stages, but times were given for {len(times.stages)}."
        )
    if steps is not None and steps < 1:
        raise UsageError(f"schedule {schedule.name}: expected at least 1 step to simulate, got {steps}.")
    durations = [times.send, times.receive, times.tail]
    durations += [stage.of(kind) for stage in times.stages for kind in KINDS]
    for seconds in durations:
        if not (isfinite(seconds) and seconds >= 0):
            raise UsageError(
                f"schedule {schedule.name}: durations must be finite and non-negative, got {seconds} seconds."
            )
