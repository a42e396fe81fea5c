"""Placement and priority of the threads that digest device shards."""

from __future__ import annotations

import asyncio
import os
import threading
from pathlib import Path

import pytest

from baftd.daemon.runtime.workers import WorkerPools
from baftd.memory.numa import bound_node, node_cpus, run_on_node


def write_node(directory: Path, node: int, cpus: str) -> None:
    (directory / f"node{node}").mkdir()
    (directory / f"node{node}" / "cpulist").write_text(f"{cpus}\n")


@pytest.mark.parametrize(("text", "cpus"), [("0-2,8,10-11", {0, 1, 2, 8, 10, 11}), ("", set())])
def test_cpu_lists_are_parsed(tmp_path: Path, text: str, cpus: set[int]) -> None:
    write_node(tmp_path, 1, text)
    assert node_cpus(1, tmp_path) == cpus


def test_thread_is_restricted_only_to_cpus_that_it_may_use(tmp_path: Path) -> None:
    allowed = os.sched_getaffinity(0)
    write_node(tmp_path, 0, str(min(allowed)))
    write_node(tmp_path, 1, str(max(allowed) + 1))
    for node, expected in ((0, {min(allowed)}), (1, allowed), (-1, allowed)):
        with run_on_node(node, tmp_path):
            assert os.sched_getaffinity(0) == expected
        assert os.sched_getaffinity(0) == allowed


def test_eight_ranks_are_digested_at_once_at_normal_priority(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("baftd.daemon.runtime.workers.usable_cores", lambda: 16)
        workers = WorkerPools()
    barrier = threading.Barrier(8)

    def digest() -> tuple[int, int]:
        barrier.wait(30)
        return os.getpriority(os.PRIO_PROCESS, threading.get_native_id()), os.sched_getscheduler(0)

    async def digest_all() -> list[tuple[int, int]]:
        return await asyncio.gather(*(workers.digest_device_shard(digest) for _ in range(8)))

    try:
        assert set(asyncio.run(digest_all())) == {(os.getpriority(os.PRIO_PROCESS, 0), os.sched_getscheduler(0))}
    finally:
        workers.close()


@pytest.mark.parametrize(
    ("lists", "node"), [(("0-1", "2-3"), 1), (("0-2", "3"), -1), (("", "0-3"), -1), (("0-1", "2-3", "junk"), 1)]
)
def test_a_process_is_bound_only_to_one_of_several_nodes(tmp_path, monkeypatch, lists, node):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {2, 3})
    for index, text in enumerate(lists):
        (tmp_path / f"node{index}").mkdir()
        (tmp_path / f"node{index}" / "cpulist").write_text(f"{text}\n")
    assert bound_node(tmp_path) == node
