"""scripts/bench/goodput.py --quick resumes each method exactly through real failures."""

import pytest

from tests.support.bench import quick

pytestmark = pytest.mark.full


@pytest.mark.timeout(400)
def test_steady_measures_only_baftd_without_failures(tmp_path):
    report = quick("goodput", "--disk", str(tmp_path), "--steady", timeout=380)
    assert not list(tmp_path.iterdir())
    values = {figure["name"]: figure["value"] for figure in report["figures"]}
    assert values["interval_steps"] == values["pipeline_interval_steps"] == 3
    assert values["baftd_stall_ms"] > 0
    assert not [name for name in values if "waste" in name]


@pytest.mark.timeout(900)
@pytest.mark.parametrize(("job", "prefix"), [("plain", ""), ("pipeline", "pipeline_")])
def test_quick_compares_the_methods(tmp_path, job, prefix):
    report = quick("goodput", "--disk", str(tmp_path), "--job", job, "--peers", "torch_save", "dcp", timeout=880)
    assert not list(tmp_path.iterdir())
    values = {figure["name"].removeprefix(prefix): figure["value"] for figure in report["figures"]}
    waste = {method: values[f"{method}_waste_share"] for method in ("baftd", "baftd_default", "torch_save", "dcp")}
    for method, share in waste.items():
        parts = [values[f"{method}_{part}_share"] for part in ("overhead", "startup", "redone", "load")]
        assert sum(parts) == pytest.approx(share) == 100 - values[f"{method}_goodput"]
    best = min(waste["torch_save"], waste["dcp"])
    assert values["waste_ratio_best_peer"] == pytest.approx(waste["baftd"] / best)
    assert values["default_waste_ratio_best_peer"] == pytest.approx(waste["baftd_default"] / best)
