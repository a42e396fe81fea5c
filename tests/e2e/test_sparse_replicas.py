"""Two real nodes replicate sparse tables as patches, and a replaced node resumes from such a replica."""

from __future__ import annotations

import subprocess
import sys

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.zygote import Zygote

pytestmark = pytest.mark.slow

TABLE_BYTES = 12 << 20
PROGRAM = f"""
import os, sys
import numpy as np
from baft_client import attach_arrays

def initial():
    return np.random.default_rng(int(os.environ["RANK"])).random(({TABLE_BYTES} // 256, 64), dtype=np.float32)

def update(table, step):
    table[np.random.default_rng(step).choice(len(table), len(table) // 100)] += 1

table, expected = initial(), initial()
ckpt = attach_arrays("job", {{"table": table}})
step = ckpt.resume()
for earlier in range(step):
    update(expected, earlier)
print(step, np.array_equal(table, expected), flush=True)
for _ in sys.stdin:
    with ckpt.update():
        update(table, step)
    ckpt.step()
    ckpt.save(durable=False)
    step += 1
"""


def launch(cluster: Cluster, nodes: list[str], attempt: int) -> list[subprocess.Popen[str]]:
    return [
        subprocess.Popen(
            [sys.executable, "-c", PROGRAM],
            env={**cluster[node].dirs.environ(incarnation=f"{attempt:032x}"), "RANK": str(rank), "WORLD_SIZE": "2"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            bufsize=1,
        )
        for rank, node in enumerate(nodes)
    ]


def stop(ranks: list[subprocess.Popen[str]]) -> None:
    for rank in ranks:
        rank.kill()
        rank.communicate()


def test_a_replaced_node_resumes_from_a_patched_replica(node_zygote: Zygote) -> None:
    with Cluster(2, zygote=node_zygote, durable_every="1 h", overhead_budget="100%") as cluster:
        ranks = launch(cluster, ["node-a", "node-b"], 1)
        try:
            for step in range(1, 5):
                for rank in ranks:
                    rank.stdin.write("step\n")
                wait_until(lambda step=step: cluster.committed("node-a", tier="peer") == step, "replicas", timeout=60)
            sent = cluster["node-b"].daemon.status().jobs[0].counters["copy_bytes_sent"]
            assert TABLE_BYTES < sent < 1.05 * TABLE_BYTES
            replacement = cluster.replace("node-b")
        finally:
            stop(ranks)
        ranks = launch(cluster, ["node-a", replacement.name], 2)
        try:
            assert [rank.stdout.readline() for rank in ranks] == ["4 True\n"] * 2
        finally:
            stop(ranks)
