"""Test the statistics and report formats that the benchmarks share."""

from __future__ import annotations

import importlib.util
import json
import sys
from pathlib import Path
from types import ModuleType

import pytest

PATH = Path(__file__).resolve().parents[2] / "scripts" / "bench" / "_report.py"


@pytest.fixture(scope="module")
def bench() -> ModuleType:
    spec = importlib.util.spec_from_file_location("bench_report_under_test", PATH)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module  # dataclasses look their module up
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(str(PATH.parent))
        spec.loader.exec_module(module)
    return module


@pytest.mark.parametrize(
    ("value", "se", "goal", "better", "met"),
    [
        (0.95, 0.02, 0.9, "higher", True),
        (0.95, 0.03, 0.9, "higher", False),
        (1.0, 0.0, 1.0, "higher", True),
        (0.8, 0.05, 1.0, "lower", True),
        (0.95, 0.05, 1.0, "lower", False),
        (0.5, 0.0, None, "lower", None),
    ],
)
def test_a_goal_is_met_with_twice_the_error(
    bench: ModuleType, value: float, se: float, goal: float | None, better: str, met: bool | None
) -> None:
    report = bench.Report("t")
    assert report.add("f", (value, se), unit="", goal=goal, better=better, how="x").met is met


def test_ratio_and_its_error(bench: ModuleType) -> None:
    assert bench.ratio([2.0], [1.0]) == (2.0, 0.0)
    assert bench.ratio([2.0] * 9, [4.0] * 9) == (0.5, 0.0)
    value, se = bench.ratio([1.0, 1.1, 0.9, 1.05, 0.95] * 4, [1.0] * 20)
    assert value == 1.0
    assert 0.005 < se < 0.05
    assert bench.ratio([1.0, 1.1, 0.9, 1.05, 0.95] * 4, [1.0] * 20) == (value, se), "the same data, the same error"
    with pytest.raises(ValueError, match="equal length, got 1 and 0"):
        bench.ratio([1.0], [])


def test_noise_shows_in_the_error(bench: ModuleType) -> None:
    quiet, noisy = bench.median([10.0, 10.1, 9.9] * 5), bench.median([10.0, 15.0, 5.0] * 5)
    assert quiet[0] == noisy[0] == 10.0
    assert noisy[1] > 10 * quiet[1]


def test_contestants_take_turns(bench: ModuleType) -> None:
    order: list[str] = []

    def contestant(name: str) -> float:
        order.append(name)
        return float(len(order))

    series = bench.interleave({name: lambda name=name: contestant(name) for name in "abc"}, 5, warm_up=2)
    assert [len(series[name]) for name in "abc"] == [5, 5, 5]
    rounds = [order[i : i + 3] for i in range(0, 21, 3)]
    assert all(sorted(r) == ["a", "b", "c"] for r in rounds)
    assert len({tuple(r) for r in rounds}) > 1, "always in the same order"
    assert min(min(values) for values in series.values()) > 6, "the warm-up counts"


def test_json_and_table(bench: ModuleType, capsys: pytest.CaptureFixture[str]) -> None:
    report = bench.Report("t")
    report.add("speed", (1.0, 0.1), unit="GB/s", goal=0.5, better="higher", how="so")
    report.note("absent: nothing")
    report.print(as_json=True)
    printed = json.loads(capsys.readouterr().out)
    assert printed["figures"][0]["met"] is True
    assert printed["machine"]["cores"] >= 1
    report.print(as_json=False)
    text = capsys.readouterr().out
    assert "speed" in text
    assert "absent: nothing" in text


def test_a_noisy_baseline_is_reported_as_inconclusive(bench: ModuleType) -> None:
    report = bench.Report("t")
    report.warn_if_noisy("calm", [1.0, 1.01, 0.99, 1.02, 1.0])
    report.warn_if_noisy("few", [1.0, 9.0])
    assert not report.notes
    report.warn_if_noisy("wild", [1.0, 2.0, 0.5, 3.0, 1.0])
    assert report.notes
    assert report.notes[0].startswith("wild is inconclusive")


def test_table_fits_80_columns_and_drops_nothing(bench: ModuleType) -> None:
    report = bench.Report("t")
    name, how = "observer_interleaved1f1b_cold_percent_of_100ms", "throughput relative to a plain copy; " * 5 + "end"
    report.add(name, (-0.0001234, 0.000012), unit="ms/GB", goal=0.125, better="lower", how=how)
    report.add("speed", (1.0, 0.3), unit="GB/s", goal=0.5, better="higher", how="short")
    report.note("a long note " * 12 + "\nwith a second line")
    table = report.format_table()
    assert max(map(len, table.splitlines())) <= 80
    flat = " ".join(table.split())
    assert f"{name} -0.0001234 ± 1.2e-05 ms/GB ≤ 0.125 yes {how} speed 1 ± 0.3 GB/s ≥ 0.5 no short" in flat
    assert flat.endswith("a long note with a second line")
