"""scripts/bench/incremental.py --quick reports that a sparse table costs under a tenth of its size."""

from __future__ import annotations

import pytest

from tests.support.bench import quick

pytestmark = pytest.mark.full


def test_quick_meets_the_goal_for_bytes_written() -> None:
    by_name = {figure["name"]: figure for figure in quick("incremental", timeout=180)["figures"]}
    assert set(by_name) == {"written_percent_64", "patch_percent_64", "restore_time_ratio_64", "daemon_rss_mb_64"}
    assert 1 < by_name["patch_percent_64"]["value"] < by_name["written_percent_64"]["value"] < 10
