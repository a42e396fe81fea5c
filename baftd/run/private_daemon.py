"""A private daemon, with temporary directories and child processes that are all removed afterwards."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

from baftd.errors import BaftError, Unreachable, UsageError
from baftd.settings import Settings
from baftd.wire.client import Connection
from baftd.wire.messages import StatusRequest

__all__ = ["PrivateDaemon", "has_exited", "kill"]

_PR_SET_PDEATHSIG = 1
_POLL_SECONDS = 0.02
_DAEMON_TIMEOUT = 60.0
_REAP_TIMEOUT = 30.0
"""Seconds to wait for a killed process. A driver may need a while to release the device."""
_LOG_LINES = 12


class PrivateDaemon:
    """A daemon for one command of the CLI. Create it on the main thread.

    Until the cleanup, SIGINT, SIGTERM and SIGHUP make its waits raise KeyboardInterrupt.

    Args:
        cleanup: Stops the processes and removes the directories when it is closed.
        name: The subcommand, for the names of the directories.
        shm_dir: The tmpfs in which to create `shm_directory`.
        environment: Returns the daemon's environment, given `directory` and `shm_directory`.
    """

    def __init__(
        self, cleanup: ExitStack, name: str, shm_dir: Path, environment: Callable[[Path, Path], Mapping[str, str]]
    ) -> None:
        self._cleanup = cleanup
        self._prefix = f"baftd-{name}-"
        self.interrupted = False
        # The handlers only set a flag, so that a signal cannot interrupt the cleanup or orphan a new process.
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:
                cleanup.callback(signal.signal, number, signal.signal(number, self._on_signal))
        self.directory = self._make_directory(None, "Set TMPDIR to a writable directory.")
        self.shm_directory = self._make_directory(shm_dir, "Select a writable tmpfs with --shm-dir.")
        self.environment = environment(self.directory, self.shm_directory)
        self._socket = Settings(run_dir=Path(self.environment["BAFTD_RUN_DIR"])).socket

    def _on_signal(self, *_: object) -> None:
        self.interrupted = True

    def _make_directory(self, parent: Path | None, hint: str) -> Path:
        try:
            return Path(self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix=self._prefix, dir=parent)))
        except OSError as error:
            raise UsageError(f"cannot create a temporary directory: {error}.", hint=hint) from error

    def start(self) -> None:
        """Start the daemon and wait until it responds."""
        self._daemon = self.spawn("daemon", ["baftd.cli.main", "start", "--foreground"])
        if not self.wait(self._daemon_responds, _DAEMON_TIMEOUT):
            raise Unreachable(f"the temporary daemon did not start within {_DAEMON_TIMEOUT:g} s: {self.log('daemon')}")

    def _daemon_responds(self) -> bool:
        with suppress(Unreachable), Connection(self._socket, connect_timeout=1.0) as connection:
            connection.request(StatusRequest(), timeout=1.0)
            return True
        return False

    def run_module(self, name: str, arguments: list[str], on_poll: Callable[[], None], timeout: float) -> int | None:
        """Run `python -m` with `arguments` in the daemon's environment. Return its exit status, or None on timeout."""
        process = self.spawn(name, arguments)

        def is_done() -> bool:
            on_poll()
            return has_exited(process)

        exited = self.wait(is_done, timeout)
        kill(process)
        return process.returncode if exited else None

    def log(self, name: str) -> str:
        """Return the end of a process's output, on one line."""
        lines = (self.directory / f"{name}.log").read_text(errors="replace").splitlines()
        return " | ".join([line.strip() for line in lines if line.strip(" ^~-")][-_LOG_LINES:]) or "(no output)"

    def spawn(self, name: str, arguments: list[str]) -> subprocess.Popen[bytes]:
        """Start `python -m` with `arguments` in the daemon's environment. The cleanup kills it."""
        prctl = ctypes.CDLL(None).prctl
        with (self.directory / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", *arguments],
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGKILL),  # in case this process is killed
            )
        self._cleanup.callback(kill, process)
        return process

    def wait(self, is_done: Callable[[], bool], timeout: float) -> bool:
        """Poll `is_done` and return False on timeout. Raise if a signal has arrived or the daemon has exited."""
        deadline = time.monotonic() + timeout
        while True:
            if self.interrupted:
                raise KeyboardInterrupt
            if has_exited(self._daemon):
                raise BaftError(f"the temporary daemon exited: {self.log('daemon')}", hint="Run `baftd doctor`.")
            if is_done():
                return True
            if time.monotonic() > deadline:
                return False
            time.sleep(_POLL_SECONDS)


def has_exited(process: subprocess.Popen[bytes]) -> bool:
    """Check for an exit without reaping the process, so that its process group's ID cannot be reused yet."""
    return os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None


def kill(process: subprocess.Popen[bytes]) -> None:
    """Kill a process and its descendants, such as a framework's kernel compilers, and reap it."""
    if process.returncode is not None:
        return
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    try:
        process.wait(_REAP_TIMEOUT)
    except subprocess.TimeoutExpired:
        raise BaftError(
            f"process {process.pid} did not exit after SIGKILL.", hint="Check `dmesg` for errors of the device driver."
        ) from None
