"""Real daemons for tests and benchmarks, run in private directories and stopped by PID."""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import TracebackType
from typing import IO, TYPE_CHECKING, ClassVar

if TYPE_CHECKING:
    from baftd.settings import Settings
    from baftd.wire.client import Connection
    from baftd.wire.messages import Reply, Request, StatusReply
    from scripts.harness.namespaces import HostNamespaces
    from scripts.harness.zygote import Forked, Zygote

ROOT = Path(__file__).resolve().parents[2]
"""The repository root."""

NEVER = 3600.0
"""A timeout that outlasts every test. A call that is given it and returns has not waited for it."""

_serial = itertools.count(1)
_pause_lock = threading.Lock()
"""Held during `Daemon.paused`, whose SIGCONT would undo a concurrent `freeze`."""


def wait_until(
    ready: Callable[[], object],
    what: str | Callable[[], str] = "a condition",
    *,
    timeout: float = 20.0,
    pause: float = 0.002,
) -> None:
    """Poll `ready` until it returns True, or fail with the description `what` after `timeout` seconds.

    The poll interval starts at `pause` seconds and grows to 0.05.
    """
    deadline = time.monotonic() + timeout
    while not ready():
        if time.monotonic() > deadline:
            raise AssertionError(
                f"timed out after {timeout:g} s waiting for: {what if isinstance(what, str) else what()}"
            )
        time.sleep(pause)
        pause = max(pause, min(0.05, pause * 1.5))


def freeze(pid: int) -> None:
    """Send SIGSTOP to a process, and wait until all its threads have stopped or ended.

    `kill` returns at once. On a busy machine, the process's other threads keep running until the thread that was
    chosen for the signal is scheduled.
    """

    def runs(thread: str) -> bool:
        try:
            return Path(f"/proc/{pid}/task/{thread}/stat").read_text().rpartition(")")[2].split()[0] not in "TtZX"
        except (FileNotFoundError, ProcessLookupError):
            return False

    with _pause_lock:
        os.kill(pid, signal.SIGSTOP)
        wait_until(lambda: not any(map(runs, os.listdir(f"/proc/{pid}/task"))), f"process {pid} stops")


def look_for(base: Path, pattern: str) -> list[Path]:
    """Return the sorted paths under `base` that match `pattern`.

    Unlike `Path.rglob`, this does not raise FileNotFoundError when a running daemon removes a directory during the
    scan.
    """
    return sorted(
        path
        for folder, folders, files in os.walk(base)
        for path in (Path(folder, name) for name in (*folders, *files))
        if path.match(pattern)
    )


def processes_with(variable: str, value: str) -> list[int]:
    """Return the PIDs of this user's other processes whose environment contains `variable=value`."""
    wanted = f"{variable}={value}".encode()
    found = []
    for entry in os.scandir("/proc"):
        if not entry.name.isdigit() or int(entry.name) == os.getpid():
            continue
        try:
            environ = Path(entry.path, "environ").read_bytes().split(b"\0")
        except OSError:  # owned by another user, or already exited
            continue
        if wanted in environ:
            found.append(int(entry.name))
    return found


class RunDirs:
    """The directories of one test, which `close` removes.

    `run` and `state` have short paths, because a socket path is limited to 107 bytes. `durable` is under /tmp, and
    `shm` is on tmpfs.
    """

    zygote: Zygote | None = None
    """Forks the daemons and trainers that were given no zygote."""

    def __init__(self, **settings: str) -> None:
        """Create the directories. `settings` apply to every process started with `environ`."""
        self.base = Path(tempfile.mkdtemp(prefix="baftd-t", dir="/tmp"))
        self.run = self.base / "run"
        self.state = self.base / "state"
        self.durable = self.base / "durable"
        self.shm = Path(f"/dev/shm/baftd-test-{os.getpid()}-{next(_serial)}")
        self.shm.mkdir(mode=0o700)
        self.durable.mkdir()
        self.more = dict(settings)
        self.place: HostNamespaces | None = None
        """Namespaces for processes that a zygote forks for these directories; None keeps the zygote's own."""
        self.daemons: list[Daemon] = []

    @property
    def socket(self) -> Path:
        """Return the path of the daemon's control socket."""
        return self.run / "baftd.sock"

    def environ(self, **settings: str) -> dict[str, str]:
        """Return this process's environment with its BAFTD_* variables replaced by those for these directories."""
        environ = {key: value for key, value in os.environ.items() if not key.startswith("BAFTD_")}
        paths = [str(ROOT), str(ROOT / "clients"), str(ROOT / "adapters"), os.environ.get("PYTHONPATH", "")]
        environ["PYTHONPATH"] = os.pathsep.join(path for path in paths if path)
        environ["PYTHONFAULTHANDLER"] = "1"
        values = {
            "run_dir": str(self.run),
            "state_dir": str(self.state),
            "shm_dir": str(self.shm),
            "node": "node-a",
            "memory_reserve": "1 MiB",
            "interval": "1 step",  # keep snapshot counts independent of machine speed
            "launch_callback": "false",  # `auto` would follow this machine's selftest, and `baftd run` would start one
            **self.more,
            **settings,
        }
        environ.update({f"BAFTD_{name.upper()}": value for name, value in values.items()})
        return environ

    def zygote_for(self, environ: Mapping[str, str]) -> Zygote | None:
        """Return `zygote`, unless a process with this environment needs other interpreter settings than it has."""
        return self.zygote if self.zygote is not None and self.zygote.can_replace_interpreter(environ) else None

    def settings(self, **settings: str) -> Settings:
        """Return the same configuration as a `Settings` object, for in-process use."""
        from baftd.settings import load_settings

        variables = {k: v for k, v in self.environ(**settings).items() if k.startswith("BAFTD_")}
        return load_settings(environ=variables, files=())

    def logs(self) -> Iterator[tuple[str, str]]:
        """Yield (title, tail) for every log under `base`."""
        for path in look_for(self.base, "*.log"):
            with contextlib.suppress(OSError):
                yield str(path.relative_to(self.base)), path.read_text(errors="replace")[-20_000:]

    def close(self) -> list[str]:
        """Kill the remaining processes and remove the directories. Return descriptions of any leaked processes."""
        known = {daemon.pid for daemon in self.daemons if daemon.process is not None}
        for daemon in self.daemons:
            daemon.close()
        leaked = []
        for pid in processes_with("BAFTD_RUN_DIR", str(self.run)):
            if pid in known:
                continue
            with contextlib.suppress(OSError):
                command = Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
                if not command:  # a zombie of another parent
                    continue
                if "multiprocessing.resource_tracker" in command:  # exits by itself, just after its last client
                    continue
                leaked.append(f"pid {pid}: {command.strip()}")
                os.kill(pid, signal.SIGKILL)
        shutil.rmtree(self.shm, ignore_errors=True)
        shutil.rmtree(self.base, ignore_errors=True)
        return leaked


class Daemon:
    """A `baftd start --foreground` process in `dirs`, which can be killed and restarted."""

    started: ClassVar[list[Daemon]] = []
    """The daemons that this process has started and not yet closed."""

    def __init__(self, dirs: RunDirs, *, zygote: Zygote | None = None, **settings: str) -> None:
        """Create the daemon without starting it.

        `settings` are strings by setting name, for example `durable_dir=str(dirs.durable)`. With `zygote`, the process
        is forked, which takes milliseconds. The durable tier is off unless a setting names one, or is "auto".
        """
        self.dirs = dirs
        self.zygote = zygote
        self.more = dict(settings)
        self.process: subprocess.Popen[bytes] | Forked | None = None
        self.starts = 0
        self._is_in_container = False
        self.command = ["baftd.cli.main", "start", "--foreground"]
        """The module to run and its arguments."""
        dirs.daemons.append(self)

    def __enter__(self) -> Daemon:
        if self.process is None:
            self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    @property
    def pid(self) -> int:
        """Return the daemon's PID."""
        assert self.process is not None, "the daemon was not started"
        return self.process.pid

    @property
    def running(self) -> bool:
        """Return True if the process is running."""
        return self.process is not None and self.process.poll() is None

    @property
    def log(self) -> str:
        """Return the output of the current and all earlier daemon processes."""
        return "".join(path.read_text(errors="replace") for path in look_for(self.dirs.base, "daemon-*.log"))

    def environ(self, **settings: str) -> dict[str, str]:
        """Return the environment for this daemon's clients."""
        return self.dirs.environ(**{**self.more, **settings})

    def spawn(self, *, env: Mapping[str, str] | None = None) -> Daemon:
        """Start the process without waiting for it to respond."""
        assert not self.running, "the daemon is already running"
        self.starts += 1
        self._is_in_container = self.dirs.place is not None and self.dirs.place.container
        environ, cwd = {"BAFTD_DURABLE_DIR": "off", **self.environ(), **(env or {})}, self.dirs.base
        command, zygote = self.command, self.zygote or self.dirs.zygote_for(environ)
        with self.log_file() as log:
            if zygote is not None:
                self.process = zygote.start(
                    command[0], command[1:], env=environ, cwd=cwd, stdout=log, stderr=log, place=self.dirs.place
                )
            else:
                self.process = subprocess.Popen(
                    [sys.executable, "-m", *command],
                    env=environ,
                    cwd=cwd,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )
        if self not in self.started:
            self.started.append(self)
        return self

    def log_file(self) -> IO[bytes]:
        """Open the current process's log file for appending."""
        return (self.dirs.base / f"daemon-{id(self):x}-{self.starts}.log").open("ab")

    def start(self, *, timeout: float = 30.0, env: Mapping[str, str] | None = None) -> Daemon:
        """Start the process and wait until it responds."""
        self.spawn(env=env)
        self.wait_ready(timeout=timeout)
        return self

    def wait_ready(self, *, timeout: float = 30.0) -> None:
        """Wait until the daemon responds. Fail with its log if it exits or times out."""
        deadline = time.monotonic() + timeout
        while True:
            if not self.running:
                assert self.process is not None
                raise AssertionError(f"the daemon exited with {self.process.returncode}:\n{self.log[-4000:]}")
            if self.dirs.socket.exists() and self._is_responding():
                return
            if time.monotonic() > deadline:
                raise AssertionError(f"the daemon did not respond within {timeout:g} s:\n{self.log[-4000:]}")
            time.sleep(0.02)

    def _is_responding(self) -> bool:
        from baftd.errors import Unreachable
        from baftd.wire.stopping import StopClient

        try:
            with self.connection(2.0) as connection:
                StopClient(connection).status(2.0)  # A release's daemon may have another protocol.
        except Unreachable:
            return False
        return True

    def connection(self, timeout: float = 10.0) -> Connection:
        """Open a blocking connection, which the caller must close."""
        from baftd.wire.client import Connection

        return Connection(self.dirs.socket, connect_timeout=timeout)

    def request(self, message: Request, timeout: float = 20.0) -> Reply:
        """Send one request on a new connection and return the reply."""
        with self.connection(timeout) as connection:
            return connection.request(message, timeout)

    def status(self) -> StatusReply:
        """Return the reply that `baftd status` displays."""
        from baftd.wire.messages import StatusReply, StatusRequest

        reply = self.request(StatusRequest())
        assert isinstance(reply, StatusReply)
        return reply

    def terminate(self, *, timeout: float = 30.0) -> int:
        """Send SIGTERM, wait, and return the exit code."""
        assert self.process is not None
        self.process.terminate()
        return self._wait(timeout)

    def kill(self, *, timeout: float = 10.0) -> None:
        """Send SIGKILL and wait."""
        from baftd.memory.processes import ProcessHandle
        from baftd.system.processes import descendants

        assert self.process is not None
        # In a container, the daemon is a child of `process`. It dies later, and holds its lock until then.
        inside = descendants([self.pid]) if self._is_in_container else []
        daemon = ProcessHandle.open(inside[0].pid, inside[0].start) if inside else None
        self.process.kill()
        self._wait(timeout)
        if daemon is not None:
            with contextlib.closing(daemon):
                wait_until(lambda: not daemon.alive(), "the exit of the daemon's container", timeout=timeout)

    def freeze(self) -> None:
        """Stop the daemon with SIGSTOP. Connections stay open, but get no replies."""
        freeze(self.pid)

    def thaw(self) -> None:
        """Send SIGCONT."""
        assert self.process is not None
        self.process.send_signal(signal.SIGCONT)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Stop the daemon during the block, from any thread. A frozen daemon stays frozen."""
        from baftd.wire.credentials import is_stopped

        with _pause_lock, contextlib.ExitStack() as stack:
            if (process := self.process) is not None and not is_stopped(process.pid):
                process.send_signal(signal.SIGSTOP)
                stack.callback(process.send_signal, signal.SIGCONT)
            yield

    def restart(self, *, timeout: float = 30.0, env: Mapping[str, str] | None = None) -> Daemon:
        """Kill the daemon and start it again."""
        if self.running:
            self.kill()
        return self.start(timeout=timeout, env=env)

    def _wait(self, timeout: float) -> int:
        assert self.process is not None
        try:
            return self.process.wait(timeout)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait(10)
            raise AssertionError(f"the daemon did not exit within {timeout:g} s:\n{self.log[-4000:]}") from None

    def close(self, grace: float = 10.0) -> None:
        """Stop the process if it is still running, even if it is frozen. Kill it after `grace` seconds."""
        if self in self.started:
            self.started.remove(self)
        if self.running:
            assert self.process is not None
            self.process.send_signal(signal.SIGCONT)
            self.process.terminate()
            try:
                self.process.wait(grace)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait(10)
