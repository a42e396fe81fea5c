"""Plot a `baftd trace` file as an SVG: each rank's forward and backward passes, its bubbles and its snapshot copies.

To reproduce docs/images/bubbles.svg (timings vary between runs):

    BAFTD_INTERVAL="1 step" baftd start
    torchrun --nproc-per-node 2 scripts/examples/pipeline_gpt.py --job plot --width 512 --micro-batch-size 1 --steps 30
    baftd trace --job plot -o trace.json
    python scripts/examples/plot_trace.py trace.json -o docs/images/bubbles.svg

Uses only the standard library. For an interactive view of a whole trace, open it at https://ui.perfetto.dev.
"""

from __future__ import annotations

import argparse
import json
import math
import re
import sys
from collections import defaultdict
from html import escape
from pathlib import Path
from typing import Any, NamedTuple

WIDTH, LEFT, RIGHT, TOP = 880, 84, 24, 40
ROW_HEIGHT, ROW_GAP = 40, 10
MIN_COPY_WIDTH = 1.5
"""Shorter copies are drawn this wide, in pixels, so that they stay visible."""

COLORS = {
    "forward": "#9ecae9",
    "backward": "#3d6fa8",
    "gradient reduction": "#8c6bb1",
    "rest of the step": "#9ecae9",
    "bubble": "#e2e2e2",
    "snapshot copy in a bubble": "#f28e0c",
    "other snapshot copy": "#c9252d",
}
"""Fill colors by legend label."""


class Slice(NamedTuple):
    """A span of one rank's time, in milliseconds."""

    kind: str
    """A key of COLORS, or "step"."""
    begin: float
    end: float
    label: str
    args: dict[str, Any]


def classify(event: dict[str, Any]) -> tuple[str, str] | None:
    """Return the kind and label of a trace event, or None if it is not drawn."""
    category, name = event.get("cat"), event["name"]
    if category == "step":
        return "step", name.removeprefix("step ")
    if category == "copy":
        return "snapshot copy in a bubble" if name == "copy in window" else "other snapshot copy", ""
    if category == "operation":
        if name == "reduce":
            return "gradient reduction", ""
        return "forward" if name.startswith("F") else "backward", name.split()[0]
    if category == "wait":
        return "bubble", ""
    return None


def read_ranks(trace: dict[str, Any]) -> dict[int, list[Slice]]:
    """Return the slices of each rank, in rank order."""
    rank_of_track = {
        (event["pid"], event["tid"]): int(match[1])
        for event in trace["traceEvents"]
        if event["name"] == "thread_name" and (match := re.match(r"rank (\d+)", event["args"]["name"]))
    }
    ranks = defaultdict(list)
    for event in trace["traceEvents"]:
        rank = rank_of_track.get((event["pid"], event["tid"]))
        if event["ph"] == "X" and rank is not None and (style := classify(event)):
            begin, end = event["ts"] / 1e3, (event["ts"] + event["dur"]) / 1e3
            ranks[rank].append(Slice(style[0], begin, end, style[1], event["args"]))
    return dict(sorted(ranks.items()))


def copied_bytes(trace: dict[str, Any]) -> tuple[int, int]:
    """Return the bytes that were copied in bubbles, and all copied bytes.

    A copy counts in proportion to its overlap with its rank's waits, because it may outlast the window that started it.
    """
    inside, total = 0.0, 0
    for slices in read_ranks(trace).values():
        bubbles = [s for s in slices if s.kind == "bubble"]
        for copy in (s for s in slices if "copy" in s.kind):
            end = max(copy.end, copy.begin + 1e-6)
            overlap = sum(max(0, min(end, s.end) - max(copy.begin, s.begin)) for s in bubbles)
            inside += copy.args["bytes"] * min(1, overlap / (end - copy.begin))
            total += copy.args["bytes"]
    return round(inside), total


def select_steps(ranks: dict[int, list[Slice]], first: int | None, count: int) -> range:
    """Return `count` steps that all ranks recorded: those from `first`, or else the latest, preferably with copies."""
    steps = [{int(s.label): s.args["copied"] for s in slices if s.kind == "step"} for slices in ranks.values()]
    starts = sorted(steps[0]) if steps else []
    candidates = [range(start, start + count) for start in starts if first in (None, start)]
    candidates = [span for span in candidates if all(step in recorded for recorded in steps for step in span)]
    if not candidates:
        wanted = f"{count} consecutive steps" + ("" if first is None else f" from step {first}")
        found = f"steps {starts[0]} to {starts[-1]}" if starts else "no steps"
        raise ValueError(f"expected {wanted} on every rank, but the trace has {found}")
    return max(candidates, key=lambda span: (all(rank[step] for rank in steps for step in span), span.start))


def tick_interval(duration: float) -> float:
    """Return a round interval that divides `duration` into at most ten parts."""
    power = 10.0 ** math.floor(math.log10(duration / 10))
    return next(factor * power for factor in (1, 2, 5, 10, 20) if duration / (factor * power) <= 10)


def rect(x: float, y: float, width: float, height: float, fill: str) -> str:
    """Return an SVG rectangle."""
    return f'<rect x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{height:.1f}" fill="{fill}"/>'


def text(x: float, y: float, content: str, anchor: str = "middle", fill: str = "#222") -> str:
    """Return an SVG text element."""
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" fill="{fill}">{escape(content)}</text>'


def plot(trace: dict[str, Any], first: int | None = None, count: int = 2) -> str:
    """Return an SVG of `count` steps of a trace, starting at step `first` if given."""
    ranks = read_ranks(trace)
    steps = select_steps(ranks, first, count)
    periods = [s for slices in ranks.values() for s in slices if s.kind == "step" and int(s.label) in steps]
    origin = min(s.begin for s in periods)
    duration = max(max(s.end for s in periods) - origin, 1e-3)

    def x_of(time: float) -> float:
        return LEFT + (WIDTH - LEFT - RIGHT) * min(max((time - origin) / duration, 0), 1)

    shapes, drawn = [], set()
    for row, (rank, slices) in enumerate(ranks.items()):
        y = TOP + row * (ROW_HEIGHT + ROW_GAP)
        visible = [s for s in slices if s.kind != "step" and s.args["step"] in steps]
        stages = sorted({s.args["stage"] for s in visible if s.label and "stage" in s.args})
        shapes.append(text(LEFT - 8, y + 24, f"stage {stages[0]}" if len(stages) == 1 else f"rank {rank}", "end"))
        visible.sort(key=lambda s: (s.kind != "bubble", "copy" in s.kind))  # bubbles at the back, copies at the front
        if not any(s.label for s in visible):  # a compiled graph reports its waits, but not its passes
            visible[:0] = [s._replace(kind="rest of the step", label="") for s in slices if s in periods]
        for s in visible:
            x, width = x_of(s.begin), x_of(s.end) - x_of(s.begin)
            if "copy" in s.kind:
                shapes.append(rect(x, y + 6, max(width, MIN_COPY_WIDTH), ROW_HEIGHT - 12, COLORS[s.kind]))
            elif width >= 0.5:
                shapes.append(rect(x, y, max(width - 0.5, 0.5), ROW_HEIGHT, COLORS[s.kind]))
            else:
                continue
            drawn.add(s.kind)
            if s.label and width > 8 * len(s.label):
                shapes.append(text(x + width / 2, y + 24, s.label, fill="#fff" if s.kind == "backward" else "#222"))

    axis = TOP + len(ranks) * (ROW_HEIGHT + ROW_GAP)
    shapes.append(rect(LEFT, axis, WIDTH - LEFT - RIGHT, 1, "#222"))
    interval = tick_interval(duration)
    for tick in range(int(duration / interval) + 1):
        x = x_of(origin + tick * interval)
        shapes += [rect(x - 0.5, axis, 1, 5, "#222"), text(x, axis + 18, f"{tick * interval:g}")]
    shapes.append(text(LEFT - 16, axis + 18, "time (ms)", "end"))

    x = float(LEFT)
    for kind in (kind for kind in COLORS if kind in drawn):
        shapes += [rect(x, axis + 34, 14, 14, COLORS[kind]), text(x + 19, axis + 45, kind, "start")]
        x += 40 + 6.2 * len(kind)

    if "rest of the step" not in drawn:
        shapes.append(text(WIDTH - RIGHT, 24, "unshaded: optimizer step and other host work", "end", "#666"))
    shown = f"step {steps[0]}" if count == 1 else f"steps {steps[0]} to {steps[-1]}"
    return document(f"Job {trace['otherData']['job']}, {shown}", shapes, axis + 62)


def document(title: str, shapes: list[str], height: int) -> str:
    """Return an SVG document with a title and a white background."""
    header = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" '
        'font-family="sans-serif" font-size="12">'
    )
    background = rect(0, 0, WIDTH, height, "#fff")
    heading = [f"<title>{escape(title)}</title>", background, text(LEFT, 24, title, "start")]
    return "\n".join([header, *heading, *shapes, "</svg>\n"])


def main() -> None:
    """Read a trace and write its plot."""
    parser = argparse.ArgumentParser(description="Plot the pipeline bubbles and snapshot copies of a baftd trace.")
    parser.add_argument("trace", type=Path, help="file written by `baftd trace`")
    parser.add_argument("-o", "--output", type=Path, required=True, help="SVG file to write")
    parser.add_argument("--first", type=int, help="first step to plot (default: the latest steps with snapshots)")
    parser.add_argument("--count", type=int, choices=(1, 2), default=2, help="number of steps (default: 2)")
    args = parser.parse_args()
    try:
        svg = plot(json.loads(args.trace.read_bytes()), args.first, args.count)
        args.output.write_text(svg, encoding="utf-8")
    except OSError as error:
        sys.exit(f"error: {error.filename}: {error.strerror}.")
    except (json.JSONDecodeError, UnicodeDecodeError, KeyError, TypeError):
        sys.exit(f"error: {args.trace} is not a trace. Create one with `baftd trace -o FILE`.")
    except ValueError as error:
        sys.exit(f"error: {args.trace}: {error}.")


if __name__ == "__main__":
    main()
