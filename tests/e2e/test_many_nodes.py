"""Thirty-two real daemons with NumPy trainers lose a node. The trainers check the state from which they resume."""

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.zygote import PRELOAD, Zygote
from tests.support.lockstep import PROGRAMS, TIMEOUT, LockstepJob

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]

STEP_SECONDS = 6
"""With steps of two seconds, the snapshots and their parity nearly saturate two cores, which other tests need too."""


def wait_for_replicas(cluster, step):
    wait_until(lambda: cluster.committed("node-b", tier="peer") >= step, f"replicas of step {step}", timeout=TIMEOUT)
    return cluster.committed("node-b", tier="peer")


@pytest.mark.parametrize(("redundancy", "lost"), [("auto", "node-a"), ("parity", "node-q")])
def test_the_job_resumes_exactly_after_a_lost_node(redundancy, lost):
    with (
        Zygote(*PRELOAD, "lockstep_trainer", path=[PROGRAMS]) as zygote,
        Cluster(32, zygote=zygote, keys=True, redundancy=redundancy) as cluster,
    ):

        def launch():
            return LockstepJob(zygote, [node.dirs for node in cluster.nodes.values()], step_seconds=STEP_SECONDS)

        with launch() as job:
            assert job.resumed() == 0
            replicated = wait_for_replicas(cluster, 5)
            cluster[lost].die()
        places = list(cluster.nodes)
        new = cluster.replace(lost)
        cluster.nodes = {node.name: node for node in (cluster.nodes.get(name, new) for name in places)}
        with launch() as job:
            resumed = job.resumed()
            assert resumed >= replicated
            wait_for_replicas(cluster, resumed + 2)
        assert {node.name for node in new.daemon.status().nodes if not node.alive} <= {lost}
        for node in cluster.nodes.values():
            assert "Traceback" not in node.daemon.log
