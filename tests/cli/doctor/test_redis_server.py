"""Test the Redis checks of `baftd doctor` with real servers and with constructed readings."""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
import time
from collections.abc import Mapping
from dataclasses import replace
from importlib.resources import files
from pathlib import Path

import pytest

from baftd.cli.doctor.finding import Finding
from baftd.cli.doctor.redis_server import COMMANDS, Readings, check_redis, evaluate_readings
from baftd.coordination.redis_link import Address, RedisLink
from scripts.harness.daemon import RunDirs
from scripts.harness.redis_server import RedisServer, free_port
from tests.support.cli import Cli

HEALTHY = Readings(
    info={
        "redis_version": "7.0.15", "aof_enabled": "1", "aof_last_write_status": "ok", "used_memory": "1000000",
        "maxmemory": "8000000", "maxmemory_policy": "noeviction", "connected_slaves": "1",
        "slave0": "ip=10.0.0.2,port=6379,state=online,offset=3,lag=0", "run_id": "5f3a",
    },
    pings=[0.0002, 0.0001, 0.9],
    config={"appendfsync": "everysec", "save": ""},
)  # fmt: skip
TLS = Address("rediss://redis:6379")


def by_name(findings: list[Finding]) -> Mapping[str, Finding]:
    return {finding.name.removeprefix("redis "): finding for finding in findings}


def test_a_healthy_server() -> None:
    found = by_name(evaluate_readings(TLS, HEALTHY))
    assert {finding.state for finding in found.values()} == {"ok"}
    assert "responds in 0.2 ms" in found["redis"].text
    assert "at most 1 to 2 s" in found["persistence"].text


@pytest.mark.parametrize(
    ("name", "state", "words", "info"),
    [
        ("redis", "fail", "Redis 6.0.16", {"redis_version": "6.0.16"}),
        ("redis", "ok", "Valkey 8.1", {"redis_version": "7.2.4", "server_name": "valkey", "valkey_version": "8.1.0"}),
        ("redis", "warn", "reports no run_id", {"run_id": ""}),
        ("persistence", "warn", "off: coordinator state is lost", {"aof_enabled": "0"}),
        ("persistence", "fail", "cannot be written", {"aof_last_write_status": "err"}),
        ("memory", "fail", "evicts keys", {"maxmemory_policy": "allkeys-lru"}),
        ("memory", "warn", "nearly full", {"used_memory": "7900000"}),
        ("memory", "ok", "no limit", {"maxmemory": "0", "maxmemory_policy": "allkeys-lru"}),
        ("replicas", "warn", "1 of 1 are not online", {"slave0": "ip=10.0.0.2,port=6379,state=wait_bgsave"}),
    ],
)
def test_what_is_wrong_is_named(name: str, state: str, words: str, info: dict[str, str]) -> None:
    found = by_name(evaluate_readings(TLS, replace(HEALTHY, info={**HEALTHY.info, **info})))
    assert (found[name].state, words in found[name].text) == (state, True), found[name]
    assert bool(found[name].advice) == (state != "ok")


def test_slow_unencrypted_and_unseen() -> None:
    found = by_name(
        evaluate_readings(Address("redis://10.0.0.1"), replace(HEALTHY, pings=[0.02, 0.03, 0.001], config={}))
    )
    assert [found[name].state for name in ("redis", "encryption", "persistence")] == ["warn", "warn", "ok"]
    assert "fsync policy is unknown" in found["persistence"].text
    assert by_name(evaluate_readings(Address("redis://[::1]:6379"), HEALTHY))["encryption"].state == "ok"


def test_every_command_of_the_scripts_is_tried() -> None:
    scripts = [path.read_text() for path in (files("baftd.coordination") / "lua").iterdir()]
    used = {name for text in scripts for name in re.findall(r"call\('([A-Z]+)'", text)}
    assert len(used) > 10
    assert used <= {command[0] for command in COMMANDS}
    assert "INFO" not in used, "some servers allow it only outside scripts"


@pytest.mark.full
def test_the_advice_gives_a_user_all_it_needs(run_dirs: RunDirs) -> None:
    with RedisServer(tcp=True) as server, server.client() as client:
        client.execute_command("ACL", "SETUSER", "baft", "on", ">secret", "-@all", "+info", "+unlink", "~baft:*")
        password = run_dirs.base / "password"
        password.write_text("secret\n")
        url = f"redis://baft@127.0.0.1:{server.port}"
        settings = run_dirs.settings(redis=url, redis_password_file=str(password))
        found = by_name(check_redis(settings))["rights"]
        assert (found.state, "HSET" in found.text) == ("fail", True), found
        client.execute_command(*found.advice.split("`")[1].split())
        assert by_name(check_redis(settings))["rights"].state == "ok"
        client.execute_command("ACL", "SETUSER", "baft", "resetkeys", "~other:*")
        assert by_name(check_redis(settings))["rights"].state == "fail"
        assert client.keys() == [], "the doctor leaves nothing behind"
        password.write_text("wrong")
        (found,) = check_redis(settings)
        assert (found.state, "redis_password_file" in found.advice) == ("fail", True), found


def test_the_command(cli: Cli) -> None:
    code, document = cli.json("doctor", "--redis", "redis://127.0.0.1:1")
    assert code == 5
    (found,) = [one for one in document["findings"] if one["name"] == "redis"]
    assert (found["state"], "is unreachable" in found["text"]) == ("fail", True)


@pytest.fixture
def tls_server(tmp_path):
    """Yield a server with a certificate of its own, its URL and that certificate."""
    if shutil.which("openssl") is None:
        pytest.skip("no openssl to make a certificate with")
    key, certificate = tmp_path / "key.pem", tmp_path / "certificate.pem"
    subprocess.run(
        [
            "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes",
            "-keyout", key, "-out", certificate, "-days", "2", "-subj", "/CN=redis", "-addext",
            "subjectAltName=IP:127.0.0.1",
        ],
        check=True, capture_output=True,
    )  # fmt: skip
    port = free_port()
    options = {"tls-port": port, "tls-cert-file": certificate, "tls-key-file": key, "tls-auth-clients": "no"}
    with RedisServer(options={name: str(value) for name, value in options.items()}) as server:
        yield server, f"rediss://127.0.0.1:{port}", str(certificate)


def test_a_tls_connection_closes_without_the_servers_answer(run_dirs, tls_server, monkeypatch):
    server, url, certificate = tls_server
    close, sockets = RedisLink.close, []

    async def close_while_frozen(link):
        sockets.append(link._connection._writer.get_extra_info("socket"))
        server.freeze()
        await close(link)

    monkeypatch.setattr(RedisLink, "close", close_while_frozen)
    check_redis(run_dirs.settings(redis=url, redis_ca=certificate))
    server.thaw()
    assert [socket.fileno() for socket in sockets] == [-1]


def test_a_connection_does_not_open_the_certificate_file(tls_server):
    """The daemon connects on its event loop, which an outage of NFS would block."""
    _, url, certificate = tls_server
    address = Address.read(url, None, Path(certificate))
    Path(certificate).unlink()

    async def ping():
        link = RedisLink(address, clock=time.monotonic)
        try:
            return await link.request("PING")
        finally:
            await link.close()

    assert asyncio.run(ping()) == b"PONG"


def test_tls(run_dirs, tls_server, tmp_path):
    """The server is trusted only if `redis_ca` names its certificate."""
    _, url, certificate = tls_server
    found = by_name(check_redis(run_dirs.settings(redis=url, redis_ca=certificate)))
    assert (found["redis"].state, found["encryption"].text) == ("ok", "TLS")
    (unknown,) = check_redis(run_dirs.settings(redis=url))
    assert (unknown.state, "redis_ca" in unknown.advice) == ("fail", True), unknown
    (missing,) = check_redis(run_dirs.settings(redis=url, redis_ca=str(tmp_path / "none")))
    assert "cannot be read" in missing.text
