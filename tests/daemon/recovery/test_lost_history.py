"""A daemon that starts without a job's history resumes from the right durable checkpoint, or refuses to resume."""

import shutil
import threading
from pathlib import Path

import pytest

from baftd.checkpoint.model.ids import CheckpointId
from baftd.errors import FormatError
from baftd.storage.base.lineage import StoredLineage
from baftd.storage.base.manifests import decode_tag, encode_tag
from baftd.storage.base.tags import Tag
from scripts.harness.daemon import wait_until
from tests.support.deployment import deploy

GOLDEN = "data/tags/lineage-v1.bin"


def break_tier(site):
    """Replace the durable directory with a file. Return a function that undoes that."""
    durable = site.nodes[0].dirs.durable
    aside = durable.rename(durable.with_name("aside"))
    durable.touch()

    def repair():
        link = durable.with_name("link")
        link.symlink_to(aside)
        link.replace(durable)

    return repair


@pytest.mark.slow
def test_unreadable_tier_refuses_to_start_from_zero(node_zygote):
    with deploy("single", node_zygote) as site:
        site.train(until=4, end="finish")
        site.reboot(lose_state=True)
        repair = break_tier(site)
        assert "The durable tier could not be read" in site.cli("restore", code=3)
        error = site.train(until=2).error
        assert error.startswith("NothingRestorable")
        assert f"unknown whether {site.nodes[0].dirs.durable} has one" in error
        assert "Restart the job when the tier is readable" in error
        assert site.train(job="new", until=1, fresh=True).start == 0
        repair()
        assert site.train().value == 4


@pytest.mark.full
def test_resume_waits_for_a_short_outage(node_zygote):
    with deploy("single", node_zygote) as site:
        site.train(until=4, end="finish")
        site.reboot(lose_state=True)
        repair, daemon = break_tier(site), site.nodes[0].daemon

        def repair_after_first_failure():
            wait_until(lambda: "durable_unreadable" in daemon.log, "the resume fails to read the tier")
            repair()

        thread = threading.Thread(target=repair_after_first_failure)
        thread.start()
        resumed = site.train()
        thread.join()
        assert resumed.start == 4


def test_rollback_and_its_undo_survive(node_zygote):
    with deploy("single", node_zygote) as site:
        site.train(until=4, save=[2, 4])
        site.cli("restore", "--step", 2)
        for _ in range(2):  # Each run opens another epoch that has no durable checkpoint.
            site.reboot(lose_state=True)
            assert site.train().value == 2
        site.train(until=3, seed=100, save=[3])
        site.reboot(lose_state=True)
        assert site.train().value == 103
        site.cli("restore", "--step", 4)
        site.reboot(lose_state=True)
        assert site.train().value == 4


@pytest.mark.full
def test_undo_that_abandons_nothing_survives(node_zygote):
    with deploy("single", node_zygote) as site:
        site.train(until=4, save=[2, 4])
        site.cli("restore", "--step", 2)
        site.cli("restore", "--step", 4)
        site.reboot(lose_state=True)
        assert site.train().value == 4


@pytest.mark.full
def test_selection_that_was_only_in_memory_falls_back_to_its_durable_ancestor(node_zygote):
    with deploy("single", node_zygote) as site:
        site.train(until=4, save=[2, 4])
        site.cli("restore", "--step", 2)
        site.train(until=3, seed=100)
        site.cli("restore")
        site.reboot(lose_state=True)
        assert site.train().value == 2


def test_fresh_start_survives(node_zygote):
    with deploy("single", node_zygote) as site:
        site.train(until=4, save=[4])
        site.train(until=1, seed=100, fresh=True)
        site.reboot(lose_state=True)
        assert "baftd restore --job job --step 4 --epoch 1" in site.train().error
        site.cli("restore", "--step", 4)
        assert site.train().value == 4


def test_damaged_lineage_tag_requires_an_explicit_choice(node_zygote):
    with deploy("single", node_zygote) as site:
        site.train(until=4, save=[2, 4])
        site.cli("restore", "--step", 2)
        (site.nodes[0].dirs.durable / "job" / "TAG-lineage-current").write_text("damaged")
        site.reboot(lose_state=True)
        assert site.train().error.startswith("NothingRestorable")
        site.cli("restore", "--step", 2)
        site.reboot(lose_state=True)
        assert site.train().value == 2


@pytest.mark.full
def test_restore_reports_a_selection_that_it_cannot_record(node_zygote):
    with deploy("single", node_zygote) as site:
        site.train(until=2)
        break_tier(site)
        assert "skipped: recording this selection in the durable tier" in site.cli("restore")


@pytest.mark.full
def test_lineage_is_recorded_on_every_disk(node_zygote):
    with deploy("own_disks", node_zygote) as site:
        site.train(until=4, save=[2, 4])
        site.cli("restore", "--step", 2)
        for node in site.nodes:
            tag = decode_tag((node.dirs.durable / "job" / "TAG-lineage-current").read_bytes(), "tag")
            assert StoredLineage.from_tags([tag]) == StoredLineage(2, {1: 2})


@pytest.mark.full
@pytest.mark.parametrize("kind", ["memory", "single"])
def test_nothing_restorable_names_the_tier(node_zygote, kind):
    with deploy(kind, node_zygote) as site:
        site.train(until=2)
        site.reboot()
        durable = site.nodes[0].dirs.durable
        shutil.rmtree(durable / "job", ignore_errors=True)
        expected = "No durable tier is configured." if kind == "memory" else f"that was searched is {durable}."
        assert expected in site.train().error
        assert expected in site.cli("restore", job="unknown", code=3)


def test_lineage_tag_matches_the_golden_file():
    golden = (Path(__file__).parents[2] / GOLDEN).read_bytes()
    lineage = StoredLineage(5, {3: 1500, 1: 1000})
    assert encode_tag(lineage.to_tag(1700000000.5)) == golden
    assert StoredLineage.from_tags([decode_tag(golden, GOLDEN)]) == lineage
    with pytest.raises(FormatError, match="malformed lineage tag"):
        StoredLineage.from_tags([Tag("lineage", "current", CheckpointId(5, 0), 0.0, "3:")])
