"""scripts/bench/replicas.py --quick runs and prints a valid report."""

import pytest

from tests.support.bench import quick

pytestmark = pytest.mark.full


def test_quick_reports_both_comparisons():
    figures = {figure["name"]: figure["value"] for figure in quick("replicas", timeout=60)["figures"]}
    assert min(figures["samples_ratio"], figures["all_bytes_ratio"]) > 0
