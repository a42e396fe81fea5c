"""Write and restore checkpoints that are spread over one durable directory per node."""

from __future__ import annotations

import contextlib
import re
import signal
from pathlib import Path

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import look_for, wait_until
from scripts.harness.zygote import Zygote
from tests.support.tmpfs import small_tmpfs

pytestmark = pytest.mark.slow

FOREVER = 1_000_000
PLACES = ["node-a", "node-b"]


def steps(disk: Path) -> list[int]:
    """Those that are named complete in a durable directory, where each lies in `step-<step>.e<epoch>`."""
    found = look_for(disk, "MANIFEST")
    return sorted(int(path.parent.name.removeprefix("step-").split(".")[0]) for path in found)


def test_ranks_change_places_after_all_memory_is_lost(node_zygote: Zygote) -> None:
    with Cluster(2, zygote=node_zygote, shared=False, node_lease="1 s", durable_every="5 steps") as cluster:
        first = cluster.launch(PLACES, steps=FOREVER, pause=0.01)
        wait_until(
            lambda: all(steps(cluster[node].dirs.durable) for node in PLACES), "a durable step in both directories"
        )
        for node in PLACES:
            cluster[node].die()
        durable = min(steps(cluster[node].dirs.durable)[-1] for node in PLACES)
        for node in PLACES:
            cluster[node].daemon.start()
        assert (
            "rank 1: not read: it is stored on node node-b" in cluster["node-a"].baftd("verify", "--job", "job").output
        )
        assert "node node-b, /" in cluster["node-a"].baftd("restore", "--job", "job", "--dry-run").output
        second = cluster.launch(["node-b", "node-a"], steps=first.committed + 20)
        assert second.resumed() >= durable
        for node in PLACES:
            assert cluster[node].daemon.status().counters["bulk_fetched"] > 0, f"{node} has fetched nothing"
        second.finish()


@pytest.mark.full
def test_what_was_given_up_is_durable_after_the_next_start(node_zygote: Zygote) -> None:
    """The job ends while a step is written, and goes on from it. All are told to end at once: then it stays in both."""
    with Cluster(2, zygote=node_zygote, shared=False, durable_every="1 h", durable_rate="2 MB/s") as cluster:
        first = cluster.launch(PLACES, steps=FOREVER, elements=200_000, each=[{"stuck_at": 12}] * 2)
        for rank in first.ranks:
            rank.wait_for("stuck")
        first.ranks[0].process.terminate()
        wait_until(lambda: look_for(cluster["node-b"].dirs.durable, "*.safetensors"), "a part is being written")
        first.kill()
        second = cluster.launch(PLACES, steps=FOREVER, elements=200_000, each=[{"wait_at": "resumed"}] * 2)
        resumed = {rank.wait_for("resumed")["step"] for rank in second.ranks}
        wait_until(lambda: "durable_write_canceled" in cluster["node-b"].daemon.log, "the write is canceled")
        for rank in second.ranks:
            rank.process.terminate()
        assert [rank.wait() for rank in second.ranks] == [-signal.SIGTERM] * 2
        assert [set(steps(cluster[node].dirs.durable)) for node in PLACES] == [resumed] * 2


@pytest.mark.full
def test_what_is_damaged_on_another_disk_is_not_taken(node_zygote: Zygote) -> None:
    with Cluster(2, zygote=node_zygote, shared=False, node_lease="1 s", durable_every="5 steps") as cluster:
        disks = [cluster[node].dirs.durable for node in PLACES]
        first = cluster.launch(PLACES, steps=FOREVER, pause=0.01)
        wait_until(lambda: all(len(steps(disk)) > 1 for disk in disks), "two durable steps in both directories")
        for node in PLACES:
            cluster[node].die()
        good, *_, newest = sorted({*steps(disks[0])} & {*steps(disks[1])})
        for step in steps(disks[1]):
            if step > good:
                (shard,) = look_for(disks[1], f"step-{step}.e1/*.safetensors")
                data = bytearray(shard.read_bytes())
                data[len(data) // 2] ^= 1
                shard.write_bytes(data)
        for node in PLACES:
            cluster[node].daemon.start()
        second = cluster.launch(["node-b", "node-a"], steps=first.committed + 20)
        assert second.finish() == good < newest
        assert "bad_source" in cluster["node-a"].daemon.log + cluster["node-b"].daemon.log


def fill(disk: Path) -> None:
    """Until nothing more fits."""
    with (disk / "ballast").open("ab", buffering=0) as ballast, contextlib.suppress(OSError):
        while True:
            ballast.write(bytes(4096))


@pytest.mark.full
def test_a_disk_that_is_full_and_has_room_again(node_zygote: Zygote, tmp_path: Path) -> None:
    """Steps are given up for all, and both daemons say whose disk it is; later each keeps the newest step alone."""
    with small_tmpfs(tmp_path / "disk", "4m") as disk:
        cluster = Cluster(
            2, zygote=node_zygote, shared=False, node_lease="1 s", durable_every="5 steps", durable_keep="1"
        )
        cluster["node-b"].dirs.more["durable_dir"] = str(disk)
        with cluster:
            other = cluster["node-a"].dirs.durable
            start = cluster.launch(PLACES, steps=FOREVER, pause=0.03)
            wait_until(lambda: bool(steps(disk)), "a durable step")

            def both_say() -> bool:
                fill(disk)  # again: a write that fails leaves its room
                logs = [cluster[node].daemon.log for node in PLACES]
                return all(re.search(r"durable_write_failed.*node node-b: .*full", log) for log in logs)

            wait_until(both_say, "both say whose disk is full")
            at = start.committed
            (disk / "ballast").unlink()
            wait_until(lambda: max(steps(other), default=0) > at, "a step is durable again")
            start.kill()
            wait_until(
                lambda: len(steps(disk)) == 1 and steps(disk) == steps(other),
                lambda: f"the newest step alone in both: {steps(disk)}, {steps(other)}",
            )
