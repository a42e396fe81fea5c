"""scripts/bench/node_loss.py --quick trains through the loss of a node and prints a valid report."""

from __future__ import annotations

import pytest

from scripts.harness.redis_server import needs_server
from tests.support.bench import quick

pytestmark = [pytest.mark.slow, pytest.mark.full]


def test_quick_reports_the_phases() -> None:
    needs_server()
    pytest.importorskip("torch")
    values = {figure["name"]: figure["value"] for figure in quick("node_loss", timeout=300)["figures"]}
    phases = [values[f"{name}_s"] for name in ("detection", "restart", "load", "first_step")]
    assert min(phases) > 0
    assert sum(phases) <= values["recovery_s"]
