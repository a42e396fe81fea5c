"""scripts/bench/scale.py --quick commits steps in a real Redis and prints a valid report."""

from __future__ import annotations

import pytest

from scripts.harness.redis_server import needs_server
from tests.support.bench import quick

pytestmark = pytest.mark.full


def test_quick_commits_in_a_real_redis() -> None:
    needs_server()
    results = quick("scale", timeout=60)
    by_name = {figure["name"]: figure for figure in results["figures"]}
    assert set(by_name) >= {"commit_ms_16x8", "server_ms_16x8", "redis_mb_per_checkpoint_16", "restore_plan_s_16"}
    assert all(figure["value"] > 0 and figure["better"] == "lower" for figure in results["figures"])
    assert any("--quick" in note for note in results["notes"])
