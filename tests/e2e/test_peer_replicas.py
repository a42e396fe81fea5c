"""Recover from the loss of nodes and their memory, using the replicas on other nodes."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import msgpack
import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import look_for, wait_until
from scripts.harness.zygote import Zygote
from tests.support.rank_launch import Ended, Launcher, losses

pytestmark = pytest.mark.slow

FOREVER = 1_000_000
"""Steps of a run that is ended."""
LARGE = 300_000
"""Elements of an array: at the least `copies_rate` a shard takes seconds."""


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("lost", "tier"),
    [
        pytest.param(["node-b"], "peer", id="one"),
        pytest.param(["node-a", "node-b"], "peer", id="two"),
        pytest.param(["node-a", "node-c"], "durable", id="two that hold the copies of each other"),
    ],
)
@pytest.mark.sample(1)
def test_lost_nodes_are_brought_back(node_zygote: Zygote, lost: list[str], tier: str) -> None:
    """Each pair of nodes holds the copies of the other. With both of them gone only the durable tier helps."""
    with Cluster(4, zygote=node_zygote, durable_every="40 steps", node_lease="2 s") as cluster:
        places = ["node-a", "node-a", "node-b", "node-c", "node-d"]
        first = cluster.launch(places, steps=FOREVER, pause=0.02)
        first.wait_committed(45)
        wait_until(lambda: cluster.committed("node-c", tier="durable") >= 40, "a durable step")
        wait_until(lambda: cluster.committed("node-c", tier="peer") > 41, "copies on other nodes")
        copied = cluster.committed("node-d", tier="peer")
        new = {name: cluster.replace(name).name for name in lost}
        first.kill()
        second = cluster.launch([new.get(name, name) for name in places], steps=first.committed + 10)
        went_on = second.finish()
        assert went_on >= copied if tier == "peer" else went_on % 40 == 0


@pytest.mark.full
def test_the_other_node_is_lost_before_the_next_start_has_made_a_step(node_zygote: Zygote) -> None:
    """The new node has brought its own ranks' shards, and keeps copies of the others' at once."""
    with Cluster(2, zygote=node_zygote, durable_every="1 h", node_lease="2 s") as cluster:
        first = cluster.launch(["node-a", "node-b"], steps=FOREVER, pause=0.02)
        first.wait_committed(5)
        wait_until(lambda: cluster.committed("node-a", tier="peer") >= 3, "copies on other nodes")
        new = cluster.replace("node-b")
        first.kill()
        second = cluster.launch(["node-a", new.name], steps=FOREVER, wait_at="resumed")
        went_on = second.resumed()
        wait_until(lambda: bool(look_for(new.dirs.shm, "rank-00000.copy-*.facts")), "a copy of the other rank")
        newer = cluster.replace("node-a").name
        second.kill()
        assert cluster.launch([newer, new.name], steps=went_on + 5).finish() == went_on


@pytest.mark.full
def test_a_daemon_starts_again_before_the_first_step_of_a_start(node_zygote: Zygote) -> None:
    """It was having copies made of what the start began from. The next step may be minutes away, and nobody else holds
    the shard of its rank: the node that did was lost."""

    def says(name: str) -> tuple[str | None, int, int] | None:
        loss = cluster[name].daemon.status().jobs[0].node_loss
        return (loss.tier, loss.step, loss.steps) if loss is not None else None

    with Cluster(3, zygote=node_zygote, durable_every="1 h", node_lease="2 s", copies_rate="4 MB/s") as cluster:
        places = ["node-a", "node-b", "node-c"]
        start = cluster.launch(places, steps=FOREVER, pause=0.2, elements=LARGE)
        wait_until(lambda: cluster.committed("node-c", tier="peer") >= 2, "copies on other nodes")
        places[0] = cluster.replace("node-a").name
        start.kill()
        start = cluster.launch(places, steps=FOREVER, wait_at="resumed", elements=LARGE)
        (safe,) = {rank.wait_for("resumed")["step"] for rank in start.ranks}
        cluster["node-c"].daemon.kill()
        cluster["node-c"].daemon.start()
        wait_until(lambda: {says(name) for name in places} == {("peer", safe, 0)}, "all to say that it is safe")
        places[2] = cluster.replace("node-c").name
        start.kill()
        start = cluster.launch(places, steps=FOREVER, wait_at="resumed", elements=LARGE)
        assert {rank.wait_for("resumed")["step"] for rank in start.ranks} == {safe}


@pytest.mark.full
def test_another_node_is_lost_where_all_ranks_have_moved(node_zygote: Zygote) -> None:
    """The nodes that are left hold the shards of the ranks they had, beside those of the ranks they have."""
    with Cluster(4, zygote=node_zygote, durable_every="1 h", node_lease="2 s") as cluster:
        first = cluster.launch(["node-a", "node-b", "node-c", "node-d"], steps=FOREVER, pause=0.02, replicas=True)
        first.wait_committed(5)
        wait_until(lambda: cluster.committed("node-b", tier="peer") >= 3, "copies on other nodes")
        new = cluster.replace("node-a").name
        first.kill()
        places = ["node-b", new, "node-d", "node-c"]
        second = cluster.launch(places, steps=FOREVER, wait_at="resumed", replicas=True)
        went_on = second.resumed()
        others = [cluster[name].dirs.shm for name in places[1:]]
        wait_until(lambda: any(look_for(shm, "rank-00000.copy-*.facts") for shm in others), "a copy of node-b's rank")
        places[0] = cluster.replace("node-b").name
        second.kill()
        assert cluster.launch(places, steps=went_on + 5, replicas=True).finish() == went_on


@pytest.mark.full
def test_the_other_node_is_lost_a_few_short_steps_later(node_zygote: Zygote) -> None:
    """Small state is all that is copied. The tensors of what the start began from stay until newer copies are there,
    though many steps are committed meanwhile."""
    with Cluster(2, zygote=node_zygote, redundancy="none", durable_every="1 h", node_lease="2 s") as cluster:
        first = cluster.launch(["node-a", "node-b"], steps=FOREVER, pause=0.05, replicas=True)
        first.wait_committed(20)
        new = cluster.replace("node-b").name
        first.kill()
        second = cluster.launch(["node-a", new], steps=FOREVER, pause=0.05, replicas=True)
        went_on = second.resumed()
        second.wait_committed(went_on + 5)
        newer = cluster.replace("node-a").name
        second.kill()
        assert cluster.launch([newer, new], steps=second.committed + 5, replicas=True).finish() >= went_on


@pytest.fixture(scope="module")
def launcher() -> Iterator[Launcher]:
    pytest.importorskip("torch")
    with Launcher() as found:
        yield found


@pytest.mark.timeout(180)
@pytest.mark.parametrize("redundancy", ["peer", "parity", "none", pytest.param("replicas", marks=pytest.mark.full)])
@pytest.mark.sample(1)
def test_a_lost_node_costs_no_random_numbers_and_no_data(
    node_zygote: Zygote, launcher: Launcher, tmp_path: Path, redundancy: str
) -> None:
    """DDP with dropout, buffers and a shuffled loader of each rank's own: the other nodes hold the weights, and of a
    shard only what differs is copied. So the next copy does not wait for `copies_every`: each step is safe that takes
    half a second, also beside whole copies and parity, which do wait."""
    steps, killed = 12, 6
    reference = launcher.run("ddp", 2, steps, tmp_path, env=os.environ, start="reference", no_baft="")
    reference.check()
    settings = {"durable_every": "1 h", "node_lease": "2 s", "copies_every": "1 h", "redundancy": redundancy}
    with Cluster(2, zygote=node_zygote, **settings) as cluster:
        names = ["node-a", "node-b"]
        kept: list[float] = []

        def run(start: str, **more: str) -> Ended:
            places = [cluster[name].dirs.environ() for name in names]
            return launcher.run("ddp", 2, steps, tmp_path, env=places[0], start=start, places=places, **more)

        run("first", kill=f"{killed}:forward:1", pause="0.6")
        place = "[23]" if redundancy in ("peer", "parity") else "*"
        for node in cluster.nodes.values():
            for path in look_for(node.dirs.shm, f"rank-*.copy-{place}.facts"):
                with contextlib.suppress(FileNotFoundError):  # the next copy has just taken its place
                    shard, lengths, runs, _ = msgpack.unpackb(path.read_bytes())
                    kept.append(sum(sum(lengths[first:end]) for first, end in runs) / shard["image"])
        names[1] = cluster.replace("node-b").name
        second = run("second").check()
    assert kept, "there are copies"
    assert max(kept) < 0.3, "weights are copied to nodes that have them"
    first_step = second.first_steps[0]
    assert killed - 2 <= first_step <= killed, "each step was copied"
    for rank in range(2):  # of three the sums would depend on how DDP cuts its buckets, anew at each start
        whole, after = losses(tmp_path, "reference", rank), losses(tmp_path, "second", rank)
        assert after == {step: loss for step, loss in whole.items() if step >= first_step}
