"""scripts/bench/redis_failover.py --quick fails over a real Sentinel service and prints a valid report."""

from __future__ import annotations

import pytest

from scripts.harness.redis_server import needs_server
from tests.support.bench import quick

pytestmark = [pytest.mark.slow, pytest.mark.full]


def test_quick_measures_a_manual_failover() -> None:
    needs_server()
    (figure,) = quick("redis_failover", timeout=180)["figures"]
    assert (figure["name"], figure["value"] > 0) == ("commit_gap_s_manual", True)
