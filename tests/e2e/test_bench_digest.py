"""scripts/bench/digest.py --quick runs and prints a valid report."""

import pytest

from tests.support.bench import quick

pytestmark = pytest.mark.full


def test_quick_compares_the_digest_with_its_baseline() -> None:
    figures = {figure["name"]: figure for figure in quick("digest", timeout=60)["figures"]}
    assert {"mapped_ratio", "unmapped_ratio", "digest_scaling", "allocation_scaling"} <= set(figures)
    assert all(figure["value"] > 0 for figure in figures.values())
