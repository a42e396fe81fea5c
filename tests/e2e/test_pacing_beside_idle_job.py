"""A job is paced by the memory that it will have once an idle job's has been freed."""

import subprocess
import sys

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.zygote import Zygote
from tests.support.lockstep import PROGRAMS, LockstepJob

CRASHING_JOB = """
import os, numpy as np, baft_client
ckpt = baft_client.attach_arrays("idle", {"w": np.ones(6 << 20, np.uint8)})
ckpt.resume()
ckpt.step()
ckpt.save()
os._exit(0)
"""


def test_replication_continues(node_zygote):
    settings = {"memory_limit": "31 MiB", "durable_every": "1 h", "overhead_budget": "100%", "redundancy": "peer"}
    with Zygote("lockstep_trainer", path=[PROGRAMS]) as ranks, Cluster(2, zygote=node_zygote, **settings) as cluster:
        nodes = [node.dirs for node in cluster.nodes.values()]
        subprocess.run([sys.executable, "-c", CRASHING_JOB], env=nodes[0].environ(), timeout=60, check=True)
        replicated = set()

        def has_replicated_repeatedly():
            replicated.add(cluster.committed("node-a", tier="peer"))
            return len(replicated - {0}) >= 3

        with LockstepJob(ranks, nodes, rows=24 << 10) as job:  # 6 MiB for each rank
            wait_until(lambda: cluster.committed("node-a"), lambda: job.output, timeout=60, pause=0.1)
            assert "each snapshot waits until the previous one is replicated" in cluster["node-a"].daemon.log
            wait_until(has_replicated_repeatedly, lambda: job.output, timeout=60, pause=0.1)
