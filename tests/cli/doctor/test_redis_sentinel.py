"""Test `doctor`, `adopt` and the daemon's startup errors with real Sentinels, passwords, TLS and IPv6."""

from __future__ import annotations

import asyncio
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from baftd.checkpoint.model.membership import NodeInfo
from baftd.cli.doctor.finding import Finding
from baftd.cli.doctor.redis_server import check_redis
from baftd.daemon.runtime.coordinator_factory import make_coordinator
from baftd.daemon.runtime.state_store import StateStore
from baftd.errors import UsageError
from baftd.settings import Settings
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.numpy_trainer import TrainerProcess
from scripts.harness.redis_sentinel import SERVICE, SentinelService
from scripts.harness.redis_server import RedisServer, free_port
from tests.support.cli import Cli

pytestmark = pytest.mark.slow


def findings(settings: Settings) -> dict[str, Finding]:
    return {finding.name: finding for finding in check_redis(settings)}


async def start_coordinator(settings: Settings) -> None:
    coordinator = make_coordinator(
        settings, durable=False, state=StateStore(settings.state_dir), random_bits=lambda: 1, clock=time.monotonic
    )
    try:
        await coordinator.start(NodeInfo("a", "1" * 32), lambda job, event: None)
        assert coordinator.health().reachable
    finally:
        await coordinator.close()


@pytest.fixture
def secured(tmp_path: Path) -> Iterator[dict[str, str]]:
    """Yield the settings for a server and a Sentinel that have different passwords."""
    (tmp_path / "server").write_text("server-secret\n")
    (tmp_path / "sentinel").write_text("sentinel-secret\n")
    with RedisServer(tcp=True, options={"requirepass": "server-secret"}) as server:
        options = {
            "requirepass": "sentinel-secret",
            "user": "watcher on >watcher-secret +sentinel|masters +sentinel|get-master-addr-by-name",
            "sentinel monitor": f"{SERVICE} 127.0.0.1 {server.port} 1",
            "sentinel auth-pass": f"{SERVICE} server-secret",
        }
        with RedisServer(tcp=True, sentinel=True, options=options) as sentinel:
            yield {
                "redis": f"redis+sentinel://127.0.0.1:{sentinel.port}/{SERVICE}/2",
                "redis_password_file": str(tmp_path / "server"),
                "redis_sentinel_password_file": str(tmp_path / "sentinel"),
            }


@pytest.mark.full
def test_passwords_and_configuration_errors(run_dirs: RunDirs, secured: dict[str, str], tmp_path: Path) -> None:
    url, server_file, sentinel_file = secured.values()
    (tmp_path / "watcher").write_text("watcher-secret")
    for changes in (
        {},
        {"redis": url.replace("//", "//:server-secret@"), "redis_password_file": "off"},
        {"redis": f"{url}?sentinel_username=watcher", "redis_sentinel_password_file": str(tmp_path / "watcher")},
    ):
        asyncio.run(start_coordinator(run_dirs.settings(**secured | changes)))
    plain = url.replace("+sentinel", "").replace(f"/{SERVICE}", "")
    with RedisServer(tcp=True) as data_server:
        not_a_sentinel = f"redis+sentinel://127.0.0.1:{data_server.port}/{SERVICE}"
        for changes, advice in (
            ({"redis": url.replace(SERVICE, "typo")}, f"Monitored: {SERVICE}"),
            ({"redis_sentinel_password_file": "off"}, "Set `redis_sentinel_password_file`"),
            ({"redis_sentinel_password_file": server_file}, "Set `redis_sentinel_password_file`"),
            ({"redis_password_file": sentinel_file}, "the password in `redis_password_file`"),
            ({"redis": not_a_sentinel, "redis_sentinel_password_file": "off"}, "not those of the data servers"),
            ({"redis": plain, "redis_password_file": sentinel_file}, f'`redis = "{url}"`'),
        ):
            settings = run_dirs.settings(**secured | changes)
            finding = findings(settings)["redis"]
            assert (finding.state, advice in finding.advice) == ("fail", True), finding
            with pytest.raises(UsageError) as raised:
                asyncio.run(start_coordinator(settings))
            assert advice in raised.value.hint
            assert "-secret" not in f"{finding} {raised.value}"


@pytest.mark.full
def test_adopt(cli: Cli, secured: dict[str, str]) -> None:
    with Daemon(cli.dirs):
        trainer = TrainerProcess(cli.dirs, steps=3, job="moved")
        try:
            assert trainer.wait(60) == 0
        finally:
            trainer.close()
    flags = [word for name, value in secured.items() for word in (f"--{name.replace('_', '-')}", value)]
    code, output, errors = cli("adopt", *flags)
    assert (code, "moved" in output) == (0, True), output + errors


@pytest.mark.full
def test_tls_over_ipv6(run_dirs: RunDirs, tmp_path: Path) -> None:
    if shutil.which("openssl") is None:
        pytest.skip("openssl is not installed")
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6 loopback address")
    key, certificate = tmp_path / "key.pem", tmp_path / "certificate.pem"
    subprocess.run(
        [
            "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes",
            "-keyout", key, "-out", certificate, "-days", "2", "-subj", "/CN=redis", "-addext", "subjectAltName=IP:::1",
        ],
        check=True, capture_output=True,
    )  # fmt: skip
    tls = {"tls-cert-file": certificate, "tls-key-file": key, "tls-ca-cert-file": certificate, "tls-replication": "yes"}
    with ExitStack() as stack:

        def start(extra: dict[str, str]) -> int:
            port = free_port()
            options = {name: str(value) for name, value in {**tls, "tls-port": port, **extra}.items()}
            stack.enter_context(RedisServer(bind="::1", sentinel=bool(extra), options=options))
            return port

        monitor = {"sentinel monitor": f"{SERVICE} ::1 {start({})} 1"}
        hosts = ",".join(f"[::1]:{start(monitor)}" for _ in range(2))
        url = f"rediss+sentinel://{hosts}/{SERVICE}?ssl_certfile={certificate}&ssl_keyfile={key}"
        settings = run_dirs.settings(redis=url, redis_ca=str(certificate))
        asyncio.run(start_coordinator(settings))
        found = findings(settings)
        assert (found["redis encryption"].text, found["redis rights"].state) == ("TLS", "ok")
        assert "2 of 2 name the primary [::1]:" in found["redis sentinels"].text
        assert "redis_ca" in findings(run_dirs.settings(redis=url))["redis"].advice


def test_quorum_and_replicas(run_dirs: RunDirs) -> None:
    with SentinelService() as service:
        settings = run_dirs.settings(redis=service.url)

        def states() -> list[str]:
            found = findings(settings)
            return [found[f"redis {name}"].state for name in ("sentinels", "quorum", "failover")]

        wait_until(lambda: states() == ["ok", "ok", "ok"], lambda: str(findings(settings)))
        for server in (*service.sentinels[1:], service.servers[1]):
            server.kill()
        with service.sentinels[0].client() as client:
            client.sentinel_set(SERVICE, "down-after-milliseconds", 500)
        wait_until(lambda: states() == ["warn", "fail", "fail"], lambda: str(findings(settings)))
        service.sentinels[0].kill()
        (finding,) = findings(settings).values()
        assert (finding.state, finding.text.count("Connection refused")) == ("fail", 3), finding
