"""A daemon whose Redis dies under a running job: training and snapshots go on, and all is told again afterwards."""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator

import pytest

from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.service import ServiceHooks
from baftd.storage.io.file_ops import OsFiles
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.numpy_trainer import TrainerProcess, state_digest
from scripts.harness.redis_server import RedisServer
from tests.support.cli import Cli
from tests.support.fakes.wire_rank import start_of, train
from tests.support.own_daemon import own_daemon

pytestmark = pytest.mark.slow


@pytest.fixture
def server() -> Iterator[RedisServer]:
    with RedisServer() as running:
        yield running


@pytest.mark.parametrize("empty", [False, True], ids=["with its data", "empty"])
@pytest.mark.sample(1)
def test_training_goes_on_without_redis(run_dirs: RunDirs, server: RedisServer, empty: bool) -> None:
    def committed() -> int:
        return max((job.committed.get("memory", 0) for job in daemon.status().jobs), default=0)

    with (
        Daemon(run_dirs, redis=server.url) as daemon,
        TrainerProcess(run_dirs, steps=400, pause=0.02, settle=False, wait_at="end") as trainer,
    ):
        wait_until(lambda: committed() >= 3, "steps are committed in Redis")
        server.kill()
        wait_until(lambda: "coordinator_away" in daemon.log, "the daemon says that its coordinator is away")
        before_outage = committed()
        daemon.process.kill()  # type: ignore[union-attr]
        daemon.process.wait()  # type: ignore[union-attr]
        daemon.start()
        server.restart(empty=empty)
        wait_until(lambda: committed() > before_outage, "steps are committed again", timeout=60)
        trainer.wait_for("waiting", timeout=60)
        trainer.proceed()  # the last step is sealed at the end
        assert trainer.wait() == 0, trainer.events
        finished = trainer.last("finished")
        assert finished is not None
        assert finished["digest"] == state_digest(400)
        assert finished["counters"]["committed_memory"] == 400


@pytest.mark.full
@pytest.mark.parametrize(
    ("breaks", "mends", "why", "advice"),
    [
        ("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0", "its memory is full", "Raise its `maxmemory`"),
        ("REPLICAOF 127.0.0.1 1", "REPLICAOF NO ONE", "it is a read-only replica", "Set `redis` to its primary"),
    ],
)
def test_a_refusal_by_the_server_is_reported_with_its_cause(
    run_dirs: RunDirs, server: RedisServer, cli: Cli, breaks: str, mends: str, why: str, advice: str
) -> None:
    with Daemon(run_dirs, redis=server.url), server.client() as client:
        wait_until(lambda: cli("list")[0] == 0, "the coordinator answers")
        client.execute_command(*breaks.split())
        heard: list[str] = []
        wait_until(lambda: heard.append(cli("list")[2]) or why in heard[-1], lambda: f"a refusal: {heard[-3:]}")  # type: ignore[func-returns-value]
        assert re.search(rf" is unavailable: {why}[^.]*\. {re.escape(advice)}", heard[-1]), heard[-1]
        code, out, _ = cli("status")
        assert (code, why in out) == (5, True), out
        code, out, _ = cli("doctor", "--redis", server.url)
        assert (code, advice in out or "Raise `maxmemory`" in out) == (5, True), out
        client.execute_command(*mends.split())
        wait_until(lambda: cli("list")[0] == 0, "it decides again")


@pytest.mark.full
def test_a_manifest_of_which_the_coordinator_could_not_hear(
    run_dirs: RunDirs, server: RedisServer, cli: Cli, caplog: pytest.LogCaptureFixture
) -> None:
    """It asks for it again: that is no fault, and the step is durable in the end."""

    class Disk(OsFiles):
        """Redis dies as the checkpoint is named complete."""

        def rename(self, source: str, target: str) -> None:
            """As usual."""
            super().rename(source, target)
            if target.endswith("/MANIFEST") and not dead.is_set():
                server.kill()
                dead.set()

        link = rename

    dead = threading.Event()
    settings = run_dirs.settings(redis=server.url, durable_dir=str(run_dirs.durable), durable_every="1 steps")
    with own_daemon(settings, ServiceHooks(storage_ops=Disk())), start_of(run_dirs, 1, "1" * 32) as ranks:
        train(ranks, 1, 1)
        assert dead.wait(20)
        wait_until(lambda: "durable_not_told" in caplog.text, "the daemon cannot tell it")
        server.restart()
        wait_until(lambda: "durable  step 1" in cli("status")[1], "the step is durable")
    assert "task_failed" not in caplog.text


def test_the_first_commit_is_recorded_after_an_outage(run_dirs, server, caplog, monkeypatch):
    annotate = LocalJob.annotate
    interrupted = []

    async def lose_redis_once(job, epoch):
        if interrupted or not epoch.has_committed:
            return await annotate(job, epoch)
        server.kill()
        try:
            return await annotate(job, epoch)
        finally:
            interrupted.append(job)

    monkeypatch.setattr(LocalJob, "annotate", lose_redis_once)
    with own_daemon(run_dirs.settings(redis=server.url), ServiceHooks()), start_of(run_dirs, 1, "1" * 32) as ranks:
        train(ranks, 1, 1)
        wait_until(lambda: interrupted, "the first attempt to record the commit")
        server.restart()
        wait_until(lambda: interrupted[0].view.lineage[0].has_committed, "the record of the commit")
    assert "task_failed" not in caplog.text


@pytest.mark.full
def test_who_is_the_first_to_find_it_away_is_told(run_dirs: RunDirs, server: RedisServer, cli: Cli) -> None:
    with Daemon(run_dirs, redis=server.url):
        wait_until(lambda: "nodes: 1 alive" in cli("status")[1], "the daemon has a lease")
        server.freeze()
        try:
            code, out, _ = cli("status")
        finally:
            server.thaw()
        assert (code, "degraded: the coordinator has been unavailable for " in out) == (5, True), out
