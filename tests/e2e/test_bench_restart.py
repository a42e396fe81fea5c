"""scripts/bench/restart.py --quick runs and prints a valid report."""

import pytest

from tests.support.bench import quick

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]


def test_quick_measures_resuming_and_tracking_a_loader() -> None:
    figures = {figure["name"]: figure for figure in quick("restart", "--only", "data", timeout=280)["figures"]}
    assert {"late_resume_ratio", "trainer_resume_ratio", "loader_time_ratio"} <= set(figures)
    assert all(figure["value"] > 0 for figure in figures.values())
