"""How long a pipeline's bubbles are, what fits into them, and what snapshots will cost: `baftd plan` before training.

Schedules are simulated from the times of one micro-batch on each rank (`baftd.pipeline`). What is made of the bubbles
is what the daemon makes of them before it has measured anything: the same ladder, part of a window, and guesses of what
copying costs.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from baftd.capacity.bubbles import (
    DEFAULT_SCHEDULES,
    LOOPED_SCHEDULES,
    NO_PIPELINE,
    Bubbles,
    ScheduleBubbles,
    StageBubbles,
    estimate_bubbles,
    format_count,
    pipeline_rank_loads,
)
from baftd.capacity.sources import JobPacing
from baftd.cli.common.render import print_table, say
from baftd.cli.plan.sources import count
from baftd.display import format_bytes
from baftd.errors import UsageError

if TYPE_CHECKING:
    from baftd.checkpoint.planning.assignment import Assignment
    from baftd.checkpoint.sharding.layout import Layout
    from baftd.settings import Every

__all__ = ["add_bubble_arguments", "bubbles_document", "print_bubbles", "read_bubbles"]

_FLAGS = ("micro", "forward_ms", "backward_ms", "step_ms", "chunks", "schedules", "copy_rate")


def add_bubble_arguments(parser: argparse.ArgumentParser) -> None:
    """The flags that say how long operations take."""
    from baftd.settings import parse_rate

    def rate(text: str) -> int:
        try:
            return parse_rate(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    group = parser.add_argument_group(
        "bubbles of the pipeline, and how often there is a snapshot (with --forward-ms or --step-ms, and --micro where "
        "there is a pipeline)"
    )
    group.add_argument("--micro", type=count, metavar="M", help="micro-batches of a step")
    group.add_argument(
        "--forward-ms", type=_milliseconds, metavar="MS",
        help="a rank's forward of one micro-batch; or of each rank of the pipeline, such as 30,28x14,35",
    )  # fmt: skip
    group.add_argument("--backward-ms", type=_milliseconds, metavar="MS", help="the same backward [2 x forward]")
    group.add_argument(
        "--step-ms", type=_milliseconds, metavar="MS", help="instead: a step under the first schedule; all ranks alike"
    )
    group.add_argument("--chunks", type=count, metavar="V", help="stages of a rank, interleaved [of the layout, or 2]")
    group.add_argument(
        "--schedules", nargs="+", metavar="NAME",
        help=f"side by side, with commas or spaces between: [{','.join(DEFAULT_SCHEDULES)}], or torch's names of classes",
    )  # fmt: skip
    group.add_argument(
        "--copy-rate", type=rate, metavar="RATE",
        help="a rank copies in a second [4 GB: a third of what one core was measured to copy alone]",
    )  # fmt: skip


_NUMBER = re.compile(r"\s*([+-]?[0-9]+(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?)(?:\s*ms)?(?:x([0-9]{1,9}))?\s*")
_LEAST_MS, _MOST_MS = 1e-6, 1e9
_MOST_TIMES = 9999


def _milliseconds(text: str) -> tuple[float, ...]:
    """Argument type: positive numbers, each of them once or "x" so many times."""
    found: list[float] = []
    for part in text.split(","):
        match = _NUMBER.fullmatch(part)
        if match is None:
            raise argparse.ArgumentTypeError(f"{part!r} is not a number of milliseconds, such as 30, and no 30x4")
        if not _LEAST_MS <= float(match[1]) <= _MOST_MS:
            raise argparse.ArgumentTypeError(f"{part!r} is not from {_LEAST_MS:.6f} to {_MOST_MS:,.0f} milliseconds")
        if not 1 <= int(match[2] or 1) <= _MOST_TIMES:
            raise argparse.ArgumentTypeError(f"{part!r}: a number stands for 1 to {_MOST_TIMES} ranks")
        found += [float(match[1])] * int(match[2] or 1)
    return tuple(found)


def read_bubbles(arguments: argparse.Namespace, layout: Layout, saved: Assignment, pacing: JobPacing) -> Bubbles | None:
    """What the flags ask for; None where they ask for nothing. pacing: how often there are to be snapshots. Raises
    UsageError for flags that miss or contradict each other."""
    given = [f"--{name.replace('_', '-')}" for name in _FLAGS if getattr(arguments, name) is not None]
    if not given:
        return None
    for name in ("micro", "chunks", "copy_rate"):
        if getattr(arguments, name) == 0:
            raise UsageError(f"--{name.replace('_', '-')} is 0: it must be more than 0.")
    loads = pipeline_rank_loads(layout, saved, pacing.held)
    missing = [] if arguments.micro is not None or len(loads) == 1 else ["--micro"]
    if arguments.forward_ms is None and arguments.step_ms is None:
        missing.append("--forward-ms or --step-ms")
    if missing:
        raise UsageError(f"{given[0]} is about bubbles: these need {', and '.join(missing)} too.")
    if len(loads) == 1 and (wrong := [name for name in ("schedules", "chunks") if getattr(arguments, name)]):
        raise UsageError(f"--{wrong[0]} is about a pipeline, but all ranks of this layout are of one stage.")
    if arguments.step_ms is not None and (arguments.forward_ms is not None or arguments.backward_ms is not None):
        raise UsageError("--step-ms gives the times of operations; so do --forward-ms and --backward-ms.")
    if arguments.step_ms is not None and len(arguments.step_ms) != 1:
        raise UsageError("--step-ms is one number: the ranks of a pipeline share the step.")
    return estimate_bubbles(
        loads,
        pacing,
        micro=arguments.micro or 1,
        forward_ms=arguments.forward_ms,
        backward_ms=arguments.backward_ms,
        step_ms=None if arguments.step_ms is None else arguments.step_ms[0],
        chunks=arguments.chunks,
        schedules=DEFAULT_SCHEDULES if arguments.schedules is None else _names(arguments.schedules),
        copy_rate=arguments.copy_rate,
    )


def _names(given: Sequence[str]) -> tuple[str, ...]:
    """Of schedules, each once. Raises UsageError where there is none."""
    names = tuple(dict.fromkeys(name for name in re.split(r"[,\s]+", " ".join(given)) if name))
    if not names:
        raise UsageError("--schedules names none.", hint=f"Such as {','.join(DEFAULT_SCHEDULES)}.")
    return names


# ---------------------------------------------------------------- for people


def print_bubbles(bubbles: Bubbles) -> None:
    """A line for each schedule, then what each stage has."""
    assumed = "" if bubbles.rate_given else " (supposed: --copy-rate)"
    copying = f"copying {bubbles.rate / 1e9:.3g} GB/s{assumed}"
    if bubbles.schedules[0].name == NO_PIPELINE:
        _print_one_stage(bubbles, bubbles.schedules[0], copying)
        return
    forward, backward = _span(bubbles.forward), _span(bubbles.backward)
    say(
        f"bubbles: {format_count(bubbles.micro, 'micro-batch')}, forward {forward}, backward {backward} a rank; {copying} in "
        f"{bubbles.spend:.0%} of each"
    )
    _say_pacing(bubbles)
    rows = []
    for one in bubbles.schedules:
        name = f"{one.name}, {format_count(one.chunks, 'stage')} a rank" if one.name in LOOPED_SCHEDULES else one.name
        if one.problem:
            rows.append([name, "-", "-", "-", "-", "-", f"-  ({one.problem.rstrip('.')})"])
            continue
        idle = [stage.idle for stage in one.stages]
        steps = "every step" if one.interval == 1 else f"every {one.interval} steps"
        over = "" if one.fits else "  (over budget, see below)"
        cost = [one.rung, steps, f"{one.overhead:.2%}{over}"] if _ever(bubbles, one) else ["-", "never", f"-{over}"]
        rows.append([name, _seconds(one.step), _span(idle), f"{one.share:.1%}", *cost])
    columns = ["schedule", "step", "bubble of a rank", "of the step", "rung", "snapshot", "overhead"]
    print_table(columns, rows, right=["step", "bubble of a rank", "of the step"])
    print()
    shown = [one for one in bubbles.schedules if not one.problem]
    alike: dict[tuple[object, ...], list[tuple[StageBubbles, ...]]] = {}
    number = 0
    for row in zip(*(one.stages for one in shown), strict=True):
        key = (format_bytes(row[0].bytes), *((_seconds(one.idle), one.rung) for one in row))
        number += key != (next(reversed(alike))[1:] if alike else None)
        alike.setdefault((number, *key), []).append(row)
    columns, rows = ["stages", "must copy"], []
    for one in shown:
        columns += [one.name, "holds", "rung"]
    for same in alike.values():
        names = [_stages(row[0].stages) for row in same]
        cells = [names[0] if len(names) == 1 else f"{names[0]} to {names[-1]}", format_bytes(same[0][0].bytes)]
        for which, stage in enumerate(same[0]):  # holds: the least, where their gaps are cut into other pieces
            cells += [_seconds(stage.idle), format_bytes(min(row[which].fits for row in same)), stage.rung]
        rows.append(cells)
    print_table(columns, rows, right=columns[1:])
    for one in shown:
        if not one.fits:
            _say_over(bubbles, one)
        elif one.interval > 1 or one.rung != "windows":
            slowest = one.stages[one.slowest]
            say(
                f"{one.name}: stage {_stages(slowest.stages)} decides: bubbles hold {format_bytes(slowest.fits)} of "
                f"{format_bytes(slowest.bytes)}, a snapshot is expected to cost {_seconds(slowest.cost)} of a step "
                f"(budget {bubbles.budget:.2%})"
            )
    say(
        f"until the daemon has measured it, a second of copying is taken to cost {bubbles.inside:.3g} s in bubbles and "
        f"{bubbles.outside:.3g} s beside computation; it learns both, and how much of a bubble it may spend"
    )


def _ever(bubbles: Bubbles, one: ScheduleBubbles) -> bool:
    """Whether there are snapshots at all: at an interval that is set there are, whatever they cost."""
    return one.fits or bubbles.interval is not None


def _say_pacing(bubbles: Bubbles) -> None:
    """What is set or measured, and not supposed."""
    if bubbles.interval is not None:
        say(f"interval: {bubbles.interval}, as it is set (--interval auto: as often as the budget allows)")
    if bubbles.held:
        say(f"held: a snapshot holds training for {_seconds(bubbles.held)} besides, as measured in this job")


def _say_over(bubbles: Bubbles, one: ScheduleBubbles) -> None:
    """Why a schedule's snapshots cost more than they may."""
    slowest = one.stages[one.slowest]
    stage = "a rank" if one.name == NO_PIPELINE else f"stage {_stages(slowest.stages)}"
    cost = f"a snapshot of {stage} ({format_bytes(slowest.bytes)}) is expected to cost {_seconds(slowest.cost)}"
    times = f"once in {one.interval:,} steps" if one.interval > 1 else "at every step"
    share = f"that is {one.overhead:.2%} of the time (budget {bubbles.budget:.2%})"
    if bubbles.interval is None:
        say(f"{one.name}: no interval is long enough: {cost}; even {times} {share}")
    else:
        say(f"{one.name}: over the budget at the interval that is set: {cost}; {times} {share}")


def _print_one_stage(bubbles: Bubbles, one: ScheduleBubbles, copying: str) -> None:
    """Without a pipeline: the step has no gaps that could be foretold, and the rung says what is done instead."""
    (stage,) = one.stages
    say(f"bubbles: none, as all ranks are of one stage; {copying}")
    _say_pacing(bubbles)
    often = "every step" if one.interval == 1 else f"every {one.interval:,} steps"
    cost = [often, f"{one.overhead:.2%}"] if _ever(bubbles, one) else ["never", "-"]
    row = [_seconds(one.step), format_bytes(stage.bytes), stage.rung, _seconds(stage.cost), *cost]
    columns = ["step", "must copy", "rung", "a snapshot costs", "snapshot", "overhead"]
    print_table(columns, [row], right=["step", "must copy", "a snapshot costs"])
    print()
    if not one.fits:
        _say_over(bubbles, one)
    say(
        f"until the daemon has measured it, a second of copying is taken to cost {bubbles.outside:.3g} s beside "
        "computation; it learns that, and which waits (for collectives, for data) hold a part of the snapshot"
    )


def _stages(stages: Sequence[int]) -> str:
    return "+".join(map(str, stages)) or "-"


def _seconds(seconds: float) -> str:
    return f"{seconds:.2f} s" if seconds >= 10 else f"{seconds * 1e3:.1f} ms" if seconds < 1 else f"{seconds:.3f} s"


def _span(values: Sequence[float]) -> str:
    least, most = _seconds(min(values)), _seconds(max(values))
    return least if least == most else f"{least} to {most}"


# ---------------------------------------------------------------- for programs


def bubbles_document(bubbles: Bubbles) -> dict[str, Any]:
    """The same for programs. Times are seconds, sizes bytes, rates bytes a second, parts numbers from 0 to 1."""
    return {
        "micro": bubbles.micro,
        "forward_seconds": list(bubbles.forward),
        "backward_seconds": list(bubbles.backward),
        "copy_rate": bubbles.rate,
        "copy_rate_given": bubbles.rate_given,
        "spend": bubbles.spend,
        "overhead_budget": bubbles.budget,
        "costs": {"inside": bubbles.inside, "outside": bubbles.outside},
        "interval": None if bubbles.interval is None else _interval_document(bubbles.interval),
        "held_seconds": bubbles.held,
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
        "bubble_share": one.share,
        "interval": one.interval,
        "rung": one.rung,
        "overhead": one.overhead,
        "within_budget": one.fits,
        "slowest": list(one.stages[one.slowest].stages),
        "stages": [
            {
                "stages": list(stage.stages),
                "bytes": stage.bytes,
                "bubble_seconds": stage.idle,
                "kinds": stage.kinds,
                "fits": stage.fits,
                "rung": stage.rung,
                "cost_seconds": stage.cost,
            }
            for stage in one.stages
        ],
    }
