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
"""Of each of four arrays: 6.4 MB, some seconds on a slow link."""


@pytest.mark.parametrize("broken", [False, True], ids=["at once", "once more"])
@pytest.mark.sample(1)
def test_it_is_completed_from_another_node(broken: bool) -> None:
    """`broken`: the daemon that sends the replica is killed on the way, and started again beside its slots. Else there
    is a third one, which answers nobody."""
    with Zygote() as zygote, Cluster(2 if broken else 3, zygote=zygote, network=broken, redundancy="none") as cluster:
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
            if broken:
                cluster.network.throttle("node-b", 16)
            dead, stuck = start(1, {"kill": {"step": 5, "chunk": 1}, "wait_at": "resumed"}, {"stuck_at": 5})
            dead.wait_for("waiting")
            if not broken:
                cluster["node-c"].daemon.freeze()
            dead.proceed()
            assert dead.wait(60) == -signal.SIGKILL
            if broken:
                sender = nodes[1].daemon
                # Small state takes some kilobytes.
                wait_until(lambda: sender.status().counters.get("bulk_sent", 0) > 100_000, "bytes of the replica")
                sender.kill()
                sender.start()
                cluster.network.throttle("node-b", None)
            log = nodes[0].daemon
            wait_until(lambda: "event=step_rescued" in log.log, lambda: log.log[-2000:], timeout=30 if broken else 5)
            again = ("event=replica_not_fetched", "event=fetch_goes_on")  # as quick as the daemon was back
            assert broken == any(line in log.log for line in again)
            assert "event=rank_died_elsewhere job=job rank=0 on=node-a" in nodes[1].daemon.log
            if broken:
                stuck.process.kill()
            else:
                cluster["node-c"].daemon.thaw()
                stuck.process.terminate()
            stuck.wait()
            # What lies in memory is all that the next start needs: nothing is made durable for it.
            assert broken or "durable=false" in nodes[1].daemon.log
            for rank in start(2, {"wait_at": "resumed"}, {"wait_at": "resumed"}):
                found = rank.wait_for("resumed", 60)
                assert (found["step"], found["digest"]) == (5, state_digest(5, elements=ELEMENTS))


@pytest.mark.full
def test_a_node_whose_daemon_was_away_hears_of_the_death(node_zygote: Zygote) -> None:
    """Its rank hangs in a collective then, with a copy that is half done, and is the only one that has the rest."""
    with Cluster(2, zygote=node_zygote, redundancy="none") as cluster:
        here, away = cluster["node-a"].daemon, cluster["node-b"].daemon
        each = ({"kill": {"step": 5, "chunk": 1}, "wait_at": 4}, {"stuck_at": 5})
        start = cluster.launch(["node-a", "node-b"], steps=8, replicas=True, elements=ELEMENTS, each=each)
        dead, stuck = start.ranks
        dead.wait_for("waiting")
        stuck.wait_for("stuck")
        away.kill()
        dead.proceed()
        assert dead.wait(60) == -signal.SIGKILL
        wait_until(lambda: "event=death_not_heard" in here.log, lambda: here.log[-2000:])
        away.start()
        wait_until(lambda: "event=step_rescued" in here.log, lambda: here.log[-2000:], timeout=30)
        stuck.process.kill()
        stuck.wait()
