"""scripts/bench/objects.py --quick runs against moto's server and prints what it promises."""

from __future__ import annotations

import pytest

from tests.support.bench import quick

pytestmark = pytest.mark.full


def test_quick_measures_everything() -> None:
    by_name = {figure["name"]: figure for figure in quick("objects", timeout=60)["figures"]}
    assert set(by_name) == {"upload_ratio", "upload_gbps", "fetch_ratio"}
    assert all(figure["value"] > 0 for figure in by_name.values())
