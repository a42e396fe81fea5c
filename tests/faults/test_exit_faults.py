"""Kill or terminate ranks on two nodes at each phase of a step, with and without data-parallel replicas.

Each case adds a row to the table in README.md.
"""

from __future__ import annotations

import signal
import time
from functools import partial

import pytest

from baftd.memory.control import ControlPage
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import look_for, wait_until
from scripts.harness.zygote import Zygote
from tests.faults.injection import NODE_NAMES
from tests.faults.matrix import DEATHS, EXIT_PHASES, EXIT_ROWS, EXIT_STEP, STUCK, TERMINATION
from tests.support.fault_table import Row

pytestmark = pytest.mark.slow


def has_copied(cluster: Cluster, job: str) -> bool:
    """Return whether rank 1, on node-b, has copied all of its newest snapshot into its slot."""
    (path,) = look_for(cluster["node-b"].dirs.shm, f"{job}/rank-00001.control")
    with ControlPage.open(path) as page:
        return page.get("bytes_copied") == page.get("bytes_total")


@pytest.mark.full
def test_an_exit_loses_a_step_only_if_a_partial_snapshot_has_no_replica(node_zygote: Zygote, rows: list[Row]) -> None:
    """Each case is a separate job. Surviving ranks get SIGTERM, as they would from a launcher."""
    with Cluster(2, zygote=node_zygote, durable_every="1 h") as cluster:
        for number, (fault, phase) in enumerate(sorted(EXIT_ROWS)):
            job, replicas = f"job-{number}", DEATHS.get(fault, False)
            first = cluster.launch(NODE_NAMES, steps=8, job=job, replicas=replicas, each=EXIT_PHASES[phase])
            for rank, options in zip(first.ranks, EXIT_PHASES[phase], strict=True):
                if options is STUCK:
                    rank.wait_for("stuck")
            if fault != TERMINATION[0]:
                if EXIT_PHASES[phase][1] is STUCK:
                    wait_until(partial(has_copied, cluster, job), "its snapshot is copied")
                    first.ranks[1].process.kill()
                assert first.ranks[1].wait() == -signal.SIGKILL
            survivors = [rank for rank in first.ranks if rank.process.poll() is None]
            for rank in survivors:
                rank.process.terminate()
            assert {rank.wait() for rank in survivors} == {-signal.SIGTERM}
            since = time.monotonic()
            again = cluster.launch(NODE_NAMES, steps=8, job=job, replicas=replicas)
            at = again.resumed()
            seconds = time.monotonic() - since
            again.finish()
            rows.append(Row(fault, phase, "end", EXIT_STEP - at, again.source, seconds))
            lost = int((fault, phase) == ("a rank without replicas dies", "a rank computes"))
            assert EXIT_STEP - at == lost, f"{fault} while {phase}: resumed from step {at}"
