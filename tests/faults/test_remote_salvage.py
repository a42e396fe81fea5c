"""Complete a dead rank's partial snapshot from a data-parallel replica on another node.

Only the daemons notify the surviving rank; no launcher terminates it.
"""

from __future__ import annotations

import contextlib
import signal

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.numpy_trainer import TrainerProcess, state_digest
from scripts.harness.zygote import Zygote

pytestmark = pytest.mark.slow

ELEMENTS = 200_000
"""Elements in each of four arrays. The 6.4 MB take a few seconds on a slow link."""


@pytest.mark.parametrize("sender_restarts", [False, True], ids=["at once", "once more"])
@pytest.mark.sample(1)
def test_a_partial_snapshot_is_completed_from_a_replica_on_another_node(sender_restarts: bool) -> None:
    """Either the sending daemon is killed and restarted during the transfer, or a third daemon is unresponsive."""
    with (
        Zygote() as zygote,
        Cluster(2 if sender_restarts else 3, zygote=zygote, network=sender_restarts, redundancy="none") as cluster,
    ):
        nodes = [cluster["node-a"], cluster["node-b"]]

        def start(number: int, *options: dict[str, object]) -> list[TrainerProcess]:
            return [
                stack.enter_context(
                    TrainerProcess(
                        node.dirs, steps=8, job="job", rank=rank, world=2, incarnation=f"{number:032x}", zygote=zygote,
                        replicas=True, elements=ELEMENTS, **more,  # type: ignore[arg-type]
                    )
                )
                for rank, (node, more) in enumerate(zip(nodes, options, strict=True))
            ]  # fmt: skip

        with contextlib.ExitStack() as stack:
            if sender_restarts:
                cluster.network.throttle("node-b", 16)
            dead, stuck = start(1, {"kill": {"step": 5, "chunk": 1}, "wait_at": "resumed"}, {"stuck_at": 5})
            dead.wait_for("waiting")
            if not sender_restarts:
                cluster["node-c"].daemon.freeze()
            dead.proceed()
            assert dead.wait(60) == -signal.SIGKILL
            if sender_restarts:
                sender = nodes[1].daemon
                # Auxiliary state accounts for only a few kilobytes.
                wait_until(lambda: sender.status().counters.get("bulk_sent", 0) > 100_000, "bytes of the replica")
                sender.kill()
                sender.start()
                cluster.network.throttle("node-b", None)
            log = nodes[0].daemon
            wait_until(
                lambda: "event=step_rescued" in log.log, lambda: log.log[-2000:], timeout=30 if sender_restarts else 5
            )
            retry_events = ("event=replica_not_fetched", "event=fetch_goes_on")  # depends on the restart time
            assert sender_restarts == any(line in log.log for line in retry_events)
            assert "event=rank_died_elsewhere job=job rank=0 on=node-a" in nodes[1].daemon.log
            if sender_restarts:
                stuck.process.kill()
            else:
                cluster["node-c"].daemon.thaw()
                stuck.process.terminate()
            stuck.wait()
            # The next attempt can resume from memory, so no durable write is requested.
            assert sender_restarts or "durable=false" in nodes[1].daemon.log
            for rank in start(2, {"wait_at": "resumed"}, {"wait_at": "resumed"}):
                found = rank.wait_for("resumed", 60)
                assert (found["step"], found["digest"]) == (5, state_digest(5, elements=ELEMENTS))


@pytest.mark.full
def test_a_snapshot_is_completed_when_the_daemon_of_its_replica_returns(node_zygote: Zygote) -> None:
    """That daemon misses the death. Its rank is stuck with a partial snapshot, and alone has the missing data."""
    with Cluster(2, zygote=node_zygote, redundancy="none") as cluster:
        local, remote = cluster["node-a"].daemon, cluster["node-b"].daemon
        each = ({"kill": {"step": 5, "chunk": 1}, "wait_at": 4}, {"stuck_at": 5})
        start = cluster.launch(["node-a", "node-b"], steps=8, replicas=True, elements=ELEMENTS, each=each)
        dead, stuck = start.ranks
        dead.wait_for("waiting")
        stuck.wait_for("stuck")
        remote.kill()
        dead.proceed()
        assert dead.wait(60) == -signal.SIGKILL
        wait_until(lambda: "event=death_not_heard" in local.log, lambda: local.log[-2000:])
        remote.start()
        wait_until(lambda: "event=step_rescued" in local.log, lambda: local.log[-2000:], timeout=30)
        stuck.process.kill()
        stuck.wait()
