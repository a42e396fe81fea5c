"""A fork server that preloads modules, so that daemons and trainers start in milliseconds.

Its children are real processes with their own environment, standard streams and PID. Their `/proc/PID/environ` still
shows the zygote's environment, so `Zygote.close` is what reports leaked children.
"""

from __future__ import annotations

import array
import contextlib
import dataclasses
import gc
import importlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace, TracebackType
from typing import IO, Any

from scripts.harness.daemon import ROOT
from scripts.harness.namespaces import HostNamespaces

PRELOAD = (
    "baftd.cli.main",
    "baftd.cli.commands.start",
    "baftd.daemon.service",
    "baft_client.arrays",
    "baft_client.engine.base",
    "scripts.harness.numpy_trainer",
)
"""Imported before forking. A child imports any other module itself."""
MAX_MESSAGE_BYTES = 1 << 20

# ---------------------------------------------------------------------------------------------- the zygote


def import_for_forking(modules: Sequence[str]) -> None:
    """Import modules and exempt them from garbage collection, which would copy their pages in every child."""
    gc.disable()
    for name in modules:
        importlib.import_module(name)
    if "torch" in sys.modules:
        importlib.import_module("torch._dynamo")  # each child's first optimizer would import it
    gc.freeze()
    gc.enable()


def serve(preload: Sequence[str]) -> None:
    """Import `preload`, then fork one child per request on the socket at descriptor 0, until it is closed.

    A request is JSON plus descriptors for stdin, stdout, stderr and an exit code pipe. The reply is the child's PID.
    """
    import_for_forking(preload)
    wake, woken = os.pipe()
    for fd in (wake, woken):
        os.set_blocking(fd, False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(woken, warn_on_full_buffer=False)
    statuses: dict[int, int] = {}
    with socket.socket(fileno=0) as commands:
        commands.send(b"ready")
        while True:
            ready, _, _ = select.select([commands, wake], [], [])
            if wake in ready:
                with contextlib.suppress(BlockingIOError):
                    os.read(wake, 4096)
                reap(statuses)
            if commands in ready:
                data, fds, _, _ = socket.recv_fds(commands, MAX_MESSAGE_BYTES, 4)
                if not data:  # the owner closed the socket or was killed; kill the remaining children
                    for pid in statuses:
                        os.kill(pid, signal.SIGKILL)
                    os._exit(0)  # finalizing the preloaded frameworks can take many seconds on a busy machine
                pid = os.fork()
                if pid == 0:
                    run_child(json.loads(data), fds, [commands.detach(), wake, woken, *statuses.values()])
                statuses[pid] = fds[3]
                for fd in fds[:3]:
                    os.close(fd)
                commands.send(str(pid).encode())


def main() -> None:
    """Serve as a `NestedZygote`. The arguments are further search directories, as JSON, and the modules to import."""
    sys.path[:0] = json.loads(sys.argv[1])
    serve(sys.argv[2:])


def reap(statuses: dict[int, int]) -> None:
    """Reap exited children and write their exit codes to their pipes."""
    while statuses:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == 0:
            return
        with contextlib.suppress(BrokenPipeError):
            os.write(statuses[pid], str(os.waitstatus_to_exitcode(status)).encode())
        os.close(statuses.pop(pid))


def run_child(command: dict[str, Any], fds: list[int], inherited: list[int]) -> None:
    """Run the requested module in the forked child. Does not return."""
    code = 1
    try:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for number, fd in enumerate(fds[:3]):
            os.dup2(fd, number)
        for fd in (*fds, *(fd for fd in inherited if fd > 2)):
            os.close(fd)
        os.environ.clear()
        os.environ.update(command["env"])
        os.chdir(command["cwd"])
        HostNamespaces(**command["place"]).enter()
        sys.argv = [command["module"], *command["arguments"]]
        code = int(importlib.import_module(command["module"]).main() or 0)
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException:  # noqa: BLE001  # log every failure
        traceback.print_exc()
    finally:
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(code)


# ---------------------------------------------------------------------------------------------- the handles


def as_subprocess(zygote: Zygote) -> SimpleNamespace:
    """Return a stand-in for the `subprocess` module whose Popen forks from the zygote.

    A command `[python, SCRIPT, *arguments]` runs SCRIPT's `main`. All other attributes are unchanged.
    """

    def popen(command: Sequence[str], *, env: Mapping[str, str], **streams: Any) -> Forked:
        return zygote.start(Path(command[1]).stem, command[2:], env=env, cwd=ROOT, **streams)

    return SimpleNamespace(**{**vars(subprocess), "Popen": popen})


class Forked:
    """The subset of `subprocess.Popen` that tests use, for a child of the zygote."""

    def __init__(self, pid: int, status: int, stdin: IO[bytes] | None, stdout: IO[bytes] | None) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self.stdin, self.stdout = stdin, stdout
        self._status = status
        self._lock = threading.Lock()

    def poll(self) -> int | None:
        """Return the exit code, or None if the process is running."""
        return self._read_status(0.0)

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the exit and return the exit code, or raise `subprocess.TimeoutExpired`."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while True:
            left = 0.05 if deadline is None else min(0.05, max(0.0, deadline - time.monotonic()))
            code = self._read_status(left)
            if code is not None:
                return code
            if deadline is not None and time.monotonic() >= deadline:
                raise subprocess.TimeoutExpired(f"pid {self.pid}", timeout or 0.0)

    def send_signal(self, number: int) -> None:
        """Send a signal unless the process has exited."""
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        """Send SIGTERM."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(signal.SIGKILL)

    def _read_status(self, timeout: float) -> int | None:
        with self._lock:
            if self.returncode is None and select.select([self._status], [], [], timeout)[0]:
                text = os.read(self._status, 64)
                os.close(self._status)
                self.returncode = int(text) if text else -signal.SIGKILL  # the zygote itself was killed
            return self.returncode


def _interpreter_settings(env: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in env.items() if name.startswith(("PYTHON", "LD_", "LC_", "LANG"))}


def _server_environment(path: Sequence[str | Path]) -> dict[str, str]:
    environ = {key: value for key, value in os.environ.items() if not key.startswith("BAFTD_")}
    paths = [*map(str, (ROOT, ROOT / "clients", ROOT / "adapters", *path)), environ.get("PYTHONPATH", "")]
    environ.update(
        PYTHONPATH=os.pathsep.join(path for path in paths if path), PYTHONFAULTHANDLER="1",
        OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1",
    )  # fmt: skip
    return environ


class Zygote:
    """Starts the fork server and sends it requests. Thread-safe."""

    def __init__(self, *preload: str, path: Sequence[str | Path] = ()) -> None:
        """Start the server. `preload` replaces `PRELOAD`; `path` adds module search directories."""
        self._lock = threading.Lock()
        self._started: list[Forked] = []
        self._interpreter_settings: dict[str, str] | None = None
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._wait_for_server = self._start_server(theirs, preload or PRELOAD, path)
        self._socket.settimeout(180.0)
        if self._socket.recv(64) != b"ready":
            raise AssertionError("the fork server did not start")

    def _start_server(
        self, requests: socket.socket, preload: Sequence[str], path: Sequence[str | Path]
    ) -> Callable[[], object]:
        """Start the server process, and return a function that waits for its exit."""
        environ = _server_environment(path)
        self._interpreter_settings = _interpreter_settings(environ)
        program = "import sys; from scripts.harness.zygote import serve; serve(sys.argv[1:])"
        process = subprocess.Popen(
            [sys.executable, "-c", program, *preload], cwd=ROOT, env=environ, stdin=requests.fileno()
        )
        return lambda: process.wait(10)

    def can_replace_interpreter(self, env: Mapping[str, str]) -> bool:
        """Return True if `env` has the same variables as the server, of those that only a new process reads."""
        return _interpreter_settings(env) == self._interpreter_settings

    def start(
        self,
        module: str,
        arguments: Sequence[str] = (),
        *,
        env: Mapping[str, str],
        cwd: str | Path,
        stdin: int = subprocess.DEVNULL,
        stdout: int | IO[bytes] = subprocess.DEVNULL,
        stderr: int | IO[bytes] = subprocess.DEVNULL,
        place: HostNamespaces | None = None,
    ) -> Forked:
        """Run `module.main()` in a child, in the namespaces `place`. Streams work as in `subprocess.Popen`."""
        command = {
            "module": module, "arguments": list(arguments), "env": dict(env), "cwd": str(cwd),
            "place": dataclasses.asdict(place or HostNamespaces()),
        }  # fmt: skip
        child_fds: list[int] = []
        parent_streams: list[IO[bytes] | None] = []
        for stream, mode in ((stdin, os.O_RDONLY), (stdout, os.O_WRONLY), (stderr, os.O_WRONLY)):
            parent_end = None
            if stream == subprocess.PIPE:
                reading, writing = os.pipe()
                child_fds.append(reading if mode == os.O_RDONLY else writing)
                parent_end = os.fdopen(writing, "wb") if mode == os.O_RDONLY else os.fdopen(reading, "rb")
            elif stream == subprocess.DEVNULL:
                child_fds.append(os.open(os.devnull, mode))
            else:
                child_fds.append(os.dup(stream if isinstance(stream, int) else stream.fileno()))
            parent_streams.append(parent_end)
        status, status_writer = os.pipe()
        child_fds.append(status_writer)
        with self._lock:
            socket.send_fds(self._socket, [json.dumps(command).encode()], array.array("i", child_fds).tolist())
            pid = int(self._socket.recv(64))
            for fd in child_fds:
                os.close(fd)
            started = Forked(pid, status, parent_streams[0], parent_streams[1])
            self._started = [process for process in self._started if process.poll() is None] + [started]
        return started

    def close(self) -> list[str]:
        """Kill the remaining children and stop the server. Return descriptions of the children that were alive."""
        leaked = [f"pid {process.pid}" for process in self._started if process.poll() is None]
        for process in self._started:
            process.kill()
            process.wait(10)
        self._socket.close()
        self._wait_for_server()
        return leaked

    def __enter__(self) -> Zygote:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        left = self.close()
        assert kind is not None or not left, f"still running: {left}"


class NestedZygote(Zygote):
    """A zygote that another one forks. It shares the parent's imports, and its own do not affect the parent."""

    def __init__(self, parent: Zygote, *preload: str, path: Sequence[str | Path] = ()) -> None:
        """Start the server. `path` cannot replace a package that `parent` has imported."""
        self._parent = parent
        super().__init__(*preload, path=path)

    def _start_server(
        self, requests: socket.socket, preload: Sequence[str], path: Sequence[str | Path]
    ) -> Callable[[], object]:
        arguments = [json.dumps([str(directory) for directory in path]), *preload]
        process = self._parent.start(
            __name__, arguments, env=_server_environment(path), cwd=ROOT, stdin=requests.fileno(), stdout=1, stderr=2
        )
        return lambda: process.wait(10)


class ForkedZygote(Zygote):
    """A zygote that is a fork of this process, and so imports nothing again. Create it before any thread."""

    def _start_server(
        self, requests: socket.socket, preload: Sequence[str], path: Sequence[str | Path]
    ) -> Callable[[], object]:
        pid = os.fork()
        if pid == 0:
            try:
                self._socket.close()
                os.dup2(requests.fileno(), 0)
                requests.close()
                sys.path[:0] = map(str, path)
                serve(preload)
            finally:
                traceback.print_exc()  # `serve` ends the process unless it fails
                os._exit(1)
        return lambda: os.waitpid(pid, 0)
