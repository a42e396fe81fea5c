"""The HTTP endpoint of real daemons, with slow clients and with dependencies that hang."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from typing import Any

import pytest

from baftd.daemon.http.server import MAX_CONNECTIONS
from baftd.daemon.service import ServiceHooks
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.http_clients import fetch, page_paths, running_clients
from scripts.harness.numpy_trainer import TrainerProcess
from scripts.harness.redis_server import RedisServer, free_port
from scripts.harness.zygote import Zygote
from tests.support.fakes.wire_rank import start_of, train
from tests.support.own_daemon import own_daemon

ATTEMPT = "1" * 32
PASSWORD = "not-for-the-page"


def wait_for_job(url: str, **expected: object) -> dict[str, Any]:
    """Wait until the overview shows one job with these values, and return it."""
    jobs: list[dict[str, Any]] = []

    def matches() -> bool:
        reply = fetch(url, "/api/overview")
        jobs[:] = reply.json()["jobs"] if reply.status != 503 else []
        return bool(jobs) and expected.items() <= jobs[0].items()

    wait_until(matches, lambda: f"{expected} in {jobs}", timeout=60, pause=0.1)
    return jobs[0]


@pytest.mark.full
def test_nothing_is_imported_while_http_listen_is_off(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs).start(env={"PYTHONPROFILEIMPORTTIME": "1"}) as daemon:
        assert daemon.status().http_url == ""
    (log,) = run_dirs.base.glob("daemon-*.log")
    imports = log.read_text()
    assert "baftd.daemon.service" in imports
    assert not [name for name in ("tornado", "prometheus_client", "baftd.daemon.http") if name in imports]


@pytest.mark.full
def test_commands_print_the_url_and_explain_a_port_in_use(run_dirs: RunDirs) -> None:
    address = f"127.0.0.1:{free_port()}"

    def baftd(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "baftd.cli.main", *arguments]
        environ = run_dirs.environ(http_listen=address)
        return subprocess.run(command, env=environ, capture_output=True, text=True, timeout=60, check=False)

    try:
        assert f"http://{address}/" in baftd("start").stdout
        assert f"http://{address}/" in baftd("status").stdout
        second = baftd("start", "--run-dir", str(run_dirs.base / "other"))
        assert second.returncode == 2
        assert f"{address}: the port is already in use" in second.stderr
    finally:
        assert baftd("stop").returncode == 0


@pytest.mark.full
def test_commits_continue_with_many_slow_clients(run_dirs: RunDirs, node_zygote: Zygote) -> None:
    with Daemon(run_dirs, zygote=node_zygote, http_listen=f"127.0.0.1:{free_port()}") as daemon:
        url = daemon.status().http_url
        with start_of(run_dirs, 1, ATTEMPT) as ranks:
            train(ranks, 1, 2)
            wait_for_job(url, state="training")
            descriptors = len(os.listdir(f"/proc/{daemon.pid}/fd"))
            with running_clients(url, "gpt", "slow", 200):
                assert fetch(url, "/healthz").text == "ok\n"
                assert len(os.listdir(f"/proc/{daemon.pid}/fd")) <= descriptors + MAX_CONNECTIONS + 8
                train(ranks, 3, 10)
                wait_for_job(url, step=10, health="healthy")
        assert daemon.status().counters["internal_errors"] == 0
        daemon.restart()  # the killed daemon's connections still occupy the port
        assert fetch(url, "/healthz").status == 200


def test_hung_durable_tier_does_not_hang_the_page(run_dirs: RunDirs, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("baftd.daemon.http.page.SLOW_LIST", 0.0)
    url, release, listings = f"http://127.0.0.1:{free_port()}", threading.Event(), []
    settings = run_dirs.settings(
        durable_dir=str(run_dirs.durable), durable_every="1000000 steps", http_listen=url.removeprefix("http://")
    )
    with (
        own_daemon(settings, ServiceHooks(), release=release.set) as (service, _),
        start_of(run_dirs, 1, ATTEMPT) as ranks,
    ):
        train(ranks, 1, 2)
        wait_for_job(url, step=2)

        def hang(job: str) -> list[object]:
            listings.append(job)
            assert release.wait(100)
            return []

        monkeypatch.setattr(service.context.tier, "list", hang)
        listing = fetch(url, "/api/checkpoints?job=gpt").json()
        assert listing["rows"] is None
        assert "has not answered" in listing["issues"][0]["text"]
        assert {fetch(url, path).status for path in (*page_paths("gpt"), "/metrics", "/readyz")} == {200}
        train(ranks, 3, 4)
        wait_for_job(url, step=4)
        assert listings == ["gpt"]
        assert fetch(url, "/api/checkpoints?job=other").status == 404
        release.set()
        wait_until(lambda: bool(fetch(url, "/api/checkpoints?job=gpt").json()["rows"]), "the list arrives", pause=0.1)


@pytest.mark.slow
def test_hung_redis_is_shown_without_its_password(run_dirs: RunDirs) -> None:
    with RedisServer(tcp=True) as redis:
        with redis.client() as client:
            client.execute_command("ACL", "SETUSER", "baftd", "on", f">{PASSWORD}", "~*", "&*", "+@all")
        address = f"redis://baftd:{PASSWORD}@127.0.0.1:{redis.port}"
        with (
            Daemon(run_dirs, redis=address, http_listen="127.0.0.1:0") as daemon,
            TrainerProcess(run_dirs, steps=10, job="gpt", wait_at=3) as trainer,
        ):
            url = daemon.status().http_url
            trainer.wait_for("waiting")
            wait_for_job(url, health="healthy")
            redis.freeze()
            try:
                wait_for_job(url, health="degraded")
                replies = [fetch(url, path) for path in (*page_paths("gpt"), "/metrics")]
                assert {reply.status for reply in replies} == {200}
                assert "The coordinator has been unavailable" in replies[0].text
                assert not any(PASSWORD in reply.text for reply in (*replies, fetch(url, "/readyz")))
            finally:
                redis.thaw()
            wait_for_job(url, health="healthy")
