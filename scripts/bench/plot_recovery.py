"""Plot the recovery time of each method in recovery.py's reports as an SVG.

To reproduce docs/images/recovery.svg:

    python scripts/bench/recovery.py --json > recovery.json
    python scripts/bench/plot_recovery.py recovery.json -o docs/images/recovery.svg

The reports of several runs with --only can be given together.
"""

from __future__ import annotations

from _bar_plot import METHODS, Bar, Figures, main, stacked_bars

LAUNCHES = {
    "python: the process is killed": "",
    "torchrun: one of two ranks is killed": "torchrun_",
    "Two nodes on one machine: one is lost silently and replaced": "nodes_",
}
ARMS = {
    arm: label
    for name, method in METHODS.items()
    for arm, label in ((name, method), (f"{name}_warm", f"{method}, warm restart"))
}
PARTS = {
    "notice and exit": (("exit",), "#c9252d"),
    "launch and imports": (("launch", "imports"), "#bdbdbd"),
    "model": (("build",), "#8c6bb1"),
    "loading": (("attach", "load"), "#9ecae9"),
    "redone steps": (("redo",), "#f28e0c"),
    "interrupted step": (("step",), "#3d6fa8"),
}


def plot(figures: Figures) -> str:
    """Return one stacked bar per launch command and method. Raise ValueError if the reports have no recovery."""

    def bar(label: str, name: str) -> Bar:
        total = figures[f"{name}_recovery_s"]
        parts = [sum(figures[f"{name}_{phase}_s"]["value"] for phase in phases) for phases, _ in PARTS.values()]
        return Bar(label, parts, f"{total['value']:.1f} ± {total['se']:.1f} s")

    groups = {
        launch: [bar(label, prefix + arm) for arm, label in ARMS.items() if f"{prefix}{arm}_recovery_s" in figures]
        for launch, prefix in LAUNCHES.items()
    }
    if not any(groups.values()):
        raise ValueError("the report has no recovery; expected the output of recovery.py --json")
    title = "Time from a failure until distilgpt2 has finished the interrupted step (lower is better)"
    return stacked_bars(title, groups, {label: color for label, (_, color) in PARTS.items()})


if __name__ == "__main__":
    main(__doc__, plot)
