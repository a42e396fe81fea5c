"""Real frameworks under `baftd run --nnodes --unattended`, on nodes with their own network namespaces."""

from __future__ import annotations

import re
import time
from collections.abc import Callable

import pytest

from scripts.harness.cluster import Cluster, Node
from scripts.harness.daemon import wait_until
from scripts.harness.zygote import Zygote
from tests.e2e.test_replaced_nodes import digests, events, running
from tests.support.programs import unattended_job as program

TIMEOUT, OUTAGE = 900, 60

pytestmark = [pytest.mark.full, pytest.mark.timeout(2400)]


def messages(nodes: list[Node]) -> str:
    lines = [(node, line) for node in nodes for line in (node.dirs.base / "job.log").read_text().splitlines()]
    return "\n".join(f"{node.name}: {line}" for node, line in lines if line.startswith("baftd"))


def hang_second_node(nodes: list[Node]) -> Node:
    """Make the node with node rank 1 hang, and let the job begin."""

    def second() -> Node | None:
        return next((event["node"] for event in events(nodes, "job", "resumed") if event["node_rank"] == 1), None)

    wait_until(second, lambda: messages(nodes), timeout=TIMEOUT)
    (second().dirs.base / "hang").touch()
    for node in nodes:
        (node.dirs.base / "job.go").touch()
    return second()


@pytest.mark.parametrize("framework", ["torch", "mindspore"])
def test_a_job_gets_through_a_hang_an_outage_and_a_nan(framework: str, node_zygote: Zygote) -> None:
    def wait_for(condition: Callable[[], object]) -> None:
        wait_until(
            lambda: condition() or any(run.poll() for run in runs.values()), lambda: messages(nodes), timeout=TIMEOUT
        )
        assert condition(), messages(nodes)

    with Cluster(3, zygote=node_zygote, network=True) as cluster:
        nodes = list(cluster.nodes.values())
        for node in nodes:
            (node.dirs.base / "reference.go").touch()
        with running(nodes[:2], framework, "reference", script=program.__file__) as runs:
            assert [run.wait(TIMEOUT) for run in runs.values()] == [0, 0]
        expected = digests(nodes, "reference")
        assert len(events(nodes, "reference", "resumed")) == len(expected) == (4 if framework == "torch" else 2)

        for node in nodes:
            (node.dirs.base / "outage").touch()
        with running(nodes, framework, "job", "--unattended", script=program.__file__) as runs:
            hanging = hang_second_node(nodes)
            healthy = [node for node in nodes if node is not hanging]
            wait_for(lambda: events(nodes, "job", "outage"))
            assert set(re.findall(r"node (\S+) is evicted", messages(nodes))) == {hanging.name}, messages(nodes)
            time.sleep(OUTAGE)
            (healthy[0].dirs.base / "nan").touch()
            for node in nodes:
                (node.dirs.base / "outage").unlink()
            wait_for(lambda: all(run.poll() == 0 for run in runs.values()))

        print(messages(nodes))
        assert digests(healthy, "job") == expected
        assert len(events([hanging], "job", "resumed")) == len(expected), "half of the ranks, in two attempts"
        last_start = events(nodes, "job", "resumed")[-1]
        assert last_start["at"] > events(nodes, "job", "nan")[-1]["at"]
        assert program.FAULTS["hang"] < last_start["resumed"] <= program.FAULTS["nan"]


def test_the_stalled_one_of_two_jax_ranks_is_named(node_zygote: Zygote) -> None:
    with Cluster(2, zygote=node_zygote, network=True) as cluster:
        nodes = list(cluster.nodes.values())
        options = ["--hang-timeout", "15s", "--max-restarts", "0"]
        with running(nodes, "jax", "job", *options, script=program.__file__) as runs:
            hanging = hang_second_node(nodes)
            assert all(run.wait(TIMEOUT) for run in runs.values())
        print(messages(nodes))
        for node in nodes:
            named = re.findall(r"rank (\d) \(pid \d+\) on node (\S+) stalled", messages([node]))
            assert set(named) == {("1", hanging.name)}
