"""Run `baftd run` as a real process, and follow its output."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from baftd.run.daemon import query_daemon
from baftd.system.processes import Process, descendants, find_process
from scripts.harness.daemon import ROOT, RunDirs, processes_with, wait_until

TIMEOUT = 100.0
BAFTD_RUN = (sys.executable, "-m", "baftd.cli.main", "run")

_serial = itertools.count()


def trainer(**options: object) -> list[str]:
    """Return the command for `tests/support/programs/supervised_job.py`."""
    return [sys.executable, str(ROOT / "tests/support/programs/supervised_job.py"), json.dumps(options)]


def torchrun(ranks: int, **options: object) -> list[str]:
    """Return a torchrun command for that program."""
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    return [*launcher, f"--nproc-per-node={ranks}", "--no-python", *trainer(gloo=True, **options)]


def default_signals() -> None:
    """Undo what a shell does to background jobs, so that the tests also pass there."""
    for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)


class SupervisedRun:
    """One `baftd run` in its own session."""

    def __init__(
        self,
        dirs: RunDirs,
        command: Sequence[str],
        *flags: str,
        prefix: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
        **popen: Any,
    ) -> None:
        self.dirs = dirs
        self._log = dirs.base / f"run-{next(_serial)}.log"
        with self._log.open("ab") as log:
            options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, "preexec_fn": default_signals}
            self.process = subprocess.Popen(
                [*prefix, *BAFTD_RUN, "--restart-delay=10ms", *flags, "--", *command],
                env={**dirs.environ(), **(env or {})}, cwd=dirs.base, start_new_session=True, **{**options, **popen},
            )  # fmt: skip

    @property
    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def events(self, name: str) -> list[dict[str, Any]]:
        """Return the program's events of one kind."""
        lines = [line for line in self.output.splitlines(keepends=True) if line.endswith("}\n")]
        return [json.loads(line[line.index('{"event"') :]) for line in lines if f'{{"event": "{name}"' in line]

    def wait_for(self, name: str, count: int = 1) -> list[dict[str, Any]]:
        wait_until(lambda: len(self.events(name)) >= count, lambda: f"{name} in {self.output}", timeout=TIMEOUT)
        return self.events(name)

    def wait_for_text(self, text: str) -> None:
        wait_until(lambda: text in self.output, lambda: f"{text!r} in {self.output}", timeout=TIMEOUT)

    def wait(self) -> int:
        wait_until(lambda: self.process.poll() is not None, lambda: f"the exit: {self.output}", timeout=TIMEOUT)
        return self.process.returncode

    def processes(self) -> list[Process]:
        """Return `baftd run` and all its descendants, including a daemon that it started."""
        return [*filter(None, [find_process(self.process.pid)]), *descendants([self.process.pid])]

    def close(self) -> None:
        """Kill a run that is still going, with all its descendants, and wait until they are gone."""
        stopped: dict[int, Process] = {}
        # A process that is not stopped yet may fork after the listing.
        while self.process.poll() is None and (new := [each for each in self.processes() if each.pid not in stopped]):
            for process in new:
                process.send(signal.SIGSTOP)
                stopped[process.pid] = process
        for process in stopped.values():
            process.send(signal.SIGKILL)
        self.process.wait(TIMEOUT)
        wait_until(
            lambda: all(find_process(pid) != process for pid, process in stopped.items()),
            "the exit of the run's processes",
            timeout=TIMEOUT,
        )


def daemon_pid(dirs: RunDirs) -> int:
    """Return the PID of the daemon that runs in `dirs`."""
    status = query_daemon(dirs.settings())
    assert status is not None, "no daemon responds"
    return status.pid


def kill_background_daemon(dirs: RunDirs) -> None:
    """Kill the daemon that `baftd run` has left running, if any, together with its reviver."""
    for pid in processes_with("BAFTD_RUN_DIR", str(dirs.run)):
        with contextlib.suppress(OSError):  # it has just exited
            if b"--detached" in Path(f"/proc/{pid}/cmdline").read_bytes():
                os.killpg(os.getpgid(pid), signal.SIGKILL)
                wait_until(lambda pid=pid: find_process(pid) is None, "the daemon's exit")  # type: ignore[misc]
