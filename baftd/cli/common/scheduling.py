"""Describe the snapshot planner's decisions for `baftd status` and `baftd show --bubbles`."""

from __future__ import annotations

from math import floor, log10
from typing import TYPE_CHECKING

from baftd.text.display import format_age, join_limited, pluralize

if TYPE_CHECKING:
    from baftd.wire.messages import PacingStatus, RankPacing

__all__ = ["device_lines", "pacing_lines", "pacing_summary", "percent", "seconds"]

_STRATEGIES = {
    "windows": "copy in idle windows",
    "divided": "deduplicate across replicas, then copy in idle windows",
    "overlap": "copy in idle windows and during computation",
    "fence": "copy while training waits",
    "device": "copy during computation, and stage the rest in device memory",
}
_DEVICE_STRATEGIES = {
    **_STRATEGIES,
    "overlap": "copy at full speed from the step boundary, during computation",
}
_HOST_MEMORY = {"pinned": "pinned slots", "bounce": "pinned bounce buffers", "pageable": "pageable slots"}
_PAGEABLE = (
    "host memory could not be pinned, so training waits for each copy; see the trainer's log for the driver's error"
)
_NO_GATE = (
    "nothing can hold back the optimizer update, so each snapshot is copied before the next step starts; see the "
    "trainer's log for the reason"
)


def percent(share: float) -> str:
    """Format a fraction as a percentage: "0.42%". Values below 0.01% keep two significant digits: "0.0030%"."""
    value = share * 100
    if 0 < abs(value) < 0.01:
        return f"{value:.{min(15, 1 - floor(log10(abs(value))))}f}%"
    return f"{value:.2f}%"


def seconds(value: float) -> str:
    """Format a short duration: "184 ms", "12.5 us", "3.20 s"."""
    for factor, unit in ((1.0, "s"), (1e-3, "ms"), (1e-6, "us")):
        if abs(value) >= factor:
            scaled = value / factor
            return f"{scaled:.{2 if scaled < 10 else 1 if scaled < 100 else 0}f} {unit}"
    return "0 s" if value == 0 else f"{value * 1e9:.0f} ns"


def pacing_summary(pacing: PacingStatus) -> str:
    """Format the snapshot interval and overhead as one phrase, which says whether the overhead is measured."""
    if pacing.measured:
        overhead = f"{percent(pacing.expected)} +- {percent(pacing.expected_error)} measured"
    else:
        overhead = _format_prediction(pacing)
    budget = f" (budget {pacing.budget * 100:g}%)" if pacing.budget > 0 else ""
    return f"snapshot {_format_interval(pacing.interval)}, overhead {overhead}{budget}"


def _on_device(pacing: PacingStatus) -> bool:
    return any(rank.host_memory for rank in pacing.ranks)


def _format_prediction(pacing: PacingStatus) -> str:
    return _format_expected(pacing, pacing.expected, " expected" if pacing.measured else " assumed")


def _format_expected(pacing: PacingStatus, share: float, suffix: str = "") -> str:
    """Format an expected overhead. For device ranks it is unknown before the first snapshot, and has two decimals."""
    if _on_device(pacing):
        if not any(rank.copy_rate or rank.held_seconds for rank in pacing.ranks):
            return "unknown"
        if share < 1e-4:
            return f"<0.01%{suffix}"
    return percent(share) + suffix


def device_lines(pacing: PacingStatus) -> list[str]:
    """Describe how the ranks copy from their accelerators: one line for each way, and one for each slow fallback."""
    groups: dict[tuple[str, str], list[RankPacing]] = {}
    for rank in pacing.ranks:
        if rank.device or rank.host_memory or rank.gate:
            groups.setdefault((rank.host_memory, rank.gate), []).append(rank)
    lines = []
    for (host_memory, gate), ranks in groups.items():
        numbers = f"rank{'s' * (len(ranks) > 1)} {join_limited([str(rank.rank) for rank in ranks], 16)}"
        devices = list(dict.fromkeys(rank.device for rank in ranks if rank.device))
        details = [f"copies to {_HOST_MEMORY.get(host_memory, host_memory)}"] if host_memory else []
        details += [f"gate {gate}"] if gate else []
        line = f"{numbers} on {join_limited(devices, 16)}" if devices else numbers
        lines.append(f"{line}: {', '.join(details)}" if details else line)
        if host_memory == "pageable":
            lines.append(f"slow copies on {numbers}: {_PAGEABLE}")
        if gate == "none":
            lines.append(f"slow copies on {numbers}: {_NO_GATE}")
    return lines


def pacing_lines(pacing: PacingStatus) -> list[str]:
    """Explain the interval, the copy strategy, the overhead and the optimal durable interval, one line each."""
    interval = _format_interval(pacing.interval) + (f", {_format_change(pacing)}" if pacing.next_interval else "")
    step = f" (step time {seconds(pacing.step_seconds)})" if pacing.step_seconds > 0 else ""
    lines = [f"interval: {interval}{step}{_interval_reason(pacing)}"]
    if strategy := _format_strategy(pacing):
        lines.append(strategy)
    if pacing.why:
        lines.append(f"reason: {pacing.why}")
    if pacing.slowest >= 0:
        where = f" on {pacing.slowest_node}" if pacing.slowest_node else ""
        lines.append(f"slowest: rank {pacing.slowest}{where}")
    lines.append(_format_overhead(pacing))
    if pacing.daemon_cores > 0:
        lines.append(_format_cpu(pacing))
    if pacing.young_daly is not None:
        lines.append(
            f"optimal durable interval: {format_age(pacing.young_daly)} (Young/Daly formula, "
            f"{pluralize(pacing.failures, 'failure')} observed)"
        )
    return lines


def _format_interval(interval: int) -> str:
    return "every step" if interval == 1 else f"every {interval} steps"


def _format_change(pacing: PacingStatus) -> str:
    when = f"from step {pacing.next_step}" if pacing.next_step else "once all ranks agree"
    return f"then {_format_interval(pacing.next_interval)} {when}"


def _interval_reason(pacing: PacingStatus) -> str:
    if pacing.rung != "interval":
        return ""
    if pacing.fixed:
        return ", fixed by the `interval` setting"
    if any(rank.staged for rank in pacing.ranks):
        return ", the shortest that the budget and the transfer of staged bytes allow"
    from baftd.scheduling.ladder import HEADROOM

    return f", the shortest within {HEADROOM:.0%} of the budget (shorter intervals are retried occasionally)"


def _format_strategy(pacing: PacingStatus) -> str:
    """Format the job's copy strategy. If that is "interval", report how the ranks copy each snapshot instead."""
    names = [pacing.rung]
    if pacing.rung == "interval":
        names = list(dict.fromkeys(rank.rung for rank in pacing.ranks if rank.rung in _STRATEGIES))
    if len(names) != 1:
        return f"copy strategy: varies by rank ({', '.join(names)})" if names else ""
    meanings = _DEVICE_STRATEGIES if _on_device(pacing) else _STRATEGIES
    return f"copy strategy: {names[0]}" + (f" ({meanings[names[0]]})" if names[0] in meanings else "")


def _format_cpu(pacing: PacingStatus) -> str:
    daemon, ranks = (seconds(cores * pacing.step_seconds) for cores in (pacing.daemon_cores, pacing.rank_cores))
    text = f"CPU time per step: {daemon} in the daemon, {ranks} in the ranks"
    return text if _on_device(pacing) else f"{text}; scarcity of cores {pacing.core_scarcity:.0%}"


def _format_overhead(pacing: PacingStatus) -> str:
    parts = []
    if pacing.overhead is not None:
        error = f" +- {percent(pacing.overhead_error)}" if pacing.overhead_error is not None else ""
        parts.append(f"{percent(pacing.overhead)}{error} measured ({pacing.pairs} pairs of steps)")
    else:
        baseline = (
            f"about 1 step in {pacing.probe} skips its snapshot as a baseline" if pacing.probe else "no baseline steps"
        )
        parts.append(f"not measured yet ({baseline})")
    expected = _format_prediction(pacing)
    if pacing.next_interval:
        when = f"from step {pacing.next_step}" if pacing.next_step else "after the change"
        expected += f" now, {_format_expected(pacing, pacing.next_expected)} {when}"
    parts.append(expected)
    if pacing.base_overhead >= 1e-4:
        parts.append(f"{percent(pacing.base_overhead)} of that at every step")
    if pacing.replication_overhead > 0:
        spacing = f" (at most every {seconds(pacing.replication_spacing)})" if pacing.replication_spacing else ""
        parts.append(f"{percent(pacing.replication_overhead)} of that for replication{spacing}")
    if pacing.durable_overhead >= 1e-4:
        parts.append(f"{percent(pacing.durable_overhead)} of that for durable writes")
    if pacing.budget > 0:
        parts.append(f"budget {percent(pacing.budget)}")
    return "overhead: " + ", ".join(parts)
