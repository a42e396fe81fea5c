"""A daemon that kills itself at a chosen file operation, and the handle that tests start it with.

The script reads FAULT_* variables. The daemon itself does not know them: it is given file operations that count calls
and send SIGKILL when the count is reached.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from baftd.memory.journal import FileOps
from baftd.storage.io.file_ops import OsFiles
from scripts.harness.daemon import ROOT, Daemon, RunDirs

if TYPE_CHECKING:
    from scripts.harness.zygote import Zygote

JOURNAL_OPS = ("write", "truncate", "fsync", "rename", "sync_directory")
STORAGE_OPS = (
    "open", "close", "preallocate", "pwrite", "truncate", "fsync", "fsync_directory",
    "rename", "link", "unlink", "mkdir", "rmdir",
)  # fmt: skip


class Trigger:
    """Counts file operations and kills the process before, after or halfway through operation number `at`.

    With a negative `at`, operations are only logged.
    """

    def __init__(self, at: int, mode: str, log: str) -> None:
        self.at, self.mode, self.count = at, mode, -1
        self.log = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND) if log else -1

    def around(self, name: str, call: Callable[..., Any], args: tuple[Any, ...]) -> Any:
        """Run an operation, or kill the process if it is the chosen one."""
        self.count += 1
        if self.log >= 0:
            os.write(self.log, f"{name} {args[0] if args else ''}\n".encode())
        if self.count != self.at:
            return call(*args)
        if self.mode == "torn" and name in ("write", "pwrite"):
            data = args[1]
            call(args[0], data[: max(1, len(data) // 2)], *args[2:])
        elif self.mode == "after":
            with contextlib.suppress(OSError):  # the operation may legitimately fail, for example on a missing file
                call(*args)
        return die()


def die() -> NoReturn:
    """Kill this process with SIGKILL, as the OOM killer would."""
    os.kill(os.getpid(), signal.SIGKILL)
    raise AssertionError("the process survived SIGKILL")


def wrap(ops: object, names: tuple[str, ...], trigger: Trigger) -> None:
    """Send the named methods of `ops` through the trigger."""
    for name in names:
        real = getattr(ops, name)

        def through(*args: Any, _name: str = name, _real: Callable[..., Any] = real) -> Any:
            return trigger.around(_name, _real, args)

        setattr(ops, name, through)


def slow_down(workers: Any, seconds: float) -> None:
    """Delay each background digest by `seconds`."""
    real = workers.background

    async def background(self: object, work: Callable[..., Any], *args: Any, **options: Any) -> Any:
        await asyncio.sleep(seconds)
        return await real(self, work, *args, **options)

    if seconds:
        workers.background = background


def main() -> None:
    """Run the faulty daemon."""
    from baftd import telemetry
    from baftd.daemon.runtime.workers import WorkerPools
    from baftd.daemon.service import ServiceHooks, run_daemon
    from baftd.settings import load_settings

    telemetry.configure(level="debug")
    os.umask(0o077)
    journal, storage = FileOps(), OsFiles()
    target, _, rest = os.environ["FAULT_AT"].partition(":")
    number, _, mode = rest.partition(":")
    trigger = Trigger(int(number), mode, os.environ.get("FAULT_LOG", ""))
    if target == "journal":
        wrap(journal, JOURNAL_OPS, trigger)
    else:
        wrap(storage, STORAGE_OPS, trigger)
    slow_down(WorkerPools, float(os.environ.get("FAULT_SLOW_DIGESTS", "0")))
    run_daemon(load_settings(files=()), ServiceHooks(journal_ops=journal, storage_ops=storage))


class FaultyDaemon(Daemon):
    """A daemon whose first process dies at a file operation. Later processes are ordinary daemons."""

    def __init__(self, dirs: RunDirs, at: str, *, zygote: Zygote | None = None, **settings: str) -> None:
        """Create the handle. With `zygote`, both processes are forked from it.

        `at` is "journal:N:MODE" or "storage:N:MODE", where MODE is before, after or torn. N = -1 only logs the
        operations.
        """
        super().__init__(dirs, zygote=zygote, **settings)
        self.at = at
        self.died = threading.Event()
        """Set once the faulty process is gone."""
        self.may_start = threading.Event()
        """Clear this to delay the start of the ordinary daemon."""
        self.may_start.set()
        self._over = threading.Event()
        self._watcher: threading.Thread | None = None
        self.operations = Path(dirs.base, "operations")

    def spawn_faulty(self, *, slow_digests: float = 0.0) -> None:
        """Start the faulty process. An ordinary daemon replaces it as soon as it dies.

        `slow_digests` is the delay, in seconds, added to each background digest.
        """
        self.starts += 1
        env = {**self.environ(), "FAULT_AT": self.at, "FAULT_LOG": str(self.operations)}
        env["FAULT_SLOW_DIGESTS"] = str(slow_digests)
        with self.log_file() as log:
            if self.zygote is not None:
                self.process = self.zygote.start(
                    "tests.support.fakes.faulty_daemon",
                    env=env,
                    cwd=ROOT,
                    stdout=log,
                    stderr=log,
                    place=self.dirs.place,
                )
            else:
                self.process = subprocess.Popen(
                    [sys.executable, "-c", "from tests.support.fakes.faulty_daemon import main; main()"],
                    env=env,
                    cwd=ROOT,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )
        self._watcher = threading.Thread(target=self._replace, name="faulty-daemon")
        self._watcher.start()

    def _replace(self) -> None:
        while not self._over.is_set():
            if not self.running:
                self.died.set()
                if not self.may_start.wait(60) or self._over.is_set():
                    return
                self.spawn()
                return
            self._over.wait(0.01)

    def stop_watching(self) -> None:
        """Stop replacing the faulty daemon when it dies."""
        self._over.set()
        self.may_start.set()
        if self._watcher is not None:
            self._watcher.join(60)

    def close(self) -> None:
        """Stop watching, then end the process."""
        self.stop_watching()
        super().close()
