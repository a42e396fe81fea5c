"""One `baftd run` on each of two nodes, whose ranks wait for each other in every step."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.numpy_trainer import state_digest
from scripts.harness.zygote import Zygote
from tests.support.supervised import SupervisedRun, trainer

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]

LaunchAll = Callable[..., list[SupervisedRun]]


@pytest.fixture
def launch_all(node_zygote: Zygote) -> Iterator[LaunchAll]:
    with Cluster(2, zygote=node_zygote) as cluster, contextlib.ExitStack() as stack:

        def start(**options: Any) -> list[SupervisedRun]:
            command, runs = trainer(barrier=str(cluster.base), **options), []
            for rank, node in enumerate(cluster.nodes.values()):
                env = {"RANK": str(rank), "WORLD_SIZE": "2", "BAFTD_INCARNATION": "1" * 32}
                runs.append(SupervisedRun(node.dirs, command, "--hang-timeout=7s", env=env))
                stack.callback(runs[-1].close)
            return runs

        yield start


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("paused", ""),
        ("stop", "rank 1 .*(probably stalled|stalled: stopped by a signal)|its attempt on node node-b has ended"),
        ("kill", "has stopped making steps, and its attempt on node node-b has ended"),
    ],
)
def test_a_fault_on_the_other_node(fault: str, message: str, launch_all: LaunchAll) -> None:
    runs = launch_all(steps=8, paused=16, faults=[[fault, 5, 1]])
    assert [run.wait() for run in runs] == [0, 0]
    print(*(run.output for run in runs), sep="\n")
    assert re.search(message, runs[0].output)
    for rank, run in enumerate(runs):
        assert run.events("finished")[-1]["digest"] == state_digest(8, rank)
        assert ("Restart 1" in run.output) == (fault != "paused")
        assert "step 8 of job demo is durable" in run.output


def test_nodes_that_are_terminated_one_by_one_both_save(launch_all: LaunchAll) -> None:
    runs = launch_all()
    for run in runs:
        run.wait_for("training")
    for run in runs:
        run.process.terminate()
        run.wait()
        assert "of job demo is durable" in run.output
