"""A rollback or a fresh start can be undone, and a job that never committed restarts by itself."""

import time

import pytest
from safetensors.numpy import load_file

from scripts.harness.daemon import wait_until
from tests.support.deployment import deploy

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", ["single", "cluster", "own_disks"])
@pytest.mark.sample(1)
def test_rollback_is_undone_after_training_on(node_zygote, kind):
    with deploy(kind, node_zygote, durable_keep="2") as site:
        site.train(until=7, save=[2, 4])
        # Step 7 is only in memory, and persisting it must not rotate out step 2.
        assert "--step 7 --epoch 1" in site.cli("restore", "--step", 2)
        assert site.train(until=6, seed=100, save=[3, 4, 5, 6]).start == 2
        site.wait_durable((1, 4), (1, 7), (3, 5), (3, 6))
        assert site.rows()[1, 7]["state"] == "abandoned"
        resumed = site.train()
        assert resumed.value == 106
        assert "abandoned" not in resumed.log
        site.cli("restore", "--step", 7)
        assert site.train(until=8).value == 7
        assert site.train().value == 8


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", ["memory", "single"])
def test_fresh_start_is_undone(node_zygote, kind):
    with deploy(kind, node_zygote) as site:
        site.train(until=5)
        fresh = site.train(until=0 if kind == "memory" else 3, seed=100, fresh=True)
        assert "--step 5 --epoch 1" in fresh.log
        assert ("only in memory" in fresh.log) == (kind == "memory")
        site.restart()
        site.cli("restore", "--step", 5)
        assert site.train().value == 5


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", ["single", "own_disks"])
def test_step_that_was_restored_but_never_loaded_is_preserved(node_zygote, kind):
    with deploy(kind, node_zygote) as site:
        site.train(until=5, save=[2])
        site.cli("restore")
        site.cli("restore", "--step", 2)
        site.wait_durable((1, 2), (1, 5))


@pytest.mark.full
@pytest.mark.parametrize("kind", ["single", "own_disks"])
def test_save_directly_after_resume(node_zygote, kind):
    with deploy(kind, node_zygote) as site:
        site.train(until=3)
        for _ in range(2):  # Only in memory, then already durable.
            assert site.train(save=[3]).start == 3
            assert "durable" in site.rows()[1, 3]["tiers"]


@pytest.mark.full
def test_failed_final_write_is_reported_at_once(node_zygote):
    with deploy("single", node_zygote) as site:
        (site.nodes[0].dirs.durable / "job").write_text("not a directory")
        assert site.train(until=2, end="finish", fresh=True).start == 0
        assert "unprotected" in site.cli("status", code=5)


@pytest.mark.full
def test_epoch_selects_among_branches(node_zygote, tmp_path):
    with deploy("single", node_zygote) as site:
        site.train(until=3, end="finish")
        site.train(until=3, seed=100, fresh=True, end="finish")
        assert "(fencing epoch 2," in site.cli("restore", "--step", 3, "--dry-run")
        site.train(until=1, seed=200, fresh=True, end="finish")
        assert "several fencing epochs: 1, 2" in site.cli("restore", "--step", 3, code=2)
        assert "step 1 (fencing epoch 3," in site.cli("restore", "--at-most", 3, "--dry-run")
        site.cli("restore", "--step", 3, "--epoch", 2, "--to", tmp_path / "out")
        assert load_file(next((tmp_path / "out").glob("*.safetensors")))["weight"][0] == 103
        site.cli("restore", "--step", 3, "--epoch", 1)
        assert site.train().value == 3


def test_only_milestones_and_pins_outlive_the_grace_period(node_zygote):
    limits = {"abandoned_retention": "1 s", "durable_keep": "3", "durable_keep_every": "4 steps"}
    with deploy("single", node_zygote, **limits) as site:
        site.train(until=6, save=[4, 5, 6])
        site.cli("pin", 5)
        site.train(until=1, fresh=True, save=[1])
        tag = site.nodes[0].dirs.durable / "job" / "TAG-abandoned-step-6.e1"
        wait_until(tag.exists, "the grace period starts")
        site.wait_durable((1, 4), (1, 5), (1, 6), (2, 1))
        time.sleep(1)
        site.restart()
        site.train(until=2, save=[2])
        site.wait_durable((1, 4), (1, 5), (2, 1), (3, 2))


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", ["memory", "cluster"])
def test_restart_from_zero_only_if_nothing_was_ever_committed(node_zygote, kind):
    with deploy(kind, node_zygote, node_lease="2 s") as site:
        site.train(until=1, end="before_commit")
        assert site.train(until=1, end="before_commit").start == 0
        site.restart()
        again = site.train(until=3)
        assert again.start == 0
        assert "before it committed a checkpoint" in again.log
        if kind == "memory":
            site.reboot()
            refused = site.train()
            assert refused.error.startswith("NothingRestorable")
            assert "fresh" not in refused.error
