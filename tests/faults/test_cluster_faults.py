"""Inject cluster faults while ranks train, start and fetch shards. Training continues and no committed step is lost.

Each node has its own network, whose links can be cut. Faults run in an order that FAULT_SEED (default 0) determines, on
the cluster that the previous fault left behind. Each adds a row to the table in README.md.
"""

from __future__ import annotations

import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from baftd.checkpoint.model.slot_state import SlotState
from baftd.daemon.job.outbox import RESEND_AFTER
from baftd.errors import TryAgain
from baftd.memory.header import SlotHeader
from baftd.memory.slot_file import IMAGE_OFFSET
from scripts.harness.cluster import DEFAULT_TIMEOUT, Attempt, Cluster
from scripts.harness.daemon import look_for, wait_until
from scripts.harness.zygote import Zygote
from tests.faults.injection import FAULT_STEPS, FOREVER, NODE_NAMES, fetch_during_fault, flip_bit
from tests.faults.matrix import CLUSTER_FAULTS, FETCHING, SPARE, STANDALONE_ROWS, STARTING, TRAINING
from tests.faults.sampling import SEED, shuffled
from tests.support.corrupt_transfer import check_corrupt_chunk_is_resent
from tests.support.fakes.wire_rank import WireRank
from tests.support.fault_table import Row
from tests.support.tmpfs import small_tmpfs

pytestmark = pytest.mark.slow

LEASE = 1.0
"""Seconds of silence after which a node of `cluster` is taken for lost."""


@pytest.fixture
def cluster(node_zygote: Zygote, tmp_path: Path) -> Iterator[Cluster]:
    """Two nodes that are taken for lost after a second. The second has a small disk for its state and its durable
    steps."""
    with small_tmpfs(tmp_path / "disk", "16m", options="mode=700") as disk:
        running = Cluster(
            2, zygote=node_zygote, network=True, shared=False, node_lease=f"{LEASE} s", durable_every="50 steps"
        )  # fmt: skip
        dirs = running["node-b"].dirs
        dirs.state = shutil.copytree(dirs.state, disk / "state", symlinks=True)
        dirs.more["durable_dir"] = str(disk / "durable")
        (disk / "durable").mkdir()
        with running:
            yield running


def durable_steps(cluster: Cluster) -> list[int]:
    """Those that are complete in the directory that all nodes share, in order."""
    assert cluster.durable is not None
    return sorted(int(path.parent.name[5:].split(".")[0]) for path in look_for(cluster.durable, "MANIFEST"))


def start_again(
    cluster: Cluster, places: list[str], before: Attempt, fault: str, phase: str, survivors: str, *, since: float
) -> tuple[int, Row]:
    """All ranks of `before` were killed: train to the end on these nodes. The step that was restored, and its row."""
    assert (fault, phase) in STANDALONE_ROWS
    start = cluster.launch(places, steps=before.reached + 20)
    at = start.resumed()
    seconds = time.monotonic() - since
    start.finish()
    return at, Row(fault, phase, survivors, max(0, before.reached - at), start.source, seconds)


@contextmanager
def named(fault: str) -> Iterator[None]:
    """What fails within says which fault it was, and after which others."""
    try:
        yield
    except AssertionError as error:
        raise AssertionError(f"{fault} (seed {SEED}: {shuffled(CLUSTER_FAULTS)}): {error}") from error


def train_through(cluster: Cluster, start: Attempt, fault: str) -> Row:
    """Ranks train while it lasts; afterwards both nodes see commits again."""
    begin, end = CLUSTER_FAULTS[fault]
    begin(cluster)
    at = start.reached
    wait_until(lambda: start.reached >= at + FAULT_STEPS, f"{FAULT_STEPS} steps after step {at}, without what is gone")
    end(cluster)
    back, since = start.reached, time.monotonic()
    wait_until(lambda: min(map(cluster.committed, NODE_NAMES)) > back, f"a commit after step {back} on both nodes")
    return Row(fault, TRAINING, "train on", seconds=time.monotonic() - since)


def end_all(cluster: Cluster, before: Attempt) -> tuple[int, int]:
    """Kill all ranks after some steps. The newest one committed, and the newest one copied to other nodes."""
    first = before.resumed()
    committed = before.wait_committed(first + 3)
    wait_until(lambda: cluster.committed("node-a", tier="peer") > first, f"copies of a step after {first}")
    copied = cluster.committed("node-a", tier="peer")
    before.kill()
    return committed, copied


def start_through(cluster: Cluster, before: Attempt, fault: str) -> tuple[Attempt, Row]:
    """All ranks are killed and start again while it lasts. A node that is silent for longer than its lease may be taken
    for lost: then what was copied counts."""
    begin, end = CLUSTER_FAULTS[fault]
    committed, copied = end_all(cluster, before)
    begun = time.monotonic()
    begin(cluster)
    start = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01, tell=True)
    ranks = list(zip(start.ranks, NODE_NAMES, strict=True))
    wait_until(lambda: any(rank.has_connected(cluster[node].dirs) for rank, node in ranks), "a daemon hears a rank")
    end(cluster)
    since = time.monotonic()
    at = start.resumed()
    promised = committed if since - begun < LEASE / 2 else copied
    assert at >= promised, f"step {committed} was committed, {copied} copied, {at} restored"
    lost = max(0, before.reached - at)
    return start, Row(fault, STARTING, "wait, then train", lost, start.source, time.monotonic() - since)


def fetch_through(cluster: Cluster, before: Attempt, places: list[str], fault: str) -> tuple[Attempt, Row]:
    """All ranks are killed and start on each other's nodes; it comes while shards are fetched. A node that is taken for
    lost meanwhile costs what was not copied."""
    begin, end = CLUSTER_FAULTS[fault]
    _, copied = end_all(cluster, before)
    start, survivors, since = fetch_during_fault(cluster, places, lambda: begin(cluster), lambda: end(cluster))
    at = start.resumed()
    assert at >= copied, f"step {copied} was copied, {at} restored"
    lost = max(0, before.reached - at)
    return start, Row(fault, FETCHING, survivors, lost, start.source, time.monotonic() - since)


def test_a_fetch_bears_what_is_gone(cluster: Cluster, request: pytest.FixtureRequest, rows: list[Row]) -> None:
    """Without `--full` for two of the faults."""
    places, faults = NODE_NAMES, shuffled(CLUSTER_FAULTS)
    start = cluster.launch(places, steps=FOREVER, pause=0.01, tell=True)
    for fault in faults if request.config.getoption("--full") else faults[:2]:
        with named(fault):
            places = places[::-1]
            start, row = fetch_through(cluster, start, places, fault)
            rows.append(row)


def test_training_goes_on(cluster: Cluster, rows: list[Row]) -> None:
    start = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01, settle=False, tell=True)
    wait_until(lambda: cluster.committed("node-a") >= 3, "step 3 is committed")
    for fault in shuffled(CLUSTER_FAULTS):
        with named(fault):
            rows.append(train_through(cluster, start, fault))
    back = start.reached
    wait_until(
        lambda: min(cluster.committed(node, tier="durable") for node in NODE_NAMES) > back,
        f"a durable step after step {back}", timeout=DEFAULT_TIMEOUT,
    )  # fmt: skip
    committed = cluster.committed("node-a")
    start.kill()
    assert cluster.launch(NODE_NAMES, steps=committed + 100).finish() >= committed


@pytest.mark.full
def test_a_start_waits_for_what_is_gone(cluster: Cluster, rows: list[Row]) -> None:
    start = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01, tell=True)
    for fault in shuffled(CLUSTER_FAULTS):
        with named(fault):
            start, row = start_through(cluster, start, fault)
            rows.append(row)


def test_a_start_after_redis_lost_its_data(node_zygote: Zygote) -> None:
    """What the job needs lies on a node that has nothing to say to the new Redis before it renews its lease."""
    with Cluster(3, zygote=node_zygote, node_lease="6 s", durable_every="1000000 steps") as cluster:
        first = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01)
        first.wait_committed(5)
        first.kill()
        cluster.redis.restart(empty=True)
        second = cluster.launch(["node-a", "node-c"], steps=FOREVER, pause=0.01)
        assert second.resumed() >= first.committed


@pytest.mark.full
@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL])
def test_a_start_while_a_daemon_restarts_elsewhere(node_zygote: Zygote, how: signal.Signals) -> None:
    """What the job needs lies on a node without ranks, whose daemon is back in a moment."""
    with Cluster(3, zygote=node_zygote, durable_every="1000000 steps") as cluster:
        first = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01)
        first.wait_committed(5)
        first.kill()
        daemon = cluster["node-b"].daemon
        assert daemon.process is not None
        daemon.process.send_signal(how)
        daemon.process.wait(10)
        places = ["node-a", "node-c"]
        second = cluster.launch(places, steps=FOREVER, pause=0.01)
        ranks = list(zip(second.ranks, places, strict=True))
        wait_until(
            lambda: all(rank.has_connected(cluster[node].dirs) for rank, node in ranks), "the daemons hear all ranks"
        )
        daemon.start()
        assert second.resumed() >= first.committed


@pytest.mark.full
def test_a_rank_dies_that_has_met_another_daemon_while_it_loaded(node_zygote: Zygote) -> None:
    """The daemon that was restarted does not know the start, and yet the others hear of the death at once."""
    with Cluster(2, zygote=node_zygote) as cluster:
        other = cluster["node-b"]
        script = node_zygote.start(
            "tests.support.fakes.wire_rank", [str(other.dirs.socket), "1", "2", "1" * 32], env=other.dirs.environ(),
            cwd=other.dirs.base, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        )  # fmt: skip
        rank = WireRank(cluster["node-a"].dirs, 0, 2, "1" * 32)
        with closing(rank), ThreadPoolExecutor() as pool:
            rank.hello()
            resumed = pool.submit(rank.resume)
            assert script.stdin is not None
            assert script.stdout is not None
            try:
                for word in (b"hello\n", b"resume\n", b"hello\n"):
                    script.stdin.write(word)
                    script.stdin.flush()
                    assert script.stdout.readline() == word
                    if word == b"resume\n":
                        resumed.result()
                        other.daemon.restart()
            finally:
                script.kill()
                script.wait(10)
                script.stdin.close()
                script.stdout.close()
            with pytest.raises(TryAgain, match=r"rank 1 .* died while the ranks were loading"):
                rank.restored()


@pytest.mark.full
def test_redis_is_gone_for_a_minute(node_zygote: Zygote, rows: list[Row]) -> None:
    away, lease = 60, "10 s"
    with Cluster(2, zygote=node_zygote, node_lease=lease) as cluster:
        first = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01, settle=False, tell=True)
        wait_until(lambda: cluster.committed("node-a") >= 3, "step 3 is committed")
        cluster.redis.kill()
        at, until = first.reached, time.monotonic() + away
        wait_until(
            lambda: first.reached >= at + FAULT_STEPS and time.monotonic() > until, "training without Redis",
            timeout=away + DEFAULT_TIMEOUT,
        )  # fmt: skip
        cluster.redis.start()
        back, since = first.reached, time.monotonic()
        wait_until(lambda: min(map(cluster.committed, NODE_NAMES)) > back, f"a commit after step {back} on both nodes")
        rows.append(Row("Redis is gone for a minute", TRAINING, "train on", seconds=time.monotonic() - since))
        committed = cluster.committed("node-a")
        first.kill()
        assert cluster.launch(NODE_NAMES, steps=committed + 100).finish() >= committed


@pytest.mark.full
def test_a_crash_while_redis_is_away_costs_a_step_or_two(node_zygote: Zygote) -> None:
    """Snapshots go on in all slots but those of which the coordinator may have heard, however long it is away."""
    with Cluster(1, zygote=node_zygote) as cluster:
        # Steps reported before the daemon notices the outage keep their slots, so leave it time to notice.
        first = cluster.launch(["node-a"], steps=FOREVER, pause=0.15, settle=False, tell=True)
        wait_until(lambda: cluster.committed("node-a") >= 3, "step 3 is committed")
        cluster.redis.kill()
        until = time.monotonic() + 6 * RESEND_AFTER
        wait_until(lambda: time.monotonic() > until, "several times at which reports are said again")
        first.kill()
        reached = first.reached
        cluster.redis.start()
        assert cluster.launch(["node-a"], steps=reached + 20).finish() >= reached - 3


def test_clocks_an_hour_apart(node_zygote: Zygote, rows: list[Row]) -> None:
    with Cluster(1, zygote=node_zygote) as cluster:
        cluster.add(ahead=3600).daemon.start()
        first = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01, tell=True)
        first.wait_committed(5)
        first.kill()
        since = time.monotonic()
        at, row = start_again(cluster, NODE_NAMES, first, "clocks are an hour apart", STARTING, "train", since=since)
        assert at >= first.committed
        rows.append(row)


def test_a_node_that_was_given_up_comes_back(node_zygote: Zygote, rows: list[Row]) -> None:
    """Its rank and its daemon believe that they are still wanted; the job has gone on elsewhere."""
    with Cluster(3, zygote=node_zygote, node_lease="1 s", durable_every="3 steps", restore_wait="1 s") as cluster:
        first = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01, settle=False, tell=True)
        wait_until(lambda: cluster.committed("node-a", tier="peer") >= 3, "copies on other nodes")
        copied = cluster.committed("node-a", tier="peer")
        cluster["node-b"].freeze()
        first.ranks[0].kill()
        since = time.monotonic()
        second = cluster.launch(["node-a", "node-c"], steps=FOREVER, pause=0.01, tell=True)
        at = second.resumed()
        assert at >= copied, f"step {copied} was copied, {at} restored"
        took, lost = time.monotonic() - since, first.reached - at
        second.wait_committed(at + 3)
        cluster["node-b"].thaw()
        back = second.reached
        second.wait_committed(back + 20)
        rows.append(Row("a node that was given up comes back", TRAINING, SPARE, lost, second.source, took))
        second.kill()
        assert cluster.launch(["node-c", "node-a"], steps=second.committed + 20).finish() >= second.committed


def test_a_restore_that_is_only_asked_about_costs_no_snapshot(node_zygote: Zygote) -> None:
    """Neither one that is refused because the job trains, nor one that is only shown."""
    with Cluster(2, zygote=node_zygote) as cluster:
        start = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01)
        start.wait_committed(5)
        assert cluster["node-a"].baftd("restore", "--job", "job").code == 75
        assert cluster["node-a"].baftd("restore", "--job", "job", "--dry-run").code == 0
        start.wait_committed(start.committed + 10, timeout=20)


def test_two_restores_at_once(node_zygote: Zygote, rows: list[Row]) -> None:
    """One does it, the other says who does; or both do, one after the other."""
    with Cluster(2, zygote=node_zygote) as cluster:
        first = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01, tell=True)
        first.wait_committed(5)
        first.kill()
        since = time.monotonic()
        with ThreadPoolExecutor() as pool:
            answers = list(pool.map(lambda node: cluster[node].baftd("restore", "--job", "job"), NODE_NAMES))
        assert sorted(answer.code for answer in answers) in ([0, 0], [0, 75]), answers
        at, row = start_again(cluster, NODE_NAMES, first, "two restores at once", STARTING, "one restores", since=since)
        assert at >= first.committed
        rows.append(row)


@pytest.mark.full
@pytest.mark.parametrize("phase", [STARTING, FETCHING])
def test_a_node_dies_at_a_start(node_zygote: Zygote, rows: list[Row], phase: str) -> None:
    """For good, with its rank and its memory: a third node takes its place. The other one has copies."""
    with Cluster(3, zygote=node_zygote, network=True, node_lease="1 s", durable_every="1 h") as cluster:
        first = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.02, tell=True)
        first.wait_committed(6)
        wait_until(lambda: cluster.committed("node-a", tier="peer") >= 3, "copies on other nodes")
        copied = cluster.committed("node-a", tier="peer")
        first.kill()
        gone = cluster["node-b"]
        if phase == FETCHING:
            cluster.network.throttle("node-b", 0.5)
            second = cluster.launch(NODE_NAMES[::-1], steps=FOREVER)
            shm = cluster["node-a"].dirs.shm
            wait_until(lambda: bool(look_for(shm, "rank-00001.slot-*")), "node-a has a slot for what node-b sends")
        else:
            second = cluster.launch(NODE_NAMES, steps=FOREVER)
            wait_until(lambda: second.ranks[1].has_connected(gone.dirs), "its daemon hears its rank")
        gone.die()
        second.kill()
        since = time.monotonic()
        at, row = start_again(
            cluster, ["node-a", "node-c"], first, "a node dies", phase, SPARE, since=since
        )  # fmt: skip
        assert at >= copied, f"step {copied} was copied, {at} restored"
        rows.append(row)


def is_settled(slot: Path) -> bool:
    """Whether it is free, or the bytes in it have been digested."""
    with slot.open("rb") as file:
        header = SlotHeader.decode(file.read(IMAGE_OFFSET))
    return header is None or header.state is SlotState.VERIFIED


@pytest.mark.parametrize(("redundancy", "left"), [("auto", "peer"), ("none", "durable")])
def test_a_damaged_shard_is_not_taken_from_another_node(
    node_zygote: Zygote, rows: list[Row], redundancy: str, left: str
) -> None:
    """Every slot of a rank that has changed nodes is damaged where it lies: its copy is what is left, or the durable
    step."""
    settings = {"durable_every": "5 steps", "durable_keep": "1000", "redundancy": redundancy}
    with Cluster(2, zygote=node_zygote, **settings) as cluster:
        first = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01, tell=True)
        first.wait_committed(12)
        wait_until(lambda: cluster.committed("node-a", tier=left) >= 3, f"a step in the tier {left}")
        first.kill()
        slots = look_for(cluster["node-a"].dirs.shm, "rank-00000.slot-*")
        wait_until(lambda: all(map(is_settled, slots)), "the daemon has taken in what the dead rank had copied")
        if left == "peer":  # a durable step that is newer than every replica would rightly be preferred
            wait_until(
                lambda: cluster.committed("node-a", tier="peer") == cluster.committed("node-a"),
                "the newest step is replicated",
            )
        for path in slots:
            flip_bit(path, IMAGE_OFFSET + 100_000)
        since = time.monotonic()
        _, row = start_again(cluster, NODE_NAMES[::-1], first, "a bit flips in a slot", FETCHING, "train", since=since)
        assert row.source == left
        if left == "peer":
            rows.append(row)


def test_a_damaged_durable_shard_is_passed_over(node_zygote: Zygote, rows: list[Row]) -> None:
    """All nodes lose their memory, and the newest durable step is damaged: the one before it is restored."""
    settings = {"node_lease": "1 s", "durable_every": "5 steps", "durable_keep": "1000"}
    with Cluster(2, zygote=node_zygote, **settings) as cluster:
        first = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.02, tell=True)
        wait_until(lambda: len(durable_steps(cluster)) >= 2, "two durable steps")
        first.kill()
        for node in cluster.nodes.values():
            node.die()
        *_, older, newest = durable_steps(cluster)
        assert cluster.durable is not None
        (shard,) = look_for(cluster.durable, f"step-{newest}.e1/rank-00001.safetensors")
        flip_bit(shard, shard.stat().st_size // 2)
        since = time.monotonic()
        for node in cluster.nodes.values():
            node.daemon.start()
        at, row = start_again(cluster, NODE_NAMES, first, "a bit flips on disk", STARTING, "train", since=since)
        assert at == older, f"step {newest} is damaged, {older} is not"
        rows.append(row)


def test_a_bit_flips_on_the_wire(shm_path: Path, rows: list[Row]) -> None:
    """Between two daemons' bulk channels, without a cluster around them."""
    since = time.monotonic()
    check_corrupt_chunk_is_resent(shm_path)
    took = time.monotonic() - since
    rows.append(Row("a bit flips on the wire", FETCHING, "send the chunk again", seconds=took))
