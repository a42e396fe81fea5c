"""Plot the wasted time of each method in a goodput.py report as an SVG.

Example:

    python scripts/bench/goodput.py --json > goodput.json
    python scripts/bench/plot_goodput.py goodput.json -o goodput.svg
"""

from __future__ import annotations

from _bar_plot import METHODS, Bar, Figures, main, stacked_bars

JOBS = {"One process": "", "Two-stage pipeline": "pipeline_"}
PARTS = {
    "overhead": ("checkpoint overhead", "#3d6fa8"),
    "startup": ("exit and start-up", "#bdbdbd"),
    "load": ("loading", "#9ecae9"),
    "redone": ("redone steps", "#f28e0c"),
}


def plot(figures: Figures) -> str:
    """Return one stacked bar per job and method. Raise ValueError if the report has no run with failures."""

    def bar(label: str, name: str) -> Bar:
        total, parts = figures[f"{name}_waste_share"], [figures[f"{name}_{part}_share"]["value"] for part in PARTS]
        return Bar(label, parts, f"{total['value']:.1f} ± {total['se']:.1f}%")

    groups = {
        job: [bar(label, prefix + name) for name, label in METHODS.items() if f"{prefix}{name}_waste_share" in figures]
        for job, prefix in JOBS.items()
    }
    if not any(groups.values()):
        raise ValueError("the report has no run with failures; run goodput.py without --steady")
    title = "Time wasted while training distilgpt2 through frequent failures (lower is better)"
    return stacked_bars(title, groups, dict(PARTS.values()))


if __name__ == "__main__":
    main(__doc__, plot)
