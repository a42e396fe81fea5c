"""scripts/bench/snapshot.py --quick runs against real processes and prints a valid report."""

from __future__ import annotations

from pathlib import Path

import pytest

from scripts.harness.daemon import ROOT
from tests.support.bench import quick

pytestmark = pytest.mark.full

FIGURES = {
    "copy_ratio", "digest_gbps", "held_ms_per_gb", "durable_ratio", "restore_ratio", "daemon_rss_mb",
    "daemon_idle_cpu_percent", "state_dict_ratio", "standby_state_dict_ratio", "standby_ms",
}  # fmt: skip


@pytest.mark.timeout(180)
@pytest.mark.parametrize("part", [(), ("--only", "host")], ids=["snapshot", "no snapshot"])
def test_stall_is_compared_with_a_baseline(tmp_path, part):
    report = quick("snapshot", "--disk", str(tmp_path), "--baseline", str(ROOT), *part, timeout=170)
    values = {figure["name"]: figure["value"] for figure in report["figures"]}
    assert values["stall_ratio"] == pytest.approx(values["current_median"] / values["baseline_median"])


@pytest.mark.timeout(180)
def test_quick_measures_everything(tmp_path: Path) -> None:
    results = quick("snapshot", "--disk", str(tmp_path), timeout=170)
    assert results["machine"]["cores"] >= 1
    by_name = {figure["name"]: figure for figure in results["figures"]}
    assert set(by_name) >= FIGURES
    for figure in results["figures"]:
        assert set(figure) == {"name", "value", "se", "unit", "goal", "better", "met", "how"}
        assert figure["value"] >= 0
        assert figure["se"] >= 0
        assert figure["better"] in ("higher", "lower")
        assert (figure["goal"] is None) == (figure["met"] is None)
        if figure["goal"] is not None:
            low, high = figure["value"] - 2 * figure["se"], figure["value"] + 2 * figure["se"]
            assert figure["met"] == (low >= figure["goal"] if figure["better"] == "higher" else high <= figure["goal"])
    assert not list(tmp_path.iterdir()), "left on the disk"
