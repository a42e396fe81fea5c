"""scripts/bench/goodput.py --quick resumes each method exactly through real failures, and its report can be plotted."""

import json
import subprocess
import sys
from xml.etree import ElementTree

import pytest

from scripts.harness.daemon import ROOT
from tests.support.bench import quick

pytestmark = pytest.mark.slow


@pytest.mark.timeout(400)
def test_quick_compares_the_methods_on_both_jobs(tmp_path):
    report = quick("goodput", "--disk", str(tmp_path), "--peers", "torch_save", "dcp", timeout=380)
    assert not list(tmp_path.iterdir())
    values = {figure["name"]: figure["value"] for figure in report["figures"]}
    for job in ("", "pipeline_"):
        waste = {method: values[f"{job}{method}_waste_share"] for method in ("baftd", "torch_save", "dcp")}
        for method, share in waste.items():
            parts = [values[f"{job}{method}_{part}_share"] for part in ("overhead", "redone", "load")]
            assert sum(parts) == pytest.approx(share) == 100 - values[f"{job}{method}_goodput"]
        assert values[f"{job}waste_ratio_best_peer"] == pytest.approx(waste.pop("baftd") / min(waste.values()))

    (tmp_path / "report.json").write_text(json.dumps(report))
    command = [sys.executable, ROOT / "scripts/bench/plot_goodput.py", "report.json", "-o", "plot.svg"]
    subprocess.run(command, cwd=tmp_path, timeout=60, check=True)
    labels = [element.text for element in ElementTree.parse(tmp_path / "plot.svg").findall("{*}text")]
    assert labels.count("DCP async_save") == 2
    assert "DLRover" not in labels
