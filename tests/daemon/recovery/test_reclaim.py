"""Memory pressure, expiry and `baftd gc` do not destroy a checkpoint that exists only in memory."""

from __future__ import annotations

import contextlib
import re
import secrets
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from baftd.errors import NoRoom, NothingRestorable
from baftd.wire.messages import GcReply, GcRequest
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import Daemon, RunDirs, look_for, wait_until
from scripts.harness.zygote import Zygote
from tests.support.fakes.wire_rank import WireRank, start_of, together, train
from tests.support.idle_job import MIB, attempt, resumed_step, run_job, slot_files, start_daemon
from tests.support.tmpfs import small_tmpfs


@contextlib.contextmanager
def unreadable(directory: Path) -> Iterator[None]:
    """Replace a directory with a regular file, which not even root can list."""
    moved = directory.rename(directory.with_name("moved"))
    directory.touch()
    try:
        yield
    finally:
        directory.unlink()
        moved.rename(directory)


def memory_only_cluster(zygote: Zygote, redundancy: str) -> Cluster:
    cluster = Cluster(2, zygote=zygote, redundancy=redundancy)
    for node in cluster.nodes.values():
        node.dirs.more["durable_dir"] = "off"
    return cluster


def gc(daemon: Daemon, job: str, **options: bool) -> GcReply:
    reply = daemon.request(GcRequest(job=job, **options), timeout=100)
    assert isinstance(reply, GcReply)
    return reply


# With `run_job` defaults a slot takes 2 MiB, a job has three, and 1 MiB is reserved.


@pytest.mark.parametrize("finish", [False, True])
def test_spare_slots_are_freed_first(run_dirs: RunDirs, node_zygote: Zygote, finish: bool) -> None:
    with small_tmpfs(run_dirs.shm, "10m"), start_daemon(run_dirs, node_zygote, durable=not finish):
        run_job(run_dirs, "first", finish=finish)
        run_job(run_dirs, "second")
        assert len(slot_files(run_dirs, "first")) == 1
        assert run_job(run_dirs, "first") == 2
        assert resumed_step(run_dirs, "second") == 2


@pytest.mark.parametrize(("finish", "restart"), [(False, False), (False, True), (True, False), (True, True)])
def test_new_job_is_denied_without_a_durable_tier(
    run_dirs: RunDirs, node_zygote: Zygote, finish: bool, restart: bool
) -> None:
    with small_tmpfs(run_dirs.shm, "8m"), start_daemon(run_dirs, node_zygote, durable=False) as daemon:
        run_job(run_dirs, "first", finish=finish)
        if restart:
            daemon.restart()
        with pytest.raises(NoRoom) as denied:
            run_job(run_dirs, "second")
        assert re.search(r"= 7\.\d\d MiB, .* [56]\.\d\d MiB available", denied.value.message)
        assert re.search(
            r"job first holds 2\.\d\d MiB \(step 2 of fencing epoch 1 exists only in memory\)", denied.value.message
        )
        assert "set durable_dir" in str(denied.value)
        assert "--force" not in str(denied.value)
        assert resumed_step(run_dirs, "first") == 2


@pytest.mark.parametrize("restart", [False, True])
def test_idle_job_is_persisted_before_eviction(run_dirs: RunDirs, node_zygote: Zygote, restart: bool) -> None:
    with small_tmpfs(run_dirs.shm, "8m"), start_daemon(run_dirs, node_zygote) as daemon:
        run_job(run_dirs, "first")
        if restart:
            daemon.restart()
        run_job(run_dirs, "second")
        assert not slot_files(run_dirs, "first")
        assert run_job(run_dirs, "first") == 2  # the fetch needs memory too
        assert resumed_step(run_dirs, "second") == 2
        assert daemon.status().counters["internal_errors"] == 0


def test_unreadable_durable_tier_prevents_eviction(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    with small_tmpfs(run_dirs.shm, "8m"), start_daemon(run_dirs, node_zygote):
        run_job(run_dirs, "first", save=[2])
        with unreadable(run_dirs.durable / "first"), pytest.raises(NoRoom, match=r"job first holds .* only in memory"):
            run_job(run_dirs, "second")
        assert slot_files(run_dirs, "first")


def test_running_job_keeps_its_slots(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    with small_tmpfs(run_dirs.shm, "10m"), start_daemon(run_dirs, node_zygote):
        run_job(run_dirs, "first")
        with attempt(run_dirs, "first"), pytest.raises(NoRoom, match=r"job first holds 6\.\d\d MiB \(running\)"):
            run_job(run_dirs, "second")


def test_hopeless_request_frees_nothing(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    with start_daemon(run_dirs, node_zygote):
        run_job(run_dirs, "first")
        with pytest.raises(NoRoom, match="would not be enough"):
            run_job(run_dirs, "second", nbytes=MIB << 20)
        assert len(slot_files(run_dirs, "first")) == 3


def test_gc_needs_force_for_the_only_checkpoint(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    with start_daemon(run_dirs, node_zygote, durable=False) as daemon:
        run_job(run_dirs, "job")
        for reply in (gc(daemon, "job"), gc(daemon, "job", dry_run=True)):
            assert reply.bytes == 0
            assert "kept, step 2 of fencing epoch 1 exists only in memory" in reply.lines[0]
        assert gc(daemon, "job", dry_run=True, force=True).bytes > 0
        assert resumed_step(run_dirs, "job") == 2
        assert gc(daemon, "job", force=True).bytes > 0
        with pytest.raises(NothingRestorable):
            resumed_step(run_dirs, "job")


def test_gc_persists_and_ignores_an_incomplete_step(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    with start_daemon(run_dirs, node_zygote) as daemon:
        with start_of(run_dirs, 2, secrets.token_hex(16)) as ranks:
            train(ranks, 1, 2)
            ranks[0].snapshot(3)
            for rank in ranks:
                rank.leave()
        assert gc(daemon, "gpt").bytes > 0
        assert not slot_files(run_dirs, "gpt")
        assert look_for(run_dirs.durable, "step-2.e1")


def test_gc_notices_a_deleted_durable_checkpoint(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    with start_daemon(run_dirs, node_zygote) as daemon:
        run_job(run_dirs, "job", save=[1, 2])
        shutil.rmtree(run_dirs.durable / "job" / "step-2.e1")
        gc(daemon, "job")
        assert resumed_step(run_dirs, "job") == 2


@pytest.mark.parametrize("tier", ["working", "broken", "off"])
def test_expiry_persists_first_or_logs_the_loss(run_dirs: RunDirs, node_zygote: Zygote, tier: str) -> None:
    with start_daemon(run_dirs, node_zygote, durable=False):
        run_job(run_dirs, "job")
    if tier == "broken":
        (run_dirs.durable / "job").touch()
    with start_daemon(run_dirs, node_zygote, durable=tier != "off", memory_retention="1 ms") as daemon:
        event = "expiry_postponed" if tier == "broken" else "swept"
        wait_until(lambda: f"event={event} job=job" in daemon.log, event)
        assert bool(re.search(r"event=checkpoint_discarded .*step 2 ", daemon.log)) == (tier == "off")
        if tier != "off":
            assert resumed_step(run_dirs, "job") == 2


@pytest.mark.parametrize("shared", [True, False])
def test_gc_in_a_cluster_persists_every_rank(node_zygote: Zygote, shared: bool) -> None:
    with Cluster(2, zygote=node_zygote, shared=shared, durable_every="1 h") as cluster:
        first = cluster.launch(list(cluster.nodes), steps=1_000_000, pause=0.02)
        committed = first.wait_committed(3)
        first.kill()
        for node in cluster.nodes.values():
            wait_until(lambda node=node: gc(node.daemon, "job").bytes > 0, "the job is freed", pause=0.2, timeout=60)
            assert not slot_files(node.dirs, "job")
        second = cluster.launch(list(cluster.nodes), steps=1_000_000, pause=0.02)
        assert second.resumed() >= committed
        assert second.source == "durable"


def test_gc_keeps_shards_while_another_daemon_is_down(node_zygote: Zygote) -> None:
    with memory_only_cluster(node_zygote, "none") as cluster:
        first = cluster.launch(list(cluster.nodes), steps=1_000_000, pause=0.02)
        first.wait_committed(3)
        first.kill()
        cluster["node-b"].daemon.terminate()
        node = cluster["node-a"]
        wait_until(lambda: "unreachable nodes: node-b" in gc(node.daemon, "job").lines[0], "gc names node-b", pause=0.2)
        assert slot_files(node.dirs, "job")
        node.baftd("gc", "--job", "job", "--force")
        assert not slot_files(node.dirs, "job")


@pytest.mark.parametrize("redundancy", ["peer", "parity"])
def test_replicas_reclaim_spare_slots(node_zygote: Zygote, tmp_path: Path, redundancy: str) -> None:
    with small_tmpfs(tmp_path / "memory", "64m", options="mode=700") as memory:
        cluster = memory_only_cluster(node_zygote, redundancy)
        dirs = cluster["node-b"].dirs
        dirs.shm.rmdir()
        dirs.shm = memory / "shm"
        dirs.shm.mkdir(mode=0o700)
        with cluster, contextlib.ExitStack() as stack:
            run_job(dirs, "idle")
            ranks = [WireRank(node.dirs, rank, 2, "a" * 32) for rank, node in enumerate(cluster.nodes.values())]
            for rank in ranks:
                stack.callback(rank.close)
                rank.hello()
            together(ranks, WireRank.resume)
            train(ranks, 1, 0)  # allocate the slots only
            (memory / "ballast").write_bytes(bytes(shutil.disk_usage(memory).free - MIB))
            train(ranks, 1, 1)
            wait_until(lambda: cluster.committed("node-a", "gpt", tier="peer") == 1, "step 1 is replicated")
            assert len(slot_files(dirs, "idle")) == 1
            assert resumed_step(dirs, "idle") == 2
