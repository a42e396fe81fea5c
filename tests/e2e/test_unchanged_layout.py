"""With an equal world size, a rank and its node open other ranks' shards only if that rank needs them."""

from __future__ import annotations

import resource
from collections.abc import Iterator

import numpy as np
import pytest

from baft_client import Part, attach_arrays
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.serialization import state_tree
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.convert.importer import ForeignShard, import_checkpoint
from baftd.daemon.handlers.resume_shards import SHARD_LIST_LENGTH
from baftd.errors import TryAgain
from baftd.storage.filesystem.tier import DirectoryTier
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import Daemon, RunDirs, look_for
from scripts.harness.zygote import PRELOAD, Zygote
from tests.e2e.test_cluster_reshard import Rank, launch, on_all, save_step
from tests.support.cuts import column, run_cuts
from tests.support.lockstep import PROGRAMS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

A, B, C = "node-a", "node-b", "node-c"


@pytest.fixture(scope="module")
def zygote() -> Iterator[Zygote]:
    with Zygote(*PRELOAD, "cuts_job", path=[PROGRAMS]) as running:
        yield running


def make_cluster(zygote: Zygote, nodes: int, **settings: str) -> Cluster:
    return Cluster(nodes, zygote=zygote, redundancy="none", durable_every="1 h", **settings)


def assert_no_errors(cluster: Cluster) -> None:
    assert not any(node.daemon.status().counters["internal_errors"] for node in cluster.nodes.values())


def test_only_the_ranks_whose_layout_has_changed_open_other_shards(zygote: Zygote) -> None:
    with make_cluster(zygote, 3) as cluster:
        run_cuts(cluster, [A, B, C], [0, 10, 20, 30], [zygote] * 3)
        unchanged = run_cuts(cluster, [A, C, B], [0, 10, 20, 30], [zygote] * 3)
        assert unchanged == [{"step": 1, "mapped": [rank], "partial": []} for rank in range(3)]
        changed = run_cuts(cluster, [A, C, B], [0, 10, 15, 30], [zygote] * 3)
        assert column(changed, "step") == [2, 2, 2]
        assert column(changed, "partial") == [[], [0, 2], [0, 1]]
        assert column(changed, "mapped") == [[0], [1], [1, 2]]
        assert not any(look_for(node.dirs.shm, "*.partial") for node in cluster.nodes.values())
        assert_no_errors(cluster)


@pytest.mark.parametrize("reshard", [False, True])
@pytest.mark.sample(1)
def test_deduplicated_ranks_open_only_the_shards_of_their_plan(zygote: Zygote, reshard: bool) -> None:
    cuts = range(0, 70, 10)
    with make_cluster(zygote, 3, deduplicate="always") as cluster:
        run_cuts(cluster, [A, A, B, B, C, C], cuts, [zygote] * 6)
        same = run_cuts(cluster, [A, A, B, B, C, C], cuts, [zygote] * 6, reshard=reshard)
        assert column(same, "mapped") == [[0, 1], [0, 1], [2, 3], [2, 3], [4, 5], [4, 5]]
        assert column(same, "partial") == [[]] * 6
        moved = run_cuts(cluster, [A, B, A, B, C, C], cuts, [zygote] * 6, reshard=reshard)
        assert column(moved, "step") == [2] * 6
        assert column(moved, "mapped") == column(same, "mapped")
        assert all(set(ranks) <= {0, 1, 2, 3} for ranks in column(moved, "partial")[:4])
        assert column(moved, "partial")[4:] == [[], []]
        assert_no_errors(cluster)


@pytest.mark.full
def test_a_late_rank_gets_other_shards_after_its_neighbor_has_finished(zygote: Zygote) -> None:
    with make_cluster(zygote, 2) as cluster:
        save_step(cluster, [A, A, B])
        with launch(cluster, [A, A, B]) as ranks:
            first, late, _ = on_all(ranks, lambda rank: rank.ckpt.session.resume(reshard=True).shards)
            expected = ranks[2].expected(1).tobytes()
            assert first.image(2).array("weight").tobytes() == expected

            def finish(rank: Rank) -> None:
                if rank is ranks[1]:
                    assert late.image(2).array("weight").tobytes() == expected
                rank.ckpt.session.restored()

            assert on_all(ranks, finish) == [None] * 3
        assert_no_errors(cluster)


@pytest.mark.full
def test_other_shards_are_refused_after_the_leader_has_restarted(zygote: Zygote) -> None:
    with make_cluster(zygote, 2) as cluster:
        save_step(cluster, [A, B])
        with launch(cluster, [A, B]) as ranks:
            opened = on_all(ranks, lambda rank: rank.ckpt.session.resume(reshard=True).shards)
            (leader,) = (rank for rank in ranks if "event=restore_plan job=job step=1" in rank.node.daemon.log)
            leader.node.daemon.restart()
            for shards in opened:
                with pytest.raises(TryAgain, match="no longer has the"):
                    shards.open_all()
        with launch(cluster, [A, B]) as ranks:
            assert on_all(ranks, Rank.resume) == [1, 1]


@pytest.mark.full
def test_more_shards_are_resharded_than_there_are_descriptors(run_dirs: RunDirs, zygote: Zygote) -> None:
    world = SHARD_LIST_LENGTH + 8  # so they are also listed in two messages
    descriptors = 128

    def shard(rank: int) -> ForeignShard:
        def fill(index: int, offset: int, buffer: memoryview) -> None:
            buffer[:] = np.int64(rank).tobytes()

        entry = TensorEntry("w", "I64", (1,), 8, global_shape=(world,), ranges=((rank, rank + 1),))
        return ForeignShard([entry], fill, state_tree.encode({}))

    import_checkpoint(
        DirectoryTier(run_dirs.durable, node="a"), "job", CheckpointId(1, 1),
        [shard(rank) for rank in range(world)], token=FencingToken(1, "ab" * 16), parent=None, progress=lambda _: None,
    )  # fmt: skip
    array = np.zeros(world, np.int64)
    parts = {"w": Part((world,), ((0, world),))}
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with Daemon(run_dirs, zygote=zygote, durable_dir=str(run_dirs.durable)) as daemon:
        resource.prlimit(daemon.pid, resource.RLIMIT_NOFILE, (descriptors, descriptors))
        ckpt = attach_arrays("job", {"w": array}, parts=parts, rank=0, world=1, settings=run_dirs.settings())
        resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, limits[1]))
        try:
            assert ckpt.resume(reshard=True) == 1
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
            ckpt.close()
    assert array.tolist() == list(range(world))
