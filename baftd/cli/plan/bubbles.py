"""Flags and output for the bubble estimates of `baftd plan`. The estimates come from `baftd.tools.plan.bubbles`."""

from __future__ import annotations

import argparse
import re
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from baftd.cli.common.options import parse_argument
from baftd.cli.common.render import print_line, print_table
from baftd.cli.plan.sources import count_argument
from baftd.errors import UsageError
from baftd.settings import Every, parse_rate
from baftd.text.display import format_bytes
from baftd.tools.plan.bubbles import (
    DEFAULT_SCHEDULES,
    LOOPED_SCHEDULES,
    NO_PIPELINE,
    BubbleEstimate,
    ScheduleBubbles,
    StageBubbles,
    estimate_bubbles,
    format_count,
    pipeline_rank_loads,
)
from baftd.tools.plan.sources import JobPacing

if TYPE_CHECKING:
    from baftd.checkpoint.planning.assignment import Assignment
    from baftd.checkpoint.sharding.layout import Layout

__all__ = ["add_bubble_arguments", "bubbles_document", "print_bubbles", "read_bubbles"]

_FLAGS = ("micro", "forward_ms", "backward_ms", "step_ms", "chunks", "schedules", "copy_rate", "accelerator")


def add_bubble_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the flags that give operation times."""
    group = parser.add_argument_group(
        "bubbles and snapshot interval", "Requires --forward-ms or --step-ms, and --micro for a pipeline."
    )
    group.add_argument("--micro", type=count_argument, metavar="M", help="micro-batches per step")
    group.add_argument(
        "--forward-ms", type=_milliseconds, metavar="MS",
        help="forward time of one micro-batch on a rank: one value, or one per pipeline rank, such as 30,28x14,35",
    )  # fmt: skip
    group.add_argument("--backward-ms", type=_milliseconds, metavar="MS", help="backward time, likewise [2 x forward]")
    group.add_argument(
        "--step-ms", type=_milliseconds, metavar="MS",
        help="step time under the first schedule, instead of --forward-ms; assumes equally fast ranks",
    )  # fmt: skip
    group.add_argument(
        "--chunks", type=count_argument, metavar="V", help="interleaved stages per rank [from the layout, or 2]"
    )
    group.add_argument(
        "--schedules", nargs="+", metavar="NAME",
        help="schedules to compare, separated by commas or spaces; PyTorch class names are accepted "
        f"[{','.join(DEFAULT_SCHEDULES)}]",
    )  # fmt: skip
    group.add_argument(
        "--copy-rate", type=partial(parse_argument, parse_rate), metavar="RATE",
        help="copy rate of a rank [4 GB/s, a third of the rate measured on one otherwise idle core; 20 GB/s with "
        "--accelerator]",
    )  # fmt: skip
    group.add_argument(
        "--accelerator", action="store_true", default=None,
        help="the state is on a GPU or NPU, which copies it while it computes",
    )  # fmt: skip


_NUMBER = re.compile(r"\s*([+-]?[0-9]+(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?)(?:\s*ms)?(?:x([0-9]{1,9}))?\s*")
_MIN_MS, _MAX_MS = 1e-6, 1e9
_MAX_REPEAT = 9999


def _milliseconds(text: str) -> tuple[float, ...]:
    """Parse a comma-separated list of positive milliseconds, in which "30x4" repeats 30 four times."""
    found: list[float] = []
    for part in text.split(","):
        match = _NUMBER.fullmatch(part)
        if match is None:
            raise argparse.ArgumentTypeError(f"{part!r} is not a number of milliseconds, such as 30 or 30x4")
        if not _MIN_MS <= float(match[1]) <= _MAX_MS:
            raise argparse.ArgumentTypeError(f"{part!r} is not between {_MIN_MS:.6f} and {_MAX_MS:,.0f} milliseconds")
        if not 1 <= int(match[2] or 1) <= _MAX_REPEAT:
            raise argparse.ArgumentTypeError(f"{part!r}: the repeat count must be between 1 and {_MAX_REPEAT}")
        found += [float(match[1])] * int(match[2] or 1)
    return tuple(found)


def read_bubbles(
    arguments: argparse.Namespace, layout: Layout, saved: Assignment, pacing: JobPacing
) -> BubbleEstimate | None:
    """Validate the timing flags and estimate the bubbles. Return None if no timing flag was given.

    Raises:
        UsageError: Flags are missing or conflict with each other.
    """
    given = [f"--{name.replace('_', '-')}" for name in _FLAGS if getattr(arguments, name) is not None]
    if not given:
        return None
    for name in ("micro", "chunks", "copy_rate"):
        if getattr(arguments, name) == 0:
            raise UsageError(f"--{name.replace('_', '-')} must be greater than 0.")
    loads = pipeline_rank_loads(layout, saved, pacing.stall_seconds)
    missing = [] if arguments.micro is not None or len(loads) == 1 else ["--micro"]
    if arguments.forward_ms is None and arguments.step_ms is None:
        missing.append("--forward-ms or --step-ms")
    if missing:
        raise UsageError(f"{given[0]} also requires {', and '.join(missing)}.")
    if len(loads) == 1 and (wrong := [name for name in ("schedules", "chunks") if getattr(arguments, name)]):
        raise UsageError(f"--{wrong[0]} requires a pipeline, but this layout has only one stage.")
    if arguments.step_ms is not None and (arguments.forward_ms is not None or arguments.backward_ms is not None):
        raise UsageError("--step-ms cannot be used with --forward-ms or --backward-ms.")
    if arguments.step_ms is not None and len(arguments.step_ms) != 1:
        raise UsageError("--step-ms takes one number: all ranks of a pipeline have the same step time.")
    return estimate_bubbles(
        loads,
        pacing,
        micro=arguments.micro or 1,
        forward_ms=arguments.forward_ms,
        backward_ms=arguments.backward_ms,
        step_ms=None if arguments.step_ms is None else arguments.step_ms[0],
        chunks=arguments.chunks,
        schedules=DEFAULT_SCHEDULES if arguments.schedules is None else _schedule_names(arguments.schedules),
        copy_rate=arguments.copy_rate,
        accelerator=bool(arguments.accelerator),
    )


def _schedule_names(given: Sequence[str]) -> tuple[str, ...]:
    """Return the distinct schedule names. Raise `UsageError` if there are none."""
    names = tuple(dict.fromkeys(name for name in re.split(r"[,\s]+", " ".join(given)) if name))
    if not names:
        raise UsageError("--schedules is empty.", hint=f"Pass names such as {','.join(DEFAULT_SCHEDULES)}.")
    return names


# ---------------------------------------------------------------- text output


def print_bubbles(bubbles: BubbleEstimate) -> None:
    """Print a table of schedules, then a table of stages."""
    assumed = "" if bubbles.rate_given else " (assumed; set --copy-rate)"
    copying = f"{'device link' if bubbles.accelerator else 'copy rate'} {bubbles.rate / 1e9:.3g} GB/s{assumed}"
    if bubbles.schedules[0].name == NO_PIPELINE:
        _print_one_stage(bubbles, bubbles.schedules[0], copying)
        return
    forward, backward = _format_range(bubbles.forward), _format_range(bubbles.backward)
    print_line(
        f"bubbles: {format_count(bubbles.micro, 'micro-batch')}, forward {forward}, backward {backward} per rank; "
        f"{copying}, using {bubbles.usable_share:.0%} of each bubble"
    )
    _print_pacing(bubbles)
    rows = []
    for one in bubbles.schedules:
        name = f"{one.name}, {format_count(one.chunks, 'stage')} per rank" if one.name in LOOPED_SCHEDULES else one.name
        if one.problem:
            rows.append([name, "-", "-", "-", "-", "-", f"-  ({one.problem.rstrip('.')})"])
            continue
        idle = [stage.idle for stage in one.stages]
        steps = "every step" if one.interval == 1 else f"every {one.interval} steps"
        over = "" if one.within_budget else "  (over budget, see below)"
        cost = (
            [one.strategy, steps, f"{one.overhead:.2%}{over}"]
            if _takes_snapshots(bubbles, one)
            else ["-", "never", f"-{over}"]
        )
        rows.append([name, _format_seconds(one.step), _format_range(idle), f"{one.idle_fraction:.1%}", *cost])
    columns = ["schedule", "step", "bubble per rank", "of step", "strategy", "snapshot at best", "overhead"]
    print_table(columns, rows, right=["step", "bubble per rank", "of step"])
    print()
    shown = [one for one in bubbles.schedules if not one.problem]
    groups: dict[tuple[object, ...], list[tuple[StageBubbles, ...]]] = {}
    number = 0
    for row in zip(*(one.stages for one in shown), strict=True):
        key = (format_bytes(row[0].bytes), *((_format_seconds(one.idle), one.strategy) for one in row))
        number += key != (next(reversed(groups))[1:] if groups else None)
        groups.setdefault((number, *key), []).append(row)
    columns, rows = ["stages", "to copy"], []
    for one in shown:
        columns += [one.name, "fits", "strategy"]
    for group in groups.values():
        names = [_format_stages(row[0].stages) for row in group]
        cells = [names[0] if len(names) == 1 else f"{names[0]} to {names[-1]}", format_bytes(group[0][0].bytes)]
        for index, stage in enumerate(group[0]):  # merged ranks may differ in what fits; show the minimum
            cells += [
                _format_seconds(stage.idle),
                format_bytes(min(row[index].window_bytes for row in group)),
                stage.strategy,
            ]
        rows.append(cells)
    print_table(columns, rows, right=columns[1:])
    for one in shown:
        if not one.within_budget:
            _print_over_budget(bubbles, one)
        elif one.interval > 1 or one.strategy != "windows":
            slowest = one.stages[one.slowest]
            print_line(
                f"{one.name}: stage {_format_stages(slowest.stages)} is the bottleneck: its bubbles fit "
                f"{format_bytes(slowest.window_bytes)} of {format_bytes(slowest.bytes)}, "
                "and a snapshot is expected to add "
                f"{_format_seconds(slowest.cost)} to a step (budget {bubbles.budget:.2%})"
            )
    measured = "the link and the stall" if bubbles.accelerator else "the stall and the usable share of a bubble"
    print_line(
        f"assumed cost of one second of copying: {bubbles.inside_cost:.3g} s in "
        f"bubbles, {bubbles.outside_cost:.3g} s during "
        f"computation; the daemon measures {measured} at run time"
    )


def _takes_snapshots(bubbles: BubbleEstimate, one: ScheduleBubbles) -> bool:
    """Return True if snapshots are taken at all. With a fixed interval they are, whatever they cost."""
    return one.within_budget or bubbles.interval is not None


def _print_pacing(bubbles: BubbleEstimate) -> None:
    """Print the inputs that are configured or measured rather than assumed."""
    if bubbles.interval is not None:
        print_line(f"interval: {bubbles.interval}, fixed (use --interval auto for the shortest one within the budget)")
    if bubbles.stall_seconds:
        print_line(
            "stall: each snapshot also stalls training for "
            f"{_format_seconds(bubbles.stall_seconds)}, as measured in this job"
        )


def _print_over_budget(bubbles: BubbleEstimate, one: ScheduleBubbles) -> None:
    """Explain why a schedule's snapshots exceed the overhead budget."""
    slowest = one.stages[one.slowest]
    stage = "a rank" if one.name == NO_PIPELINE else f"stage {_format_stages(slowest.stages)}"
    cost = f"a snapshot of {stage} ({format_bytes(slowest.bytes)}) is expected to cost {_format_seconds(slowest.cost)}"
    times = f"once in {one.interval:,} steps" if one.interval > 1 else "at every step"
    share = f"the overhead is {one.overhead:.2%} (budget {bubbles.budget:.2%})"
    if bubbles.interval is None:
        print_line(f"{one.name}: no interval is long enough: {cost}; even {times} {share}")
    else:
        print_line(f"{one.name}: over budget at the fixed interval: {cost}; {times} {share}")


def _print_one_stage(bubbles: BubbleEstimate, one: ScheduleBubbles, copying: str) -> None:
    """Print the estimate for a job without a pipeline, whose step has no predictable bubbles."""
    (stage,) = one.stages
    print_line(f"bubbles: none, because there is only one stage; {copying}")
    _print_pacing(bubbles)
    often = "every step" if one.interval == 1 else f"every {one.interval:,} steps"
    cost = [often, f"{one.overhead:.2%}"] if _takes_snapshots(bubbles, one) else ["never", "-"]
    row = [_format_seconds(one.step), format_bytes(stage.bytes), stage.strategy, _format_seconds(stage.cost), *cost]
    columns = ["step", "to copy", "strategy", "snapshot cost", "snapshot at best", "overhead"]
    print_table(columns, [row], right=["step", "to copy", "snapshot cost"])
    print()
    if not one.within_budget:
        _print_over_budget(bubbles, one)
    waits = " and finds waits (for collectives or data) in which to copy part of the snapshot"
    print_line(
        f"assumed cost of one second of copying: {bubbles.outside_cost:.3g} s during computation; at run time, the "
        f"daemon measures the stall{'' if bubbles.accelerator else waits}"
    )


def _format_stages(stages: Sequence[int]) -> str:
    return "+".join(map(str, stages)) or "-"


def _format_seconds(seconds: float) -> str:
    return f"{seconds:.2f} s" if seconds >= 10 else f"{seconds * 1e3:.1f} ms" if seconds < 1 else f"{seconds:.3f} s"


def _format_range(values: Sequence[float]) -> str:
    least, most = _format_seconds(min(values)), _format_seconds(max(values))
    return least if least == most else f"{least} to {most}"


# ---------------------------------------------------------------- JSON output


def bubbles_document(bubbles: BubbleEstimate) -> dict[str, Any]:
    """Return the estimate as JSON values.

    Times are in seconds, sizes in bytes, rates in bytes/s, and fractions in [0, 1].
    """
    return {
        "micro": bubbles.micro,
        "forward_seconds": list(bubbles.forward),
        "backward_seconds": list(bubbles.backward),
        "copy_rate": bubbles.rate,
        "copy_rate_given": bubbles.rate_given,
        "accelerator": bubbles.accelerator,
        "spend": bubbles.usable_share,
        "overhead_budget": bubbles.budget,
        "costs": {"inside": bubbles.inside_cost, "outside": bubbles.outside_cost},
        "interval": None if bubbles.interval is None else _interval_document(bubbles.interval),
        "held_seconds": bubbles.stall_seconds,
        "schedules": [_schedule_document(one) for one in bubbles.schedules],
    }


def _interval_document(interval: Every) -> dict[str, Any]:
    return {"steps": interval.steps} if interval.steps else {"seconds": interval.seconds}


def _schedule_document(one: ScheduleBubbles) -> dict[str, Any]:
    if one.problem:
        return {"name": one.name, "chunks": one.chunks, "problem": one.problem}
    return {
        "name": one.name,
        "chunks": one.chunks,
        "step_seconds": one.step,
        "bubble_share": one.idle_fraction,
        "interval": one.interval,
        "rung": one.strategy,
        "overhead": one.overhead,
        "within_budget": one.within_budget,
        "slowest": list(one.stages[one.slowest].stages),
        "stages": [
            {
                "stages": list(stage.stages),
                "bytes": stage.bytes,
                "bubble_seconds": stage.idle,
                "kinds": stage.idle_by_kind,
                "fits": stage.window_bytes,
                "rung": stage.strategy,
                "cost_seconds": stage.cost,
            }
            for stage in one.stages
        ],
    }
