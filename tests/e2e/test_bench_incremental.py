"""scripts/bench/incremental.py --quick reports that a sparse table costs under a tenth of its size."""

from __future__ import annotations

import pytest

from tests.support.bench import quick
from tests.support.framework_jobs import framework_path

pytestmark = pytest.mark.full


def test_quick_meets_the_goal_for_bytes_written() -> None:
    framework_path("torchrec")
    values = {figure["name"]: figure["value"] for figure in quick("incremental", timeout=180)["figures"]}
    assert 1 < values["written_percent_rowwise_1"] < 10
    assert 260 < values["median_bytes_per_row_rowwise_1"] < values["bytes_per_row_rowwise_1"]
    assert values["archive_8bit_ratio"] > max(3.4, values["archive_8bit_total_ratio"])
    assert values["archive_4bit_ratio"] > max(6, values["archive_4bit_total_ratio"])
