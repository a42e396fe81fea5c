"""scripts/bench/stacks.py --quick runs Megatron-LM's pipeline and prints a valid report."""

import pytest

from tests.integrations.test_megatron_pretrain import checkout
from tests.support.bench import quick

pytestmark = pytest.mark.full


@pytest.mark.timeout(600)
def test_quick_compares_both_checkpoints(tmp_path, tmp_path_factory):
    source = checkout(tmp_path_factory.mktemp("megatron-lm"))
    report = quick("stacks", "--only", "megatron", f"--megatron-lm={source}", f"--disk={tmp_path}", timeout=580)
    names = {figure["name"] for figure in report["figures"]}
    assert names >= {"megatron_snapshots_per_step", "megatron_overhead_percent", "megatron_own_overhead_percent"}
    assert not list(tmp_path.iterdir())
