"""scripts/bench/jax_orbax.py --quick saves and restores with both methods, and prints a valid report."""

from __future__ import annotations

import pytest

from tests.support.bench import quick
from tests.support.framework_jobs import framework_path

pytestmark = pytest.mark.full


@pytest.mark.timeout(300)
def test_quick_compares_with_orbax() -> None:
    framework_path("jax")
    figures = {figure["name"]: figure for figure in quick("jax_orbax", timeout=280)["figures"]}
    assert figures["stall_ratio_orbax"]["goal"] == 0.1
    for method in ("baftd", "orbax"):
        assert all(figures[f"{name}_{method}"]["value"] > 0 for name in ("next_step_slowdown", "restore_seconds"))
