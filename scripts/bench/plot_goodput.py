"""Plot the wasted time of each method in a goodput.py report as an SVG.

To reproduce docs/images/goodput.svg:

    python scripts/bench/goodput.py --json > goodput.json
    python scripts/bench/plot_goodput.py goodput.json -o docs/images/goodput.svg
"""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[2]))

from scripts.examples.plot_trace import WIDTH, document, rect, text

LEFT, RIGHT, ROW_HEIGHT, BAR_HEIGHT = 150, 110, 24, 17
JOBS = {"": "One process", "pipeline_": "Two-stage pipeline"}
METHODS = {"baftd": "baftd", "dlrover": "DLRover", "dcp": "DCP async_save", "torch_save": "torch.save"}
PARTS = {
    "overhead": ("checkpoint overhead", "#3d6fa8"),
    "redone": ("redone steps", "#f28e0c"),
    "load": ("loading", "#9ecae9"),
}


def plot(report: dict[str, Any]) -> str:
    """Return one stacked bar per job and method. Raise ValueError if the report has no run with failures."""
    figures = {figure["name"]: figure for figure in report["figures"]}
    totals = [figure["value"] for name, figure in figures.items() if name.endswith("_waste_share")]
    if not totals:
        raise ValueError("the report has no run with failures; run goodput.py without --steady")
    scale = (WIDTH - LEFT - RIGHT) / max(totals)
    shapes, y = [], 40
    for prefix, job in JOBS.items():
        methods = [method for method in METHODS if f"{prefix}{method}_waste_share" in figures]
        if methods:
            shapes.append(text(16, y + 14, job, "start", "#666"))
            y += ROW_HEIGHT
        for method in methods:
            x, total = float(LEFT), figures[f"{prefix}{method}_waste_share"]
            shapes.append(text(LEFT - 10, y + 13, METHODS[method], "end"))
            for part, (_, color) in PARTS.items():
                width = scale * figures[f"{prefix}{method}_{part}_share"]["value"]
                shapes.append(rect(x, y, width, BAR_HEIGHT, color))
                x += width
            shapes.append(text(x + 8, y + 13, f"{total['value']:.1f} ± {total['se']:.1f}%", "start"))
            y += ROW_HEIGHT
    for index, (label, color) in enumerate(PARTS.values()):
        shapes += [
            rect(LEFT + 180 * index, y + 10, 12, 12, color),
            text(LEFT + 180 * index + 18, y + 20, label, "start"),
        ]
    return document("Time wasted while training distilgpt2 through frequent failures (lower is better)", shapes, y + 36)


def main() -> None:
    """Write the plot."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("report", type=Path, help="output of goodput.py --json")
    parser.add_argument("-o", "--output", type=Path, required=True, help="SVG file to write")
    args = parser.parse_args()
    try:
        args.output.write_text(plot(json.loads(args.report.read_bytes())), encoding="utf-8")
    except (OSError, ValueError, KeyError, TypeError) as error:
        parser.exit(1, f"cannot plot {args.report}: {error}\n")


if __name__ == "__main__":
    main()
