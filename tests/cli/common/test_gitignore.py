"""Test with the real git that `git add .` stages none of the secrets and data that commands write."""

import os
import subprocess
from pathlib import Path

import pytest

INIT = ("init", "--redis", "redis://127.0.0.1:1")


@pytest.fixture(autouse=True)
def project(cli, tmp_path, monkeypatch):
    monkeypatch.delenv("BAFTD_DURABLE_DIR", raising=False)
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()


def staged():
    environment = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
    script = "git init -q && git add . && git ls-files -z"
    listed = subprocess.check_output(["sh", "-c", script], env=environment, text=True, timeout=60)
    return set(listed.split("\0")[:-1])


def write(*names):
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).touch()


def test_init_leaves_only_public_files_to_git(cli):
    assert cli(*INIT)[0] == 0
    write("checkpoints/job/shard", "compile-cache/job/kernel", "redis-data/redis.log", "src/checkpoints/save.py")
    assert staged() == {
        ".gitignore",
        "baftd.toml",
        "keys/allowed",
        "redis-ca.pem",
        "train.py",
        "src/checkpoints/save.py",
    }


@pytest.mark.parametrize("before", [b"*.log", b"# \xe9\r\n*.log\r\n", b"*.log\n!redis.conf\n"])
def test_init_adds_to_an_existing_file_once(cli, before):
    Path(".gitignore").write_bytes(before)
    write("train.log")
    assert cli(*INIT)[0] == 0
    after = Path(".gitignore").read_bytes()
    assert after.startswith(before)
    assert (cli(*INIT)[0], Path(".gitignore").read_bytes()) == (0, after)
    assert staged() == {".gitignore", "baftd.toml", "keys/allowed", "redis-ca.pem", "train.py"}


def test_init_ignores_the_paths_that_the_user_has_chosen(cli, tmp_path, monkeypatch):
    monkeypatch.setenv("BAFTD_REDIS_PASSWORD_FILE", f"{tmp_path}/#pass[1] \\ ")
    assert cli(*INIT, "--durable-dir", "runs/a\n*")[0] == 0
    write("runs/a\n*/shard", "runs/a-notes")
    assert staged() == {".gitignore", "baftd.toml", "keys/allowed", "redis-ca.pem", "train.py", "runs/a-notes"}


def test_init_writes_no_secret_if_git_cannot_be_told(cli, tmp_path):
    os.symlink("elsewhere", ".gitignore")  # git does not follow it
    code, _, err = cli(*INIT)
    assert (code, ".gitignore" in err) == (2, True)
    assert sorted(os.listdir()) == [".gitignore", "baftd.toml", "checkpoints", "train.py"]


def test_keygen_keeps_its_key_from_git(cli):
    assert cli("keygen", "--shared", "--keys-dir", "keys")[0] == 0
    assert staged() == {"keys/.gitignore", "keys/allowed", "train.py"}
