"""`baftd init` and `baftd doctor` name every secret that other users can read."""

import json
from pathlib import Path

import pytest

from baftd.cli.doctor import secrets
from baftd.settings import load_settings


@pytest.fixture(autouse=True)
def home(cli, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(secrets, "_SERVICE_ENVIRONMENT", "environment")
    for name in (*secrets._STORE_VARIABLES, "AWS_SHARED_CREDENTIALS_FILE"):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize(
    ("name", "text", "is_secret"),
    [
        *[(name, "hunter2", True) for name in ("password", "sentinel", "client.key", "token", "my server.key")],
        (".aws/credentials", "hunter2", True),
        ("client.pem", "-----BEGIN EC PRIVATE KEY-----", True),
        ("client.pem", "-----BEGIN CERTIFICATE-----", False),
        ("baftd.toml", 'redis = "redis://:hunter2@host"', True),
        ("baftd.toml", '# redis = "unix:///socket?db=1&password=hunter2"', True),
        ("baftd.toml", 'redis = "redis://user@host:6379"\nredis_password_file = "/a"\nkeys_dir = "/b"', False),
        ("redis.conf", "port 1\nrequirepass hunter2", True),
        ("redis.conf", "user baftd on >hunter2 ~baft:*", True),
        ("redis.conf", "# requirepass foobared", False),
        ("sentinel.conf", "sentinel auth-pass baftd hunter2", True),
        ("environment", "AWS_SECRET_ACCESS_KEY=hunter2", True),
        ("environment", "AWS_REGION=eu-west-1", False),
    ],
)
def test_only_readable_secrets_are_reported(name, text, is_secret, tmp_path, monkeypatch):
    flags = {
        "redis": "rediss://host?ssl_keyfile=client.key&ssl_certfile=client.pem",
        "redis_password_file": tmp_path / "password",
        "redis_sentinel_password_file": tmp_path / "sentinel",
        "durable_url": "s3://bucket",
    }
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", "token")
    Path("redis.conf").write_text('tls-key-file "my server.key"\n')
    Path(".aws").mkdir()
    Path(name).write_text(text)
    for mode in (0o600, 0o640, 0o604):
        Path(name).chmod(mode)
        findings = list(secrets.check_secrets(load_settings(flags, environ={})))
        assert [name in one.text for one in findings] == [True] * (is_secret and mode != 0o600)
        assert "hunter2" not in str(findings)


def test_init_and_doctor_warn(cli):
    assert "other users" not in cli("init", "--redis", "redis://127.0.0.1:6379")[1]
    for name in ("redis-password", "redis.conf"):
        Path(name).chmod(0o644)
    code, output = cli("init")[:2]
    assert (code, output.count("chmod 600")) == (0, 2)
    findings = json.loads(cli("doctor", "--json", "--redis=off")[1])["findings"]
    assert [one["state"] for one in findings if one["name"] == "secrets"] == ["warn", "warn"]
