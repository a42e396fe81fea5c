"""Run scripts/bench/overhead.py --quick, and test its analysis on series with a known overhead."""

from __future__ import annotations

import random
import runpy
import sys
from pathlib import Path
from typing import Any

import pytest

from baftd.scheduling.events import Event, EventKind
from scripts.harness.zygote import Zygote, as_subprocess
from tests.support.bench import checked, quick

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "scripts/bench"))

import _overhead_analysis as analysis  # noqa: E402
import _overhead_run  # noqa: E402

pytestmark = pytest.mark.slow


def series(costs: dict[str, float], after: float, *, steps: int = 4000, seed: int = 3) -> Any:
    """Two ranks' records: steps of some 100 ms that drift and scatter, with what each contestant adds, and what baftd
    adds to the step after its own. Every seventh step is disturbed by another process."""
    dice = random.Random(seed)
    ranks: list[dict[str, Any]] = [{"rank": rank, "steps": [], "operations": []} for rank in range(2)]
    before, at = "none", 0.0
    for number in range(steps):
        mode = dice.choice(sorted(costs))
        disturbed = number % 7 == 0
        seconds = (0.1 + 0.01 * number / steps) * (1 + dice.gauss(0, 0.02) + costs[mode])
        seconds += after * 0.1 * (before == "ours") + 0.05 * disturbed
        for rank in ranks:
            rank["steps"].append(
                {"number": number, "mode": mode, "begin": at, "fence": at + seconds, "end": at + seconds,
                 "cpu": seconds / 2, "busy": seconds + (0.5 * seconds if disturbed else 0.0), "boundary": number}
            )  # fmt: skip
        before, at = mode, at + seconds
    return analysis.Series.from_ranks(ranks, 10)


def test_the_overhead_of_a_known_series_is_found() -> None:
    """Drift, scatter and disturbed steps do not move it."""
    found = series({"none": 0.0, "ours": 0.03, "copy": 0.2}, after=0.01)
    copy = found.method_overhead("copy")
    assert copy is not None
    assert abs(copy.value - 20.0) < 3 * copy.error < 1.0
    assert found.dropped >= 4000 // 7 - 10


def test_total_overhead_includes_what_every_step_costs():
    attached = series({"none": 0.01, "ours": 0.03}, after=0.0, seed=4)
    unattached = series({"none": 0.0}, after=0.0)
    found = analysis.total_overhead(attached, unattached, 0)
    assert abs(found.value - 2.0) < 3 * found.error < 0.3


def test_too_few_steps_give_no_overhead() -> None:
    assert series({"none": 0.0, "copy": 0.03}, after=0.0, steps=14).method_overhead("copy") is None


def test_bytes_are_inside_only_while_nothing_is_computed_before_the_fence() -> None:
    rank = {"rank": 0, "operations": [("F", 0, 0, 1.0, 2.0), ("F", 0, 1, 3.0, 4.0)],
            "steps": [{"mode": "ours", "boundary": 7, "begin": 0.0, "fence": 5.0}]}  # fmt: skip
    spans = [(0.0, 1.0, 100), (1.5, 2.5, 100), (2.0, 3.0, 100), (4.5, 6.0, 100)]
    events = [Event(EventKind.COPY_INSIDE, -1, 0, int(b * 1e9), int(e * 1e9), n) for b, e, n in spans]
    assert analysis.inside_share([rank], {(0, 7): events}, 0) == [pytest.approx(2.5 / 4)]


def test_gaps_are_compared_where_one_of_both_is_long_enough() -> None:
    assert analysis.gap_errors([[1.0, 0.0, 0.5]], [[0.8, 0.01, 0.5]], least=0.1) == [pytest.approx(25.0), 0.0]


@pytest.mark.full
@pytest.mark.timeout(240)
def test_quick_measures_everything(
    tmp_path: Path, zygote: Zygote, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The script itself runs in this process, so that its ranks can be forked: ten of them would import torch."""
    command = ["overhead.py", "--quick", "--json", "--disk", str(tmp_path), "--only", "sleep_200,gap_error_sleep"]
    monkeypatch.setattr(_overhead_run, "subprocess", as_subprocess(zygote))
    monkeypatch.setattr(sys, "argv", command)
    runpy.run_path(str(ROOT / "scripts/bench/overhead.py"), run_name="__main__")
    results = checked("overhead", capsys.readouterr().out)
    by_name = {figure["name"]: figure for figure in results["figures"]}
    assert set(by_name) >= {
        "held_ms",
        "interval_sleep_200mb_steps",
        "inside_window_percent",
        "gap_error_sleep_percent",
    }, results["notes"]
    notes = "\n".join(results["notes"])
    assert "overhead_sleep_200mb_percent: step " in notes
    assert "strategy" in notes
    assert by_name["inside_window_percent"]["value"] > 50
    assert not list(tmp_path.iterdir()), "left on the disk"


@pytest.mark.full
@pytest.mark.timeout(300)
def test_two_checkouts_are_compared_in_one_run(tmp_path: Path) -> None:
    report = quick("overhead", "--disk", str(tmp_path), "--baseline", str(ROOT), "--only", "gil", timeout=280)
    values = {figure["name"]: figure["value"] for figure in report["figures"]}
    assert values["current_held_gil_ms"] > 0
    assert values["baseline_held_gil_ms"] > 0
    assert "daemon_cpu_ratio_gil" in values or any("daemon_cpu_ratio_gil: too few" in note for note in report["notes"])


def test_the_daemons_cpu_time_is_averaged_over_complete_blocks_without_an_allocation() -> None:
    half = analysis.BLOCK // 2
    seconds = [0.001, 0.003] * half + [0.002, 0.2] * half + [0.003] * (analysis.BLOCK + 1)
    assert analysis.daemon_cpu_ms([{"daemon": each} for each in seconds]) == pytest.approx([2.0, 3.0])


def test_the_interval_is_that_of_the_timed_steps() -> None:
    modes = ["ours"] * 12 + ["ours", "none", "none"] * 4
    found = analysis.Series([], modes, [], [], 0)
    assert (found.interval(0), found.interval(12), found.interval(20)) == (1, 3, None)
