"""Test that `baftd init` writes files that Redis and the daemons accept, and changes no existing one but .gitignore."""

import os
import socket
import ssl
import stat
import subprocess
import tempfile
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import pytest

from baftd.cli.commands import init
from baftd.cli.doctor.host import check_keys
from baftd.cli.doctor.redis_server import check_redis
from baftd.settings import load_settings
from baftd.system.interfaces import Interface
from scripts.harness.daemon import wait_until
from scripts.harness.redis_server import free_port, needs_server

FILES = ["baftd.toml", "redis-password", "redis-key.pem", "redis-ca.pem", "redis.conf", "keys/node.key", "keys/allowed"]
OTHER_FILES = [".gitignore", "checkpoints/.baftd-store", "keys/durable.json"]
SETTINGS_OF_0_6_0 = """\
redis = "redis://127.0.0.1:1"
redis_password_file = "DIRECTORY/redis-password"
keys_dir = "DIRECTORY/keys"
durable_dir = "DIRECTORY/checkpoints"
compile_cache = {}  # means compile-cache next to this file; trainers before 0.5.0 refuse a path
unattended = {}  # means true; trainers before baftd 0.5.0 ignore this form, and refuse any other
"""


@pytest.fixture(autouse=True)
def host(cli, tmp_path, monkeypatch):
    """An empty directory on a host with three interfaces, whose name resolves to loopback."""
    addresses = {"lo": "127.0.0.1", "eth0": "10.0.0.5", "docker0": "172.17.0.1"}
    interfaces = [Interface(name, (ip_address(address),)) for name, address in sorted(addresses.items())]
    monkeypatch.setattr(init, "list_interfaces", lambda: interfaces)
    monkeypatch.setattr(socket, "if_nametoindex", list(addresses).index)
    monkeypatch.setattr(socket, "gethostbyname", lambda name: "127.0.1.1")
    monkeypatch.delenv("BAFTD_DURABLE_DIR", raising=False)
    monkeypatch.chdir(tmp_path)


def contents():
    return {str(path): path.read_bytes() for path in Path().rglob("*") if path.is_file()}


@pytest.mark.sample(1)
@pytest.mark.parametrize("password", [None, "a \"b\" \\n 'é' #"])
def test_redis_and_doctor_accept_the_files_in_an_odd_directory(cli, monkeypatch, password):
    os.mkdir(directory := "a \"b\" 'c' \\n\n\x7f$d #é😀")
    monkeypatch.chdir(directory)
    if password:
        Path("redis-password").write_text(password)
    assert cli("init", "--redis", f"redis://127.0.0.1:{free_port()}")[0] == 0
    settings, log = load_settings(), Path("redis-data/redis.log")
    with subprocess.Popen([needs_server(), "redis.conf", "--daemonize", "no"]) as server:
        try:
            wait_until(lambda: log.exists() and "Ready to accept" in log.read_text(), "Redis starts")
            findings = [*check_redis(settings), check_keys(settings)]
        finally:
            server.kill()
    assert [one for one in findings if one.state != "ok" and not one.text.endswith("slow")] == []
    assert settings.durable_dir.samefile("checkpoints")


@pytest.mark.parametrize("host_name", ["127.0.0.1", "localhost"])
def test_redis_answers_only_clients_that_encrypt(cli, host_name):
    port = free_port()
    assert "--no-redis-tls" in cli("init", "--redis", f"redis://{host_name}:{port}")[1]
    settings, log = load_settings(), Path("redis-data/redis.log")
    assert settings.redis == f"rediss://{host_name}:{port}"
    context = ssl.create_default_context(cafile=settings.redis_ca)
    context.verify_flags |= ssl.VERIFY_X509_STRICT  # the default since Python 3.13
    with subprocess.Popen([needs_server(), "redis.conf", "--daemonize", "no", "--bind", "127.0.0.1"]) as server:
        try:
            wait_until(lambda: log.exists() and "Ready to accept" in log.read_text(), "Redis starts")
            with context.wrap_socket(
                socket.create_connection(("127.0.0.1", port), 30), server_hostname=host_name
            ) as sock:
                sock.sendall(b"PING\r\n")
                assert sock.recv(100).startswith(b"-NOAUTH")
            plain = replace(settings, redis=f"redis://127.0.0.1:{port}")
            assert [finding.state for finding in check_redis(plain)] == ["fail"]
        finally:
            server.kill()


def test_the_advice_for_going_without_tls_and_back_works(cli):
    for flags, scheme in [([], "rediss"), (["--no-redis-tls"], "redis"), ([], "rediss")]:
        for repeated in (flags, [], ["--redis", "redis://10.0.0.5:6379"]):
            code, out, _ = cli("init", *repeated)
            assert (code, load_settings().redis) == (0, f"{scheme}://10.0.0.5:6379")
            assert ("can read its password" in out) == (scheme == "redis")
        assert ("tls-port 6379" in Path("redis.conf").read_text()) == (scheme == "rediss")
        os.unlink("baftd.toml")
        os.unlink("redis.conf")


def test_a_certificate_for_another_host_is_reported(cli):
    cli("init")
    os.unlink("baftd.toml")
    os.unlink("redis.conf")
    code, _, err = cli("init", "--redis", "rediss://other")
    assert (code, "its certificate for other" in err) == (2, True)


def test_a_variable_that_would_override_tls_is_refused(cli, monkeypatch):
    monkeypatch.setenv("BAFTD_REDIS", "redis://10.0.0.5:6379")
    code, _, err = cli("init")
    assert (code, "--no-redis-tls" in err, os.listdir()) == (2, True, [])


def test_redis_persists_only_where_checkpoints_cannot_fill_its_disk(cli, tmp_path, monkeypatch):
    other = next(path for path in ("/dev/shm", "/var/tmp") if os.stat(path).st_dev != tmp_path.stat().st_dev)
    with tempfile.TemporaryDirectory(dir=other) as elsewhere:
        cases = {
            (): "no",
            ("--durable-dir", str(tmp_path)): "no",
            ("--durable-dir", f"{elsewhere}/mounted-only-on-nodes"): "no",
            ("--durable-dir", elsewhere): "yes",
            ("--durable-url", "s3://bucket/prefix"): "yes",
        }
        for options, persists in cases.items():
            monkeypatch.chdir(tempfile.mkdtemp(dir=tmp_path))
            code, out, _ = cli("init", *options)
            assert (code, "warning" in out) == (0, False)
            assert f'appendonly {persists}\nsave ""\n' in Path("redis.conf").read_text(), options


@pytest.mark.full
def test_init_and_doctor_warn_about_redis_data_next_to_the_checkpoints(cli):
    cli("init", "--redis", f"redis://127.0.0.1:{free_port()}")
    conf, log = Path("redis.conf"), Path("redis-data/redis.log")
    conf.write_text(conf.read_text().replace("appendonly no", "appendonly yes"))
    assert "set `appendonly no`" in cli("init")[1]
    with subprocess.Popen([needs_server(), "redis.conf", "--daemonize", "no"]) as server:
        try:
            wait_until(lambda: log.exists() and "Ready to accept" in log.read_text(), "Redis starts")
            findings = check_redis(load_settings())
        finally:
            server.kill()
    assert [one.state for one in findings if "next to the checkpoints" in one.text] == ["warn"]


def test_secrets_are_private_and_the_next_commands_are_printed(cli):
    umask = os.umask(0)
    try:
        code, out, _ = cli("init")
    finally:
        os.umask(umask)
    assert (code, sorted(contents())) == (0, sorted([*FILES, *OTHER_FILES]))
    modes = [stat.S_IMODE(os.stat(name).st_mode) for name in [*FILES, "keys", "redis-data"]]
    assert modes == [0o644, 0o600, 0o600, 0o644, 0o600, 0o600, 0o644, 0o700, 0o700]
    assert "redis-server redis.conf" in out
    assert "baftd run --job NAME --nnodes N" in out
    assert Path("redis-password").read_text().strip() not in out


@pytest.mark.parametrize(("resolved", "chosen"), [("127.0.1.1", "10.0.0.5"), ("172.17.0.1", "172.17.0.1")])
def test_the_default_address_is_never_loopback(cli, monkeypatch, resolved, chosen):
    monkeypatch.setattr(socket, "gethostbyname", lambda name: resolved)
    assert cli("init")[0] == 0
    assert load_settings().redis == f"rediss://{chosen}:6379"


def test_the_settings_have_plain_values(cli, tmp_path):
    assert cli("init")[0] == 0
    assert Path("baftd.toml").read_text().endswith(f'compile_cache = "{tmp_path}/compile-cache"\nunattended = true\n')


def test_the_file_of_0_5_0_and_0_6_0_means_the_same_as_a_new_one(cli, tmp_path):
    assert cli("init", "--redis", "redis://127.0.0.1:1", "--no-redis-tls")[0] == 0
    expected = load_settings()
    Path("baftd.toml").write_text(SETTINGS_OF_0_6_0.replace("DIRECTORY", str(tmp_path)))
    assert load_settings() == expected
    before = contents()
    assert (cli("init")[0], contents()) == (0, before)


def test_an_object_store_replaces_the_default_directory(cli):
    assert cli("init", "--durable-url", "s3://bucket/prefix")[0] == 0
    assert (load_settings().durable_place, os.path.exists("checkpoints")) == ("s3://bucket/prefix", False)


@pytest.mark.parametrize("name", sorted(set(FILES) - {"keys/node.key", "redis-key.pem"}))
def test_a_missing_file_is_derived_from_the_others(cli, name):
    cli("init", "--redis", "redis://172.17.0.1:7000")
    before = contents()
    os.unlink(name)
    code, out, _ = cli("init")
    assert (code, out.count("wrote "), out.count("kept "), contents()) == (0, 1, 6, before)


@pytest.mark.parametrize("name", FILES)
def test_a_run_that_loses_a_race_keeps_the_files_of_the_winner(cli, monkeypatch, name):
    link, winner = os.link, {}

    def link_after_another_run(source, target):
        if os.path.relpath(target) == name:
            monkeypatch.setattr(os, "link", link)
            assert cli("init")[0] == 0
            winner.update({file: Path(file).read_bytes() for file in [*FILES, *OTHER_FILES]})
        link(source, target)

    monkeypatch.setattr(os, "link", link_after_another_run)
    assert (cli("init")[0], contents()) == (0, winner)


@pytest.mark.parametrize("name", FILES)
def test_nothing_is_written_through_a_dangling_symlink(cli, tmp_path, name):
    os.mkdir("keys", 0o700)
    os.symlink(tmp_path / "target", name)
    code, _, err = cli("init")
    assert (code, name in err, os.path.islink(name), os.path.exists("target")) == (2, True, True, False)


@pytest.mark.parametrize(
    ("name", "text", "flags", "cause"),
    [
        ("baftd.toml", "durable_keep = 5\n", [], 'redis = "rediss://10.0.0.5:6379"'),
        ("redis-password", "\n", [], "is empty"),
        ("redis-password", "another", [], "the password in"),
        ("redis.conf", "requirepass secret\ntls-port 7000", [], "tls-port 6379"),
        ("redis.conf", "requirepass secret\nport 6379", [], "tls-port 6379"),
        ("redis-key.pem", "", [], "does not hold a key and its certificate for 10.0.0.5"),
        ("redis-ca.pem", "", [], "does not hold the certificate in redis-key.pem"),
        ("redis-password", "secret", ["--no-redis-tls"], "--no-redis-tls disagrees"),
        ("redis-password", "secret", ["--no-redis-tls", "--redis", "redis://10.0.0.5:6379"], "disagrees with --redis"),
        ("redis.conf", "requirepass 'secret'\ntls-port 6379\nbind 127.0.0.1 -::1", [], "does not bind 10.0.0.5"),
        ("keys/allowed", "", [], "keygen --shared"),
        ("redis-password", "secret", ["--redis", "redis://other"], "disagrees with --redis"),
    ],
)
def test_files_that_disagree_are_reported_and_kept(cli, name, text, flags, cause):
    Path("redis-password").write_text("secret")
    cli("init")
    Path(name).write_text(text)
    before = contents()
    code, _, err = cli("init", *flags)
    assert (code, contents()) == (2, before)
    assert cause in err


@pytest.mark.parametrize(
    "flag",
    ["--redis=unix:///a", "--redis=redis://:hunter2@a", "--redis=redis://a:0", "--redis=a", "--durable-dir=\udcff"],
)
def test_unusable_values_are_refused_before_anything_is_written(cli, flag):
    code, _, err = cli("init", flag)
    assert (code, "hunter2" in err, os.listdir()) == (2, False, [])
