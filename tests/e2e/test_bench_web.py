"""scripts/bench/web.py --quick runs and prints a valid report."""

from __future__ import annotations

import pytest

from tests.support.bench import quick

pytestmark = pytest.mark.full


def test_quick_reports_memory_and_latency() -> None:
    figures = {figure["name"]: figure for figure in quick("web", timeout=110)["figures"]}
    assert {"rss_off_mb", "rss_on_mb", "commit_ms", "slow_clients_ratio", "busy_clients_ratio"} <= set(figures)
    assert all(figure["value"] > 0 for figure in figures.values())
    assert figures["rss_on_mb"]["goal"] == 80
