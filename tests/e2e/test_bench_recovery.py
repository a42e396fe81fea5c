"""scripts/bench/recovery.py --quick recovers exactly under real launch commands, and its phases add up."""

import pytest

from scripts.harness.daemon import ROOT
from tests.support.bench import plot_labels, quick

pytestmark = pytest.mark.full

PHASES = ("exit", "launch", "imports", "build", "attach", "load", "redo", "step")


def run(tmp_path, *flags, timeout):
    report = quick("recovery", "--disk", str(tmp_path), *flags, timeout=timeout)
    assert not list(tmp_path.iterdir())
    values = {figure["name"]: figure["value"] for figure in report["figures"]}
    for arm in (name.removesuffix("_recovery_s") for name in values if name.endswith("_recovery_s")):
        phases = [values[f"{arm}_{phase}_s"] for phase in PHASES]
        assert min(phases) >= 0
        assert sum(phases) == pytest.approx(values[f"{arm}_recovery_s"])
    return report, values


@pytest.mark.timeout(400)
def test_quick_measures_warm_and_cold_restarts(tmp_path, tmp_path_factory):
    flags = ("--only", "python", "--peers", "--runs", str(tmp_path_factory.mktemp("runs")))
    report, values = run(tmp_path, *flags, timeout=320)
    assert run(tmp_path, *flags, timeout=60)[1] == values
    how = {figure["name"]: figure["how"] for figure in report["figures"]}
    assert "1 of them warm" in how["baftd_recovery_s"]
    assert "1 of them warm" in how["exception_baftd_recovery_s"]
    assert "1 of them warm; interval auto" in how["baftd_default_recovery_s"]
    assert "0 of them warm; interval auto" in how["baftd_cold_recovery_s"]
    assert values["warm_ratio"] == pytest.approx(values["baftd_default_recovery_s"] / values["baftd_cold_recovery_s"])
    assert {"baftd, best interval", "baftd, default settings"} <= set(plot_labels(report, tmp_path))


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("launch", "prefix"), [("python", ""), ("torchrun", "torchrun_"), ("nodes", "nodes_")])
def test_quick_compares_baftd_with_the_best_peer(tmp_path, launch, prefix):
    _, values = run(tmp_path, "--only", launch, "--peers", "torch_save", "dcp", timeout=1780)
    seconds = {peer: values[f"{prefix}{peer}_recovery_s"] for peer in ("torch_save", "dcp")}
    best, ours = min(seconds, key=seconds.get), values[f"{prefix}baftd_recovery_s"]
    assert values[f"{prefix}recovery_ratio_best_peer"] == pytest.approx(ours / seconds[best])
    assert values[f"{prefix}recovery_ratio_warm_peer"] == pytest.approx(
        ours / values[f"{prefix}{best}_warm_recovery_s"]
    )
    if launch == "nodes":
        cold = values["nodes_baftd_cold_recovery_s"]
        assert values["nodes_cold_recovery_ratio_best_peer"] == pytest.approx(cold / seconds[best])
        assert values["nodes_drain_baftd_steps_redone"] == 0
        assert values["nodes_drain_s"] > values["nodes_drain_gap_s"] > 0


@pytest.mark.timeout(900)
def test_quick_compares_two_checkouts_under_msrun(tmp_path):
    pytest.importorskip("mindspore")
    report = quick("recovery", "--disk", str(tmp_path), "--only", "msrun", "--baseline", str(ROOT), timeout=880)
    values = {figure["name"]: figure["value"] for figure in report["figures"]}
    expected = values["msrun_baftd_recovery_s"] / values["msrun_baseline_recovery_s"]
    assert values["msrun_baseline_ratio"] == pytest.approx(expected)
