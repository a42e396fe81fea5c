"""Test `baftd start`, `stop` and the read-only subcommands with a real background daemon."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from baftd import __version__
from baftd.run.daemon import query_daemon
from baftd.run.reviver import MAX_REVIVALS
from scripts.harness.daemon import Daemon, RunDirs, processes_with, wait_until
from scripts.harness.redis_server import RedisServer
from tests.support.supervised import daemon_pid


class Shell:
    """Runs `baftd` as a command."""

    def __init__(self, dirs: RunDirs) -> None:
        self.dirs = dirs
        self.cwd = dirs.base

    def __call__(self, *arguments: str, **settings: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-m", "baftd.cli.main", *arguments],
            env=self.dirs.environ(**settings),
            cwd=self.cwd,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    def status(self) -> dict[str, Any]:
        """What `baftd status --json` prints."""
        done = self("status", "--json")
        assert done.returncode == 0, done.stderr
        document: dict[str, Any] = json.loads(done.stdout)
        return document


@pytest.fixture
def shell(run_dirs: RunDirs) -> Iterator[Shell]:
    shell = Shell(run_dirs)
    yield shell
    if run_dirs.socket.exists():
        shell("stop", "--force")


def ended(pid: int) -> bool:
    """Whether a process is gone or only waits for its parent."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] in "ZX"
    except OSError:
        return True


@pytest.mark.smoke
def test_start_status_stop(shell: Shell) -> None:
    done = shell("start", "--durable-dir", str(shell.dirs.durable))
    assert done.returncode == 0, done.stderr
    assert "baftd is running on node-a (pid " in done.stdout
    assert str(shell.dirs.durable) in done.stdout
    status = shell.status()
    pid = status["pid"]
    assert status["node"] == "node-a"
    assert status["daemon_version"] == __version__
    assert status["durable_dir"] == str(shell.dirs.durable)
    assert status["jobs"] == []
    assert os.getsid(pid) == pid
    assert os.readlink(f"/proc/{pid}/cwd") == "/"
    assert Path(f"/proc/{pid}/comm").read_text() == "baftd\n"
    assert os.stat(shell.dirs.run / "baftd.log").st_mode & 0o777 == 0o600
    assert shell.dirs.run.stat().st_mode & 0o777 == 0o700
    for arguments in (("list",), ("gc", "--dry-run"), ("gc",), ("doctor",)):
        read = shell(*arguments, durable_dir=str(shell.dirs.durable))
        assert read.returncode == 0, read.stdout + read.stderr

    again = shell("start", durable_dir=str(shell.dirs.durable))
    assert (again.returncode, again.stdout) == (0, f"baftd is already running on node-a (pid {pid}).\n")
    assert shell("start").returncode == 0
    other = shell("start", durable_dir="off")
    assert other.returncode == 5
    assert "durable_dir" in other.stderr

    stopped = shell("stop")
    assert (stopped.returncode, stopped.stdout) == (0, f"baftd (pid {pid}) has stopped.\n")
    assert ended(pid)
    assert not shell.dirs.socket.exists()
    assert shell("status").returncode == 6
    assert list(shell.dirs.shm.iterdir()) == []
    log = (shell.dirs.run / "baftd.log").read_text()
    assert "Traceback" not in log


@pytest.mark.full
def test_the_terminals_signals_do_not_reach_it(shell: Shell) -> None:
    assert shell("start").returncode == 0
    pid = shell.status()["pid"]
    assert os.getpgid(pid) != os.getpgid(0)
    os.kill(pid, signal.SIGHUP)
    assert shell.status()["pid"] == pid


@pytest.mark.full
def test_json_log(shell: Shell) -> None:
    assert shell("start", "--log-format", "json", "--log-level", "debug").returncode == 0
    assert shell("stop").returncode == 0
    lines = (shell.dirs.run / "baftd.log").read_text().splitlines()
    assert lines
    for line in lines:
        assert {"time", "level", "room", "event"} <= set(json.loads(line))


def kill_and_await_next(dirs: RunDirs) -> int:
    first = daemon_pid(dirs)
    os.kill(first, signal.SIGKILL)
    wait_until(lambda: (status := query_daemon(dirs.settings())) and status.pid != first, "the next daemon", timeout=30)
    return daemon_pid(dirs)


def await_no_process(dirs: RunDirs) -> None:
    wait_until(lambda: not processes_with("BAFTD_RUN_DIR", str(dirs.run)), "no process is left", timeout=30)


@pytest.mark.slow
def test_a_killed_daemon_comes_back_with_its_settings(shell: Shell) -> None:
    (shell.cwd / "baftd.toml").write_text(f'durable_dir = "{shell.dirs.durable}"\n')
    assert shell("start").returncode == 0
    (shell.cwd / "baftd.toml").unlink()
    for _ in range(2):
        pid = kill_and_await_next(shell.dirs)
    assert shell.status()["durable_dir"] == str(shell.dirs.durable)
    assert Path(f"/proc/{pid}/comm").read_text() == "baftd\n"
    assert (shell.dirs.run / "baftd.log").read_text().count("event=revived") == 2
    assert shell("stop").returncode == 0
    assert processes_with("BAFTD_RUN_DIR", str(shell.dirs.run)) == []


@pytest.mark.full
def test_a_successor_that_cannot_start_is_retried(shell: Shell) -> None:
    assert shell("start").returncode == 0
    first, moved = daemon_pid(shell.dirs), shell.dirs.shm.with_suffix(".moved")
    os.kill(first, signal.SIGSTOP)
    shell.dirs.shm.rename(moved)
    try:
        os.kill(first, signal.SIGKILL)
        wait_until(lambda: "baftd: " in (shell.dirs.run / "baftd.log").read_text(), "a failed start", timeout=30)
    finally:
        moved.rename(shell.dirs.shm)
    wait_until(lambda: query_daemon(shell.dirs.settings()), "the next daemon", timeout=30)


@pytest.mark.full
@pytest.mark.parametrize("how", ["SIGTERM", "SIGINT", "stop_after_death", "run_dir_removed"])
def test_a_daemon_that_is_not_wanted_stays_down(shell: Shell, how: str) -> None:
    assert shell("start").returncode == 0
    pid = daemon_pid(shell.dirs)
    if how.startswith("SIG"):
        os.kill(pid, signal.Signals[how])
    else:
        (reviver,) = set(processes_with("BAFTD_RUN_DIR", str(shell.dirs.run))) - {pid}
        os.kill(reviver, signal.SIGSTOP)  # prolongs its delay
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: ended(pid), "the daemon is dead")
        if how == "stop_after_death":
            assert shell("stop").returncode == 0
        else:
            shutil.rmtree(shell.dirs.run)
        os.kill(reviver, signal.SIGCONT)
    await_no_process(shell.dirs)


CRASH_LOOP = """
import os, pathlib, sys
from baftd.run import reviver
reviver.FIRST_DELAY = reviver.MAX_DELAY = 0.0
def serve():
    lock = reviver.DaemonLock(pathlib.Path(sys.argv[1]))
    print(owner.deaths, flush=True)
    owner.arm()
    lock.close()
    os._exit(1)
owner = reviver.Reviver(pathlib.Path(sys.argv[1]), lambda: print("stays down"))
owner.run(serve)
"""


@pytest.mark.full
def test_a_crash_loop_ends(run_dirs: RunDirs) -> None:
    command = [sys.executable, "-c", CRASH_LOOP, str(run_dirs.base / "lock")]
    done = subprocess.run(command, env=run_dirs.environ(), capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout.splitlines() == [*map(str, range(MAX_REVIVALS + 1)), "stays down"], done.stderr


@pytest.mark.full
def test_a_daemon_killed_leaves_nothing_in_the_way(shell: Shell) -> None:
    assert shell("start").returncode == 0
    first = shell.status()["pid"]
    os.killpg(first, signal.SIGKILL)
    wait_until(lambda: ended(first), "the daemon is dead")
    assert shell("status").returncode == 6
    done = shell("start")
    assert done.returncode == 0, done.stderr
    assert shell.status()["pid"] != first


@pytest.mark.full
def test_a_start_that_fails_says_why(shell: Shell) -> None:
    shell.dirs.shm.chmod(0o700)
    done = shell("start", shm_dir=str(shell.dirs.base / "missing" / "shm"))
    assert done.returncode not in (0, 75), done.stdout
    assert "missing/shm" in done.stderr
    assert "its log is" in done.stderr
    assert processes_with("BAFTD_RUN_DIR", str(shell.dirs.run)) == []


@pytest.mark.full
def test_a_start_with_a_wrong_setting_starts_nothing(shell: Shell) -> None:
    (shell.cwd / "baftd.toml").write_text('durable_every = "10 parsecs"\n')
    done = shell("start")
    assert done.returncode == 2
    assert "./baftd.toml:1" in done.stderr
    assert not (shell.dirs.run / "baftd.log").exists()


@pytest.mark.full
def test_settings_of_the_working_directory_reach_the_daemon(shell: Shell) -> None:
    (shell.cwd / "baftd.toml").write_text(f'[durable]\ndir = "{shell.dirs.durable}"\n')
    assert shell("start").returncode == 0
    assert shell.status()["durable_dir"] == str(shell.dirs.durable)


def test_a_run_directory_that_others_may_enter(shell: Shell) -> None:
    shell.dirs.run.mkdir()
    shell.dirs.run.chmod(0o755)
    done = shell("start")
    assert done.returncode == 2
    assert "chmod 700" in done.stderr


def test_the_log_may_not_be_a_link(shell: Shell) -> None:
    shell.dirs.run.mkdir(mode=0o700)
    victim = shell.dirs.base / "victim"
    victim.write_text("kept")
    (shell.dirs.run / "baftd.log").symlink_to(victim)
    done = shell("start")
    assert done.returncode == 2
    assert "baftd.log" in done.stderr
    assert victim.read_text() == "kept"


@pytest.mark.full
def test_two_starts_at_once(shell: Shell) -> None:
    command = [sys.executable, "-m", "baftd.cli.main", "start"]
    both = [
        subprocess.Popen(command, env=shell.dirs.environ(), cwd=shell.cwd, stdout=subprocess.PIPE, text=True)
        for _ in range(2)
    ]
    told = [process.communicate(timeout=60)[0] for process in both]
    assert [process.returncode for process in both] == [0, 0], told
    pid = shell.status()["pid"]
    assert all(f"pid {pid}" in text for text in told)
    wait_until(
        lambda: len(processes_with("BAFTD_RUN_DIR", str(shell.dirs.run))) == 2,
        "only one daemon and its reviver are left",
        timeout=10,
    )


@pytest.mark.full
def test_a_hanging_daemon_is_named(daemon: Daemon) -> None:
    shell = Shell(daemon.dirs)
    daemon.freeze()
    try:
        done = shell("start", **daemon.more)
        assert done.returncode == 6
        assert f"`kill -CONT {daemon.pid}`" in done.stderr
    finally:
        os.kill(daemon.pid, signal.SIGCONT)


@pytest.mark.full
def test_foreground_ends_with_sigterm_and_with_stop(run_dirs: RunDirs) -> None:
    first = Daemon(run_dirs).start()
    assert first.terminate() == 0
    second = Daemon(run_dirs).start()
    assert Shell(run_dirs)("stop").returncode == 0
    assert second.process is not None
    assert second.process.wait(10) == 0
    assert "Traceback" not in first.log + second.log


@pytest.mark.full
def test_doctor_knows_the_daemon(daemon: Daemon) -> None:
    done = Shell(daemon.dirs)("doctor", "--json", **daemon.more)
    found = {finding["name"]: finding for finding in json.loads(done.stdout)["findings"]}
    assert done.returncode == 0, done.stdout
    assert found["daemon"]["state"] == "ok"
    assert f"pid {daemon.pid}" in found["daemon"]["text"]
    assert "daemon settings" not in found
    done = Shell(daemon.dirs)("doctor", "--json", memory_retention="5 min", exit_wait="7 s")
    found = {finding["name"]: finding for finding in json.loads(done.stdout)["findings"]}
    finding_text = found["daemon settings"]["text"]
    assert f"durable_dir is {daemon.dirs.durable} in the daemon, auto here" in finding_text
    assert "memory_retention is " in finding_text
    assert "exit_wait" not in finding_text, "that is for training processes"


@pytest.mark.full
def test_a_shm_dir_that_is_not_there_is_not_made_on_a_disk(shell: Shell) -> None:
    """What is meant is a tmpfs, which may not be mounted."""
    missing = shell.dirs.base / "not" / "mounted"
    done = shell("start", "--foreground", "--shm-dir", str(missing))
    assert done.returncode == 2
    assert f"mkdir -p {missing}" in done.stderr


@pytest.mark.slow
def test_no_process_shows_the_password_of_the_redis_flag(shell: Shell) -> None:
    password = "not-for-others"
    with RedisServer(tcp=True) as redis:
        with redis.client() as client:
            client.execute_command("ACL", "SETUSER", "baftd", "on", f">{password}", "~*", "&*", "+@all")
        url = f"redis://baftd:{password}@127.0.0.1:{redis.port}"
        assert shell("start", "--redis", url).returncode == 0
        status = shell.status()
        assert status["coordinator"] == f"redis://127.0.0.1:{redis.port}"
        assert password not in Path(f"/proc/{status['pid']}/cmdline").read_text()
        # The command's ancestors are two shims and `baftd run`.
        show = "p=$PPID; for _ in 1 2; do p=$(cut -d' ' -f4 /proc/$p/stat); done; cat /proc/$p/cmdline"
        shown = shell("run", f"--redis={url}", "--", "sh", "-c", show).stdout
        assert f"\0run\0--redis=redis://127.0.0.1:{redis.port}" in shown
        assert password not in shown
        assert shell("stop").returncode == 0
