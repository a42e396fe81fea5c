"""scripts/bench/command_memory.py --quick runs its commands on both tiers and prints a valid report."""

import pytest

from tests.support.bench import quick

pytestmark = pytest.mark.full


@pytest.mark.timeout(300)
def test_quick_measures_both_tiers() -> None:
    names = {figure["name"] for figure in quick("command_memory", timeout=290)["figures"]}
    assert {"directory_import_mib_ratio", "objects_fork_daemon_mib_ratio"} <= names
