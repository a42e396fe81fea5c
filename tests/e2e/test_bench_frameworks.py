"""scripts/bench/frameworks.py --quick runs the real frameworks and prints a valid report."""

import pytest

from tests.support.bench import quick

pytestmark = pytest.mark.full


@pytest.mark.timeout(400)
def test_quick_compares_every_framework(tmp_path):
    report = quick("frameworks", "--disk", str(tmp_path), timeout=380)
    values = {figure["name"]: figure["value"] for figure in report["figures"]}
    for name in ("transformers", "lightning", "dcp"):
        assert values[f"{name}_own_ms"] > 0
        assert values[f"{name}_stall_ratio"] == pytest.approx(values[f"{name}_baftd_ms"] / values[f"{name}_own_ms"])
    assert not list(tmp_path.iterdir())
