"""scripts/bench/cluster.py --quick transfers a shard, restores jobs on a cluster and prints a valid report."""

from __future__ import annotations

import runpy
import sys
from contextlib import nullcontext

import pytest

from scripts.harness.daemon import ROOT
from scripts.harness.zygote import Zygote, as_subprocess
from tests.support.bench import checked, quick

BENCH = ROOT / "scripts" / "bench"
sys.path.append(str(BENCH))

import _restores  # noqa: E402

pytestmark = pytest.mark.full


def test_quick_moves_a_shard_between_processes() -> None:
    results = quick("cluster", "--only", "bulk", timeout=60)
    by_name = {figure["name"]: figure for figure in results["figures"]}
    assert by_name["bulk_ratio"]["goal"] == 0.8
    assert by_name["tls_cpu_ratio"]["goal"] == 1.8
    assert all(figure["value"] > 0 for figure in results["figures"])
    assert all(figure["better"] == ("lower" if "cpu" in name else "higher") for name, figure in by_name.items())
    assert any("--quick" in note for note in results["notes"])


def test_quick_restores_from_each_tier(
    zygote: Zygote, node_zygote: Zygote, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The ranks compare all that they resume with what they had."""
    monkeypatch.setattr(_restores, "Zygote", lambda: nullcontext(node_zygote))
    monkeypatch.setattr(_restores, "subprocess", as_subprocess(zygote))
    monkeypatch.setattr(sys, "argv", ["cluster.py", "--quick", "--json", "--only", "restores"])
    runpy.run_path(str(BENCH / "cluster.py"), run_name="__main__")
    by_name = {figure["name"]: figure for figure in checked("cluster", capsys.readouterr().out)["figures"]}
    cases = {name.removeprefix("restore_s_") for name in by_name if name.startswith("restore_s_")}
    assert cases == {"memory_same", "memory_permuted", "durable_same", "durable_permuted", "replaced"}
    assert all(figure["value"] > 0 for figure in by_name.values())
    assert by_name["again_s_large"]["value"] > by_name["again_baftd_ms_large"]["value"] / 1e3


def test_quick_reports_the_restore_goals() -> None:
    figures = quick("cluster", "--only", "goals", timeout=200)["figures"]
    goals = {"restore_ratio_memory_permuted", "reshard_traffic_ratio", "reshard_memory_ratio", "replaced_wait_s"}
    assert {figure["name"] for figure in figures if figure["goal"] is not None} == goals
