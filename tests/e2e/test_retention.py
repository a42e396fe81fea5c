"""Which durable checkpoints real daemons keep on default settings."""

import contextlib

import pytest
from msgspec import structs

from baftd.storage.base.manifests import CheckpointManifest
from baftd.storage.filesystem.tier import DirectoryTier
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from tests.support.deployment import Deployment, deploy
from tests.support.tmpfs import small_tmpfs

SIZE = 1 << 17
"""Elements of a checkpoint of just over 1 MiB."""


def stored(directory):
    return sorted(int(path.stem.removeprefix("step-")) for path in directory.glob("job/step-*"))


@pytest.mark.parametrize("kind", ["own_disks", pytest.param("single", marks=pytest.mark.full)])
def test_requested_checkpoints_stay_and_can_be_restored(kind, node_zygote):
    with deploy(kind, node_zygote, durable_every="1 h") as site:
        site.train(until=4, save=[1, 2, 3], end="finish")
        site.train(until=5)
        site.cli("save")
        site.train(until=10, save=[6, 7, 8, 9, 10], pin="best")
        # The finished step and those that the label has left were not requested.
        kept = {(1, 1), (1, 2), (1, 3), (2, 5), (3, 8), (3, 9), (3, 10)}
        wait_until(lambda: len(site.rows()) <= len(kept) + 1, "retention")  # One may be the first of a new hour.
        assert kept <= site.rows().keys()
        site.cli("restore", "--step", 2)
        assert site.train().value == 2


@pytest.mark.full
@pytest.mark.parametrize("kind", ["single", "own_disks"])
def test_a_rollback_reaches_back_an_hour_and_a_day(kind, node_zygote):
    hours_ago = {1: 72, 2: 24, 3: 1}
    with deploy(kind, node_zygote, durable_every="1 h") as site:
        site.train(until=3, save=[1, 2, 3])
        for directory in {node.dirs.durable for node in site.nodes}:
            for step, hours in hours_ago.items():
                (directory / f"job/TAG-requested-step-{step}.e1").unlink()
                path = directory / f"job/step-{step}.e1/MANIFEST"
                manifest = CheckpointManifest.decode(path.read_bytes(), str(path))
                path.write_bytes(structs.replace(manifest, written_at=manifest.written_at - 3600 * hours).encode())
        site.train(until=8, save=[4, 5, 6, 7, 8])
        site.wait_durable((1, 2), (1, 3), *((2, step) for step in range(4, 9)))
        for step in (3, 2):
            site.cli("restore", "--step", step)
            assert site.train().value == step


@pytest.mark.full
def test_the_free_space_excludes_the_reserve_and_is_unknown_without_a_size(tmp_path):
    with small_tmpfs(tmp_path / "small", "1m") as small, small_tmpfs(tmp_path / "unlimited", "0") as unlimited:
        assert DirectoryTier(small, node="n0", reserve=lambda: 3 << 20).free_bytes() == -2 << 20
        assert DirectoryTier(unlimited, node="n0").free_bytes() is None


@pytest.mark.full
def test_a_bucket_keeps_requested_checkpoints(node_zygote, tmp_path):
    with deploy("memory", node_zygote, durable_url=f"file://{tmp_path}") as site:
        site.train(until=6, save=[1, 2, 3, 4, 5, 6], end="finish")
        site.restart()
        site.train(until=7, end="finish")
        site.wait_durable(*((1, step) for step in range(1, 7)), (2, 7))


@pytest.mark.full
def test_one_small_disk_decides_for_all_stores(node_zygote, tmp_path):
    with small_tmpfs(tmp_path / "disk", "8m") as disk:
        cluster = Cluster(2, zygote=node_zygote, shared=False, durable_every="1 h")
        cluster["node-b"].dirs.more["durable_dir"] = str(disk)
        with cluster:
            site, large = Deployment(list(cluster.nodes.values())), cluster["node-a"].dirs.durable
            assert not site.train(until=12, save=list(range(1, 13)), size=SIZE, seed=1).error
            site.wait_durable(*((1, step) for step in range(8, 13)))
            assert "removed_for_space" in cluster["node-b"].daemon.log
            assert "durable_write_failed" not in cluster["node-b"].daemon.log
            wait_until(lambda: stored(disk) == stored(large) == list(range(8, 13)), "the same steps in both stores")


@pytest.mark.full
@pytest.mark.parametrize("setting", ["durable_dir", "durable_url"])
def test_the_final_save_fits_after_other_data_has_filled_the_store(setting, node_zygote, tmp_path):
    """An object store reports no free space, so its limit acts like a quota."""
    with small_tmpfs(tmp_path / "disk", "16m") as disk:
        place = str(disk) if setting == "durable_dir" else f"file://{disk}"
        with deploy("memory", node_zygote, durable_every="1 h", **{setting: place}) as site:
            site.train(until=8, save=list(range(1, 9)), size=SIZE)
            site.cli("pin", 1)
            with (disk / "ballast").open("ab", buffering=0) as ballast:
                with contextlib.suppress(OSError):
                    while True:
                        ballast.write(bytes(1 << 16))
                ballast.truncate(ballast.tell() - (1 << 17))
            assert not site.train(until=9, size=SIZE, end="finish").error
            rows = site.rows()
            assert {(1, 1), (1, 6), (1, 7), (1, 8), (2, 9)} <= rows.keys()
            assert "durable" in rows[2, 9]["tiers"]
            assert (1, 2) not in rows
