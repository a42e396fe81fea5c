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
"""Seconds after which an unresponsive node of `cluster` counts as lost."""


@pytest.fixture
def cluster(node_zygote: Zygote, tmp_path: Path) -> Iterator[Cluster]:
    """Start two nodes with a short lease. The second has a small disk for its state and durable checkpoints."""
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
    """Return the complete steps in the shared durable directory, in order."""
    assert cluster.durable is not None
    return sorted(int(path.parent.name[5:].split(".")[0]) for path in look_for(cluster.durable, "MANIFEST"))


def resume_and_finish(
    cluster: Cluster, placement: list[str], before: Attempt, fault: str, phase: str, survivors: str, *, since: float
) -> tuple[int, Row]:
    """Resume the killed attempt `before` on these nodes and finish. Return the restored step and the table row."""
    assert (fault, phase) in STANDALONE_ROWS
    attempt = cluster.launch(placement, steps=before.reached + 20)
    at = attempt.resumed()
    seconds = time.monotonic() - since
    attempt.finish()
    return at, Row(fault, phase, survivors, max(0, before.reached - at), attempt.source, seconds)


@contextmanager
def label_failures(fault: str) -> Iterator[None]:
    """Add the fault's name, the seed and the order of faults to any assertion that fails in the block."""
    try:
        yield
    except AssertionError as error:
        raise AssertionError(f"{fault} (seed {SEED}: {shuffled(CLUSTER_FAULTS)}): {error}") from error


def train_through(cluster: Cluster, attempt: Attempt, fault: str) -> Row:
    """Check that ranks train during the fault, and that both nodes see new commits after it."""
    begin, end = CLUSTER_FAULTS[fault]
    begin(cluster)
    at = attempt.reached
    wait_until(
        lambda: attempt.reached >= at + FAULT_STEPS, f"{FAULT_STEPS} steps after step {at}, without what is gone"
    )
    end(cluster)
    recovery_step, since = attempt.reached, time.monotonic()
    wait_until(
        lambda: min(map(cluster.committed, NODE_NAMES)) > recovery_step,
        f"a commit after step {recovery_step} on both nodes",
    )
    return Row(fault, TRAINING, "train on", seconds=time.monotonic() - since)


def kill_after_replication(cluster: Cluster, before: Attempt) -> tuple[int, int]:
    """Kill all ranks after a few steps. Return the newest committed step and the newest replicated step."""
    first = before.resumed()
    committed = before.wait_committed(first + 3)
    wait_until(lambda: cluster.committed("node-a", tier="peer") > first, f"copies of a step after {first}")
    replicated = cluster.committed("node-a", tier="peer")
    before.kill()
    return committed, replicated


def start_through(cluster: Cluster, before: Attempt, fault: str) -> tuple[Attempt, Row]:
    """Kill all ranks and relaunch them during the fault.

    A node that is unresponsive for longer than its lease may count as lost. Only the replicated step is guaranteed
    then.
    """
    begin, end = CLUSTER_FAULTS[fault]
    committed, replicated = kill_after_replication(cluster, before)
    begun = time.monotonic()
    begin(cluster)
    attempt = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01, tell=True)
    ranks = list(zip(attempt.ranks, NODE_NAMES, strict=True))
    wait_until(lambda: any(rank.has_connected(cluster[node].dirs) for rank, node in ranks), "a daemon hears a rank")
    end(cluster)
    since = time.monotonic()
    at = attempt.resumed()
    promised = committed if since - begun < LEASE / 2 else replicated
    assert at >= promised, f"step {committed} was committed, {replicated} copied, {at} restored"
    lost = max(0, before.reached - at)
    return attempt, Row(fault, STARTING, "wait, then train", lost, attempt.source, time.monotonic() - since)


def fetch_through(cluster: Cluster, before: Attempt, placement: list[str], fault: str) -> tuple[Attempt, Row]:
    """Kill all ranks, relaunch them on swapped nodes, and inject the fault while they fetch shards.

    A node may count as lost meanwhile, so only the replicated step is guaranteed.
    """
    begin, end = CLUSTER_FAULTS[fault]
    _, replicated = kill_after_replication(cluster, before)
    attempt, survivors, since = fetch_during_fault(cluster, placement, lambda: begin(cluster), lambda: end(cluster))
    at = attempt.resumed()
    assert at >= replicated, f"step {replicated} was copied, {at} restored"
    lost = max(0, before.reached - at)
    return attempt, Row(fault, FETCHING, survivors, lost, attempt.source, time.monotonic() - since)


def test_a_fault_during_a_fetch_loses_no_replicated_step(
    cluster: Cluster, request: pytest.FixtureRequest, rows: list[Row]
) -> None:
    """Without `--full`, only two of the faults are injected."""
    placement, faults = NODE_NAMES, shuffled(CLUSTER_FAULTS)
    attempt = cluster.launch(placement, steps=FOREVER, pause=0.01, tell=True)
    for fault in faults if request.config.getoption("--full") else faults[:2]:
        with label_failures(fault):
            placement = placement[::-1]
            attempt, row = fetch_through(cluster, attempt, placement, fault)
            rows.append(row)


@pytest.mark.full
def test_training_continues_during_each_fault_and_commits_resume_after_it(cluster: Cluster, rows: list[Row]) -> None:
    attempt = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01, settle=False, tell=True)
    wait_until(lambda: cluster.committed("node-a") >= 3, "step 3 is committed")
    for fault in shuffled(CLUSTER_FAULTS):
        with label_failures(fault):
            rows.append(train_through(cluster, attempt, fault))
    recovery_step = attempt.reached
    wait_until(
        lambda: min(cluster.committed(node, tier="durable") for node in NODE_NAMES) > recovery_step,
        f"a durable step after step {recovery_step}", timeout=DEFAULT_TIMEOUT,
    )  # fmt: skip
    committed = cluster.committed("node-a")
    attempt.kill()
    assert cluster.launch(NODE_NAMES, steps=committed + 100).finish() >= committed


@pytest.mark.full
def test_an_attempt_launched_during_a_fault_resumes_after_it(cluster: Cluster, rows: list[Row]) -> None:
    attempt = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01, tell=True)
    for fault in shuffled(CLUSTER_FAULTS):
        with label_failures(fault):
            attempt, row = start_through(cluster, attempt, fault)
            rows.append(row)


def test_the_committed_step_is_restored_after_redis_loses_its_data(node_zygote: Zygote) -> None:
    """A required shard is on a node that does not contact the new Redis until it renews its lease."""
    with Cluster(3, zygote=node_zygote, node_lease="6 s", durable_every="1000000 steps") as cluster:
        first = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01)
        first.wait_committed(5)
        first.kill()
        cluster.redis.restart(empty=True)
        second = cluster.launch(["node-a", "node-c"], steps=FOREVER, pause=0.01)
        assert second.resumed() >= first.committed


@pytest.mark.full
@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL])
def test_the_committed_step_is_restored_while_the_daemon_holding_a_shard_restarts(
    node_zygote: Zygote, how: signal.Signals
) -> None:
    """A required shard is on a node without ranks, whose daemon is briefly down."""
    with Cluster(3, zygote=node_zygote, durable_every="1000000 steps") as cluster:
        first = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01)
        first.wait_committed(5)
        first.kill()
        daemon = cluster["node-b"].daemon
        assert daemon.process is not None
        daemon.process.send_signal(how)
        daemon.process.wait(10)
        placement = ["node-a", "node-c"]
        second = cluster.launch(placement, steps=FOREVER, pause=0.01)
        ranks = list(zip(second.ranks, placement, strict=True))
        wait_until(
            lambda: all(rank.has_connected(cluster[node].dirs) for rank, node in ranks), "all ranks have connected"
        )
        daemon.start()
        assert second.resumed() >= first.committed


@pytest.mark.full
def test_a_rank_death_during_loading_is_reported_after_its_daemon_restarted(node_zygote: Zygote) -> None:
    """The restarted daemon does not know the attempt, but the other rank must still be notified."""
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
def test_training_continues_during_a_one_minute_redis_outage(node_zygote: Zygote, rows: list[Row]) -> None:
    outage, lease = 60, "10 s"
    with Cluster(2, zygote=node_zygote, node_lease=lease) as cluster:
        first = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01, settle=False, tell=True)
        wait_until(lambda: cluster.committed("node-a") >= 3, "step 3 is committed")
        cluster.redis.kill()
        at, until = first.reached, time.monotonic() + outage
        wait_until(
            lambda: first.reached >= at + FAULT_STEPS and time.monotonic() > until, "training without Redis",
            timeout=outage + DEFAULT_TIMEOUT,
        )  # fmt: skip
        cluster.redis.start()
        recovery_step, since = first.reached, time.monotonic()
        wait_until(
            lambda: min(map(cluster.committed, NODE_NAMES)) > recovery_step,
            f"a commit after step {recovery_step} on both nodes",
        )
        rows.append(Row("Redis is gone for a minute", TRAINING, "train on", seconds=time.monotonic() - since))
        committed = cluster.committed("node-a")
        first.kill()
        assert cluster.launch(NODE_NAMES, steps=committed + 100).finish() >= committed


@pytest.mark.full
def test_a_crash_during_a_redis_outage_loses_at_most_three_steps(node_zygote: Zygote) -> None:
    """Snapshots continue throughout the outage, in all slots whose steps the coordinator cannot have received."""
    with Cluster(1, zygote=node_zygote) as cluster:
        # Steps reported before the daemon notices the outage keep their slots, so leave it time to notice.
        first = cluster.launch(["node-a"], steps=FOREVER, pause=0.15, settle=False, tell=True)
        wait_until(lambda: cluster.committed("node-a") >= 3, "step 3 is committed")
        cluster.redis.kill()
        until = time.monotonic() + 6 * RESEND_AFTER
        wait_until(lambda: time.monotonic() > until, "reports have been repeated several times")
        first.kill()
        reached = first.reached
        cluster.redis.start()
        assert cluster.launch(["node-a"], steps=reached + 20).finish() >= reached - 3


@pytest.mark.full
def test_the_committed_step_is_restored_with_clocks_an_hour_apart(node_zygote: Zygote, rows: list[Row]) -> None:
    with Cluster(1, zygote=node_zygote) as cluster:
        cluster.add(ahead=3600).daemon.start()
        first = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01, tell=True)
        first.wait_committed(5)
        first.kill()
        since = time.monotonic()
        at, row = resume_and_finish(
            cluster, NODE_NAMES, first, "clocks are an hour apart", STARTING, "train", since=since
        )
        assert at >= first.committed
        rows.append(row)


@pytest.mark.full
def test_a_replaced_node_that_returns_does_not_disturb_the_new_attempt(node_zygote: Zygote, rows: list[Row]) -> None:
    """Its rank and daemon were frozen, so they do not know that the job has resumed on another node."""
    with Cluster(3, zygote=node_zygote, node_lease="1 s", durable_every="3 steps", restore_wait="1 s") as cluster:
        first = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01, settle=False, tell=True)
        wait_until(lambda: cluster.committed("node-a", tier="peer") >= 3, "copies on other nodes")
        replicated = cluster.committed("node-a", tier="peer")
        cluster["node-b"].freeze()
        first.ranks[0].kill()
        since = time.monotonic()
        second = cluster.launch(["node-a", "node-c"], steps=FOREVER, pause=0.01, tell=True)
        at = second.resumed()
        assert at >= replicated, f"step {replicated} was copied, {at} restored"
        took, lost = time.monotonic() - since, first.reached - at
        second.wait_committed(at + 3)
        cluster["node-b"].thaw()
        recovery_step = second.reached
        second.wait_committed(recovery_step + 20)
        rows.append(Row("a node that counts as lost returns", TRAINING, SPARE, lost, second.source, took))
        second.kill()
        assert cluster.launch(["node-c", "node-a"], steps=second.committed + 20).finish() >= second.committed


@pytest.mark.full
def test_commits_continue_after_a_refused_restore_and_a_dry_run(node_zygote: Zygote) -> None:
    """The restore is refused because the job is training."""
    with Cluster(2, zygote=node_zygote) as cluster:
        attempt = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01)
        attempt.wait_committed(5)
        assert cluster["node-a"].baftd("restore", "--job", "job").code == 75
        assert cluster["node-a"].baftd("restore", "--job", "job", "--dry-run").code == 0
        attempt.wait_committed(attempt.committed + 10, timeout=20)


def test_two_concurrent_restores_lose_no_committed_step(node_zygote: Zygote, rows: list[Row]) -> None:
    """Either both succeed, or one succeeds and the other exits with a retryable error."""
    with Cluster(2, zygote=node_zygote) as cluster:
        first = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01, tell=True)
        first.wait_committed(5)
        first.kill()
        since = time.monotonic()
        with ThreadPoolExecutor() as pool:
            answers = list(pool.map(lambda node: cluster[node].baftd("restore", "--job", "job"), NODE_NAMES))
        assert sorted(answer.code for answer in answers) in ([0, 0], [0, 75]), answers
        at, row = resume_and_finish(
            cluster, NODE_NAMES, first, "two restores at once", STARTING, "one restores", since=since
        )
        assert at >= first.committed
        rows.append(row)


@pytest.mark.full
@pytest.mark.parametrize("phase", [STARTING, FETCHING])
def test_losing_a_node_during_startup_loses_no_replicated_step(
    node_zygote: Zygote, rows: list[Row], phase: str
) -> None:
    """A third node replaces the lost one. The surviving node holds the peer replicas."""
    with Cluster(3, zygote=node_zygote, network=True, node_lease="1 s", durable_every="1 h") as cluster:
        first = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.02, tell=True)
        first.wait_committed(6)
        wait_until(lambda: cluster.committed("node-a", tier="peer") >= 3, "copies on other nodes")
        replicated = cluster.committed("node-a", tier="peer")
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
        at, row = resume_and_finish(
            cluster, ["node-a", "node-c"], first, "a node dies", phase, SPARE, since=since
        )  # fmt: skip
        assert at >= replicated, f"step {replicated} was copied, {at} restored"
        rows.append(row)


def is_settled(slot: Path) -> bool:
    """Return whether the slot is free or verified."""
    with slot.open("rb") as file:
        header = SlotHeader.decode(file.read(IMAGE_OFFSET))
    return header is None or header.state is SlotState.VERIFIED


@pytest.mark.sample(1)
@pytest.mark.parametrize(("redundancy", "fallback_tier"), [("auto", "peer"), ("none", "durable")])
def test_a_damaged_remote_shard_falls_back_to_the_next_tier(
    node_zygote: Zygote, rows: list[Row], redundancy: str, fallback_tier: str
) -> None:
    """A rank moves, and all its slots on the old node are damaged. Its peer replica or the durable step remains."""
    settings = {"durable_every": "5 steps", "durable_keep": "1000", "redundancy": redundancy}
    with Cluster(2, zygote=node_zygote, **settings) as cluster:
        first = cluster.launch(NODE_NAMES, steps=FOREVER, pause=0.01, tell=True)
        first.wait_committed(12)
        wait_until(lambda: cluster.committed("node-a", tier=fallback_tier) >= 3, f"a step in the tier {fallback_tier}")
        first.kill()
        slots = look_for(cluster["node-a"].dirs.shm, "rank-00000.slot-*")
        wait_until(lambda: all(map(is_settled, slots)), "the daemon has taken in what the dead rank had copied")
        if fallback_tier == "peer":  # a durable step that is newer than every replica would rightly be preferred
            wait_until(
                lambda: cluster.committed("node-a", tier="peer") == cluster.committed("node-a"),
                "the newest step is replicated",
            )
        for path in slots:
            flip_bit(path, IMAGE_OFFSET + 100_000)
        since = time.monotonic()
        _, row = resume_and_finish(
            cluster, NODE_NAMES[::-1], first, "a bit flips in a slot", FETCHING, "train", since=since
        )
        assert row.source == fallback_tier
        if fallback_tier == "peer":
            rows.append(row)


@pytest.mark.full
def test_a_damaged_durable_checkpoint_is_skipped(node_zygote: Zygote, rows: list[Row]) -> None:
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
        at, row = resume_and_finish(cluster, NODE_NAMES, first, "a bit flips on disk", STARTING, "train", since=since)
        assert at == older, f"step {newest} is damaged, {older} is not"
        rows.append(row)


def test_a_chunk_corrupted_in_transit_is_resent(shm_path: Path, rows: list[Row]) -> None:
    """This uses two bulk channels, without a cluster."""
    since = time.monotonic()
    check_corrupt_chunk_is_resent(shm_path)
    took = time.monotonic() - since
    rows.append(Row("a bit flips on the wire", FETCHING, "send the chunk again", seconds=took))
