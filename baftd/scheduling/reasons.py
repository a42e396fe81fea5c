"""Explain the chosen copy strategy and snapshot interval to the user."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from math import floor, log10

from baftd.scheduling.device_plans import staged_bytes
from baftd.scheduling.interval import LONGEST, Interval
from baftd.scheduling.ladder import HEADROOM, Budget, Choice, Option
from baftd.scheduling.overhead import Estimate
from baftd.scheduling.pacing import NO_LIMIT, RankStats
from baftd.scheduling.profile import low_percentile
from baftd.scheduling.records import OverheadBreakdown
from baftd.text.display import format_bytes

__all__ = ["job_reason", "rank_reason"]


def rank_reason(option: Option, facts: RankStats) -> str:
    """Return a sentence that explains a rank's copy strategy."""
    if facts.on_device:
        return _device_reason(option, facts)
    size = format_bytes(facts.bytes)
    if option.plan.blocking:
        return f"{size} per snapshot; the copy cannot overlap computation, so training waits for it."
    windows = low_percentile(facts.usable)
    capacity = (
        f"{_format_seconds(windows)} of windows in {_format_period(facts)} fit {format_bytes(windows * facts.inside)}"
        if windows > 0
        else f"{_format_period(facts)} has no copy windows"
    )
    rate = f"{format_bytes(facts.inside)}/s" + ("" if facts.rate or facts.rate_outside else ", assumed")
    text = f"{size} per snapshot; {capacity} ({rate})"
    if option.rung == "windows":
        return f"{text}."
    if option.rung == "divided":
        return f"{text}; it would be {format_bytes(facts.held_bytes)} without deduplication."
    late = f", {format_bytes(option.plan.left)} at the barrier" if option.plan.left > facts.bytes // 100 else ""
    limit = f" at {format_bytes(option.plan.outside)}/s" if option.plan.outside < NO_LIMIT else ""
    return f"{text}; {format_bytes(option.outside * facts.beside)} is copied during computation{limit}{late}."


def _device_reason(option: Option, stats: RankStats) -> str:
    """Explain the copy strategy of a rank on an accelerator."""
    rate = f"{format_bytes(stats.inside)}/s" + ("" if stats.rate else ", assumed")
    transfer = _format_seconds(stats.device_bytes / stats.inside)
    text = f"{format_bytes(stats.bytes)} per snapshot; the device copy takes {transfer} ({rate})"
    step = _format_period(stats)
    if option.rung == "fence":
        return f"{text} and cannot overlap computation, so training waits for it."
    if option.rung in ("windows", "divided"):
        text += f" and fits in {_format_seconds(sum(stats.windows))} of windows in {step}"
        if option.rung == "divided":
            text += f"; it would be {format_bytes(stats.held_bytes)} without deduplication"
        return f"{text}."
    if stats.synchronizes:
        text += f", but training synchronizes the whole device after {_format_seconds(stats.barrier)} of {step}"
        return f"{text} and waits {_format_seconds(option.planned)} for it." if option.planned > 0 else f"{text}."
    text += f" and overlaps computation, which reaches the update after {_format_seconds(stats.barrier)} of {step}"
    if option.plan.staged:
        text += f"; {format_bytes(option.plan.staged)} is staged in device memory"
        if (steps := option.min_interval(stats.step)) > 1:
            text += f" and reaches the host within {steps * stats.stride} steps"
    if option.planned > 0:
        text += f"; the update waits {_format_seconds(option.planned)}"
        needed = staged_bytes(replace(stats, device_free=stats.device_bytes))
        if needed > stats.device_free:
            text += f" (to reduce that, set `device_staging` to {format_bytes(needed)})"
    return f"{text}."


def job_reason(
    choice: Choice,
    slowest: int,
    facts: Mapping[int, RankStats],
    interval: float,
    budget: Budget,
    fixed: Interval,
    measured: Estimate | None,
    overhead: OverheadBreakdown | None = None,
) -> str:
    """Return a sentence that explains the job's copy strategy and interval.

    `interval` is in periods (`baftd.scheduling.strides`). `measured` is the overhead amortized over the current
    interval. Its value is left out of the text, because status output shows the latest figure next to it. `overhead`
    adds the other costs and the error.
    """
    option = choice.ranks.get(slowest)
    if option is None:
        return "No measurements yet: copying in all available windows."
    expected, stride = choice.overhead(interval), facts[slowest].stride
    unit = "step" if stride == 1 else "launch"
    text = f"Rank {slowest}: {rank_reason(option, facts[slowest])[:-1]}"
    if interval == 1:
        text += f"; a snapshot every {unit} costs {_format_percent(expected)}"
    else:
        text += (
            f"; a snapshot costs {_format_percent(choice.overhead(1))} of a {unit}, or "
            f"{_format_percent(expected)} every {round(interval * stride)} steps"
        )
    overhead = overhead or OverheadBreakdown()
    error, other = overhead.error, overhead.total - overhead.snapshots
    expected += other
    if other > budget.part / 20:
        causes = {f"the cost of every {unit}": overhead.base, "replication": overhead.replication}
        cause = "durable writes" if overhead.durable > max(causes.values()) else max(causes, key=causes.__getitem__)
        text += f" ({_format_percent(expected)} in total with {cause})"
    if fixed.auto and interval >= LONGEST:
        return f"{text}: no interval is long enough for the budget of {_format_percent(budget.part)}."
    suffix = "" if fixed.auto else " with the configured interval"
    if expected > budget.part:
        return f"{text}: over the budget of {_format_percent(budget.part)}{suffix}."
    if measured is not None and measured.value + other - 2 * measured.error > budget.part:
        # The expected cost is only a model. Two standard errors rule out noise in the measurement.
        return (
            f"{text} according to the model, but the measured overhead is above the budget of "
            f"{_format_percent(budget.part)}{suffix}."
        )
    if fixed.auto and 1 < interval <= option.min_interval(choice.step):
        return f"{text}; at a shorter interval, each snapshot would wait for the previous one."
    if expected + 2 * error > budget.part:
        return (
            f"{text}; with a standard error of {_format_percent(error)}, it could still exceed the budget of "
            f"{_format_percent(budget.part)}{suffix}."
        )
    if fixed.auto and interval > 1:
        # Mention the headroom. Otherwise a cost just under the budget suggests that a shorter interval would do.
        planned = f"planning for {HEADROOM:.0%} of it; a shorter interval is tried once costs stay low"
        return f"{text}, within the budget of {_format_percent(budget.part)} ({planned})."
    return f"{text}, within the budget of {_format_percent(budget.part)}."


def _format_period(stats: RankStats) -> str:
    return f"a {_format_seconds(stats.step)} " + ("step" if stats.stride == 1 else f"launch of {stats.stride} steps")


def _format_seconds(seconds: float) -> str:
    if seconds >= 1:
        return f"{seconds:.3g} s"
    return f"{seconds * 1e3:.3g} ms" if seconds >= 1e-3 else f"{seconds * 1e6:.0f} us"


def _format_percent(fraction: float) -> str:
    """Format a fraction as a percentage with two significant digits and no exponent."""
    value = fraction * 100
    if abs(value) >= 10 or value == 0:
        return f"{value:.0f} %"
    digits = max(0, 1 - floor(log10(abs(value))))
    text = f"{value:.{digits}f}"
    return f"{text.rstrip('0').rstrip('.') if '.' in text else text} %"
