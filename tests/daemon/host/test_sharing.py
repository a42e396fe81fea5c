"""Nodes find out whether their durable directories are one directory or copies of one."""

import shutil

import pytest

from baftd.storage.filesystem.sharing import CACHE_TIMEOUT, Marker, SharingEvidence, neighbors
from baftd.storage.filesystem.store_id import StoreGuard, store_identity
from baftd.system.mounts import DependencyChanged
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until

A, B = Marker("a", "1"), Marker("b", "2")


def test_copies_get_their_own_ids_and_a_shared_directory_keeps_its_id(node_zygote):
    with Cluster(2, zygote=node_zygote) as cluster:
        shared = store_identity(cluster.durable)
        late = cluster.add()
        shutil.copytree(cluster.durable, late.dirs.durable, dirs_exist_ok=True, ignore=shutil.ignore_patterns("node-*"))
        late.dirs.more["durable_dir"] = str(late.dirs.durable)
        late.daemon.start()
        wait_until(lambda: late.daemon.log.count("event=started") == 2, "the copy registers again")
        assert store_identity(late.dirs.durable) != shared
        assert store_identity(cluster.durable) == shared
        assert [name for name, node in cluster.nodes.items() if "durable_dir_copied" in node.daemon.log] == [late.name]


def test_a_restarted_daemon_is_not_taken_for_a_copy(node_zygote):
    with Cluster(2, zygote=node_zygote) as cluster:
        shared, restarted = store_identity(cluster.durable), cluster["node-a"]
        markers = cluster.durable / ".baftd-nodes" / "node-a"
        [earlier] = markers.iterdir()
        restarted.daemon.kill()
        restarted.daemon.start()
        wait_until(lambda: not earlier.exists(), "the earlier marker is removed")
        assert len(list(markers.iterdir())) == 1
        assert store_identity(cluster.durable) == shared


def test_a_marker_that_a_cache_hides_for_a_minute_is_no_evidence():
    evidence = SharingEvidence()
    assert not any(evidence.is_copy({A}, {A}, now, is_certain=False) for now in (0, 30, 61))
    assert not evidence.is_copy({A}, set(), 64, is_certain=False)
    assert not evidence.unseen({A}), "a marker that was seen is not looked up again"
    assert not evidence.is_copy({B}, {B}, 1000, is_certain=False), "each marker gets the whole time"
    assert evidence.is_copy({B}, {B}, 1000 + CACHE_TIMEOUT, is_certain=False)


def test_a_node_that_shares_its_directory_waits_for_the_copy_to_change():
    evidence = SharingEvidence()
    assert not any(evidence.is_copy({A, B}, {B}, now, is_certain=True) for now in (0, CACHE_TIMEOUT + 10))
    assert evidence.is_copy({A, B}, {B}, 2 * CACHE_TIMEOUT, is_certain=True)
    assert SharingEvidence().is_copy({A, B}, {A, B}, 0, is_certain=True)


@pytest.mark.parametrize("size", [1, 2, 3, 2048])
def test_each_node_looks_for_a_few_markers_including_the_next(size):
    ring = [Marker(f"n{index:04}", "m") for index in range(size)]
    for index, marker in enumerate(ring):
        found = neighbors(ring, marker.node)
        assert len(found) == min(size - 1, 4)
        assert size == 1 or ring[(index + 1) % size] in found


def test_nodes_that_share_a_directory_follow_a_wrong_verdict_while_they_train(tmp_path):
    root = tmp_path / "shared"
    guards = [StoreGuard(str(root), node) for node in "abc"]
    [first] = {guard.check(access="write") for guard in guards}
    guards[0].renew_id()
    guards[1].renew_id()
    [renewed] = {guard.check(access="write") for guard in guards}
    assert renewed != first
    root.rename(tmp_path / "away")
    store_identity(root)
    with pytest.raises(DependencyChanged, match="different directory"):
        guards[2].check(access="write")
