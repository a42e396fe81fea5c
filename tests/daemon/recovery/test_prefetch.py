"""An empty node fetches ahead what it will probably resume from. A wrong or damaged guess changes no result."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from baftd.wire.messages import Ack, PrefetchRequest
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import Daemon, RunDirs, look_for, wait_until
from scripts.harness.numpy_trainer import TrainerProcess, state_digest
from scripts.harness.zygote import Zygote
from tests.daemon.recovery.test_corruption import damage, forget_memory
from tests.support.supervised import SupervisedRun

pytestmark = pytest.mark.slow

A, B, C = "node-a", "node-b", "node-c"


@pytest.fixture
def cluster(node_zygote: Zygote) -> Iterator[Cluster]:
    """Node B ran rank 1 and is lost, with a live lease. Node A has its replica of step 3, and node C is empty."""
    with Cluster(2, zygote=node_zygote, node_lease="1 h", durable_every="1000000 steps") as cluster:
        attempt = cluster.launch([A, B], steps=5, stuck_at=3, seal_first=True)
        wait_until(lambda: cluster.committed(A, tier="peer") == 3, "the replicas of step 3", timeout=60)
        attempt.kill()
        cluster.replace(B)
        yield cluster
        assert all(node.daemon.status().counters["internal_errors"] == 0 for node in cluster.nodes.values())


def prefetch(daemon: Daemon, job: str = "job") -> Path:
    assert isinstance(daemon.request(PrefetchRequest(job=job)), Ack)
    wait_until(lambda: "event=prefetched" in daemon.log, lambda: f"a prefetch: {daemon.log}")
    (path,) = look_for(daemon.dirs.shm, "*.partial")
    return path


def test_baftd_run_fetches_before_the_script_attaches(cluster: Cluster) -> None:
    run = SupervisedRun(cluster[C].dirs, [sys.executable, "-c", "import time; time.sleep(60)"], "--job=job")
    try:
        wait_until(lambda: "event=prefetched" in cluster[C].daemon.log, lambda: f"a prefetch: {run.output}")
    finally:
        run.close()
    (path,) = look_for(cluster[C].dirs.shm, "rank-00001.partial")
    with path.open("rb"):  # keeps the inode number from being reused
        inode = path.stat().st_ino
        attempt = cluster.launch([A, C], steps=5, stuck_at=4)
        assert (attempt.resumed(), attempt.source) == (3, "peer")
        assert inode in [slot.stat().st_ino for slot in look_for(cluster[C].dirs.shm, "rank-00001.slot-*")]
    attempt.kill()
    assert cluster.launch([A, C], steps=5).finish() in (3, 4)


def test_damage_after_a_prefetch_costs_only_another_fetch(cluster: Cluster) -> None:
    damage(prefetch(cluster[C].daemon), "flipped")
    assert cluster.launch([A, C], steps=5).finish() == 3
    assert not any("event=bad_source" in node.daemon.log for node in cluster.nodes.values())


@pytest.mark.full
def test_a_wrong_guess_is_removed(cluster: Cluster) -> None:
    path = prefetch(cluster[C].daemon)
    assert cluster.launch([C, A], steps=5, stuck_at=4).resumed() == 3
    assert not path.exists()


@pytest.mark.full
@pytest.mark.parametrize("is_damaged", [False, True])
def test_prefetch_from_the_durable_tier(run_dirs: RunDirs, is_damaged: bool) -> None:
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), durable_every="2 steps") as daemon:
        with TrainerProcess(run_dirs, steps=9, wait_at=7, pause=0.15) as trainer:
            trainer.wait_for("waiting")
            wait_until(lambda: len(look_for(run_dirs.durable, "MANIFEST")) >= 2, "two durable checkpoints")
            trainer.kill()
        daemon.terminate()
        forget_memory(run_dirs)
        newest, older = sorted(run_dirs.durable.glob("fault/step-*"), key=lambda path: path.name, reverse=True)[:2]
        if is_damaged:
            damage(newest / "rank-00000.safetensors", "flipped")
        daemon.start()
        daemon.request(PrefetchRequest(job="fault"))
        event = "event=not_prefetched" if is_damaged else "event=prefetched"
        wait_until(lambda: event in daemon.log, lambda: f"{event}: {daemon.log}")
        if not is_damaged:  # Only the prefetched copy can serve this step now.
            damage(newest / "rank-00000.safetensors", "flipped")
        with TrainerProcess(run_dirs, steps=9) as trainer:
            resumed = trainer.wait_for("resumed")
            assert trainer.wait() == 0
        assert resumed["step"] == int((older if is_damaged else newest).name.split("-")[1].split(".")[0])
        assert resumed["digest"] == state_digest(resumed["step"])
        assert ("event=bad_source" in daemon.log) == is_damaged
        assert not look_for(run_dirs.shm, "*.partial")


@pytest.mark.full
def test_prefetch_creates_no_job(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable)) as daemon:
        assert isinstance(daemon.request(PrefetchRequest(job="new")), Ack)
        with TrainerProcess(run_dirs, steps=1, job="other") as trainer:
            assert trainer.wait() == 0
        assert not any(look_for(base, "new*") for base in (run_dirs.shm, run_dirs.state, run_dirs.durable))
        assert daemon.status().counters["internal_errors"] == 0
