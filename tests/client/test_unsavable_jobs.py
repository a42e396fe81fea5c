"""A new job that cannot be saved stops in its first steps. One that is under way, or has an outage, does not."""

from __future__ import annotations

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from baft_client import attach_arrays
from baft_client.arrays import ArrayCheckpointer
from baft_client.policy import EARLIEST_STOP, FIRST_STEPS
from baftd.errors import NotSavable, StateTreeError
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from tests.support.tmpfs import small_tmpfs

MIB = 1 << 20


def attach(dirs: RunDirs, nbytes: int, accept: str = "none", **options: Any) -> ArrayCheckpointer:
    return attach_arrays("job", {"w": np.zeros(nbytes // 8)}, settings=dirs.settings(accept=accept), **options)


def train(ckpt: ArrayCheckpointer, steps: int) -> None:
    for _ in range(steps):
        ckpt.fence()
        ckpt.step()


def assert_stops(ckpt: ArrayCheckpointer, text: str, **options: Any) -> None:
    with closing(ckpt):
        ckpt.resume(**options)
        train(ckpt, EARLIEST_STOP - 1)
        with pytest.raises(NotSavable, match=text):
            train(ckpt, 1)


def test_slots_that_do_not_fit_stop_every_launch_unless_accepted(run_dirs: RunDirs, node_zygote: Any) -> None:
    with Daemon(run_dirs, zygote=node_zygote, memory_limit="8 MiB"):
        for _ in range(2):
            assert_stops(attach(run_dirs, 6 * MIB), "Raise memory_limit(?s:.*)BAFTD_ACCEPT=slots_do_not_fit")
        with closing(attach(run_dirs, 6 * MIB, "slots_do_not_fit")) as ckpt:
            ckpt.resume()
            train(ckpt, FIRST_STEPS)


def test_directory_that_cannot_be_created_stops_the_job(run_dirs: RunDirs, node_zygote: Any, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with Daemon(run_dirs, zygote=node_zygote, durable_dir=str(tmp_path / "file" / "durable")):
        assert_stops(attach(run_dirs, MIB), "not writable(?s:.*)durable_unusable", fresh=True)


@pytest.mark.full
@pytest.mark.parametrize("fault", ["small", "full", "read-only"])
def test_unusable_disk_stops_only_a_new_job(run_dirs: RunDirs, tmp_path: Path, fault: str) -> None:
    with small_tmpfs(tmp_path / "disk", "8m") as disk, Daemon(run_dirs, durable_dir=str(disk)):
        with attach(run_dirs, MIB) as ckpt:
            ckpt.resume()
            train(ckpt, FIRST_STEPS + 1)
        if fault == "read-only":
            subprocess.run(["mount", "-o", "remount,ro", str(disk)], check=True, timeout=30)
        else:
            space = os.statvfs(disk)
            (disk / "other").write_bytes(bytes(space.f_bavail * space.f_frsize - (3 * MIB // 2) * (fault == "small")))
        with closing(attach(run_dirs, MIB)) as ckpt:
            assert ckpt.resume() == FIRST_STEPS + 1
            train(ckpt, FIRST_STEPS)
        new = attach_arrays("new", {"w": np.zeros(MIB // 8)}, settings=run_dirs.settings())
        assert_stops(new, "too small" if fault == "small" else "not writable")


@pytest.mark.full
def test_outage_of_the_daemon_stops_nothing(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable)) as daemon, attach(run_dirs, MIB) as ckpt:
        ckpt.resume()
        daemon.kill()
        wait_until(lambda: ckpt.session._state.outages, "the outage")
        train(ckpt, 10)
        daemon.restart()
        train(ckpt, 10)
        assert ckpt.save().tier == "durable"


def nested(depth: int) -> list[Any]:
    return [nested(depth - 1)] if depth else []


@pytest.mark.sample(1)
@pytest.mark.parametrize(("value", "text"), [(nested(65), "nested deeper than 64"), (print, "builtin_function")])
def test_extra_that_cannot_be_encoded_stops_the_job(run_dirs: RunDirs, node_zygote: Any, value: Any, text: str) -> None:
    with Daemon(run_dirs, zygote=node_zygote):
        assert_stops(attach(run_dirs, 64, extra={"odd": value}), text)


def resume_ranks(stack: ExitStack, cluster: Cluster, sizes: list[int]) -> list[ArrayCheckpointer]:
    """Attach one rank on each node, all in this process."""
    ranks = [
        stack.enter_context(closing(attach(node.dirs, size, rank=rank, world=len(sizes), incarnation="1" * 32)))
        for rank, (node, size) in enumerate(zip(cluster.nodes.values(), sizes, strict=True))
    ]
    with ThreadPoolExecutor(len(ranks)) as pool:
        list(pool.map(ArrayCheckpointer.resume, ranks))
    return ranks


@pytest.mark.full
def test_all_ranks_stop_at_the_same_step_with_the_cause(node_zygote: Any) -> None:
    with Cluster(2, zygote=node_zygote, memory_limit="32 MiB") as cluster, ExitStack() as stack:
        healthy, large = resume_ranks(stack, cluster, [MIB, 24 * MIB])
        for ckpt in (large, healthy) * EARLIEST_STOP:
            train(ckpt, 1)
        wait_until(lambda: healthy._policy._stops, "the notice")
        with pytest.raises(NotSavable, match="on rank 1, not enough shared memory"):
            train(healthy, 1)
        with pytest.raises(NotSavable, match="it: not enough shared memory"):
            train(large, 1)


@pytest.mark.full
def test_memory_that_waits_for_an_outage_stops_nothing(run_dirs: RunDirs, tmp_path: Path) -> None:
    mount = ExitStack()
    disk = mount.enter_context(small_tmpfs(tmp_path / "disk", "64m"))
    with mount, Daemon(run_dirs, durable_dir=str(disk), memory_limit="18 MiB"):
        with attach(run_dirs, 6 * MIB, "durable_unusable") as first:
            first.resume()
            train(first, 1)
            first.save()
            second = attach_arrays("new", {"w": np.zeros(6 * MIB // 8)}, settings=run_dirs.settings())
            second.resume()
            subprocess.run(["umount", "-l", str(disk)], check=True, timeout=30)
            train(first, 1)
            first.save(durable=False)
            first.close()
        with closing(second):
            train(second, 2 * EARLIEST_STOP)
            assert not second.session.taken(1)
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", str(disk)], check=True, timeout=30)


def test_shared_containers_that_exceed_the_limit_are_refused_at_once(run_dirs: RunDirs, node_zygote: Any) -> None:
    halves: list[Any] = [0]
    for _ in range(40):
        halves = [halves, halves]
    with Daemon(run_dirs, zygote=node_zygote), pytest.raises(StateTreeError, match=r"extra: .* exceed the limit"):
        attach(run_dirs, 64, extra={"halves": halves})


@pytest.mark.full
def test_shared_directory_must_hold_the_shards_of_all_nodes(node_zygote: Any, tmp_path: Path) -> None:
    with ExitStack() as stack:
        cluster = Cluster(0, zygote=node_zygote)
        cluster.durable = stack.enter_context(small_tmpfs(tmp_path / "disk", "6m"))
        cluster.add()
        cluster.add()
        stack.enter_context(cluster)
        first, second = resume_ranks(stack, cluster, [2 * MIB, 2 * MIB])
        for ckpt in (first, second) * EARLIEST_STOP:
            train(ckpt, 1)
        with pytest.raises(NotSavable, match=r"too small\. A checkpoint takes at least 4\.0"):
            train(first, 1)
