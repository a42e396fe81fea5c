"""Attempts of a small script under a `WarmPool`, without a daemon."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import textwrap
from pathlib import Path
from typing import Any

from baftd.run.warm.pool import WarmPool
from baftd.system.processes import descendants
from scripts.harness.daemon import wait_until

TIMEOUT = 60.0

SCRIPT = """\
import os, sys, lib_first
seen = {{}}
{body}
import lib_last
pid = os.getpid()
warm = [module.__name__[4:] for module in (lib_first, lib_last) if module.PID != pid]
import json, time
with open("partial", "w") as file:
    json.dump({{"pid": pid, "warm": warm, **seen}}, file)
os.rename("partial", "result")
while not os.path.exists("end"):
    time.sleep(0.01)
exec(open("end").read())
"""
"""The body starts in line 3. `warm` in the result tells whether a template has covered its start, and its end."""
COLD, PARTLY, WARM = [], ["first"], ["first", "last"]


class Job:
    """The attempts of one script. Modules named lib_* are installed, and the others are next to the script."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.packages = root / "site-packages"
        self.packages.mkdir(exist_ok=True)
        self.directory = root / f"baftd-run-{id(self)}"
        self.directory.mkdir()
        self.messages: list[str] = []
        self.pool = WarmPool(self.messages.append, self.directory, reports_readiness=True, min_gain=0.0)
        self.attempt = None
        self.number = -1

    def write(self, body: str = "", **modules: str) -> None:
        (self.root / "train.py").write_text(SCRIPT.format(body=textwrap.dedent(body).strip()))
        # The pause lets each of them count as worth a template.
        marker = "import os, time; PID = os.getpid(); time.sleep(0.03)"
        for name, source in {"lib_first": marker, "lib_last": marker, **modules}.items():
            directory = self.packages if name.startswith("lib_") else self.root
            (directory / f"{name}.py").write_text(textwrap.dedent(source))

    def install(self, distribution: str, files: dict[str, str], metadata: dict[str, str] | None = None) -> None:
        """Leave what pip leaves."""
        metadata = {"RECORD": "".join(f"{name},,\n" for name in files), **(metadata or {})}
        files = files | {f"{distribution}-1.dist-info/{name}": text for name, text in metadata.items()}
        for name, text in files.items():
            path = self.packages / name
            path.parent.mkdir(exist_ok=True)
            path.write_text(text)

    def environment(self, **variables: str) -> dict[str, str]:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        return {"PATH": path, "PYTHONPATH": str(self.packages), "BAFT_RESTART_COUNT": str(self.number), **variables}

    def start(self, shell: str = "", *, python: str = "train.py", prefix: str = "exec", **variables: str) -> Any:
        """Start an attempt after the shell commands `shell`, and return what the script has seen."""
        script = f"cd {self.root}\n{shell}\n{prefix} {sys.executable} {python} <train.py >out 2>err"
        self.begin(["sh", "-c", script], variables)
        return self.result()

    def begin(self, command: list[str], variables: dict[str, str]) -> None:
        self.stop()
        self.number += 1
        self.messages.clear()
        for name in ("result", "end"):
            (self.root / name).unlink(missing_ok=True)
        environment = self.environment(**variables)
        self.attempt = self.pool.start(command, environment, directory=self.directory, grace=1.0, ignored_signals=[])

    def result(self) -> Any:
        wait_until((self.root / "result").exists, lambda: f"the script: {self.read('err')}", timeout=TIMEOUT)
        result = json.loads(self.read("result"))
        self.pool.note_trainers([result["pid"]])
        return result

    def read(self, name: str) -> str:
        return (self.root / name).read_text()

    def wait_for(self, text: str) -> None:
        wait_until(lambda: text in "".join(self.messages), lambda: f"{text!r} in {self.messages}", timeout=TIMEOUT)

    def end(self, code: str) -> int:
        """Make the script run `code` last, and return the exit status of the command."""
        (self.root / "next").write_text(code)
        (self.root / "next").rename(self.root / "end")
        return self.wait()

    def wait(self) -> int:
        attempt = self.attempt
        wait_until(lambda: attempt.poll() or attempt.is_over, "the attempt's end", timeout=TIMEOUT)
        return attempt.exits[attempt.pid]

    def stop(self) -> None:
        if (attempt := self.attempt) is None:
            return

        def kill() -> bool:
            for process in attempt.processes():
                process.send(signal.SIGKILL)
            return attempt.is_over

        wait_until(kill, "the attempt's end", timeout=TIMEOUT)
        attempt.close()
        self.attempt = None

    def close(self) -> None:
        self.stop()
        self.pool.close()


def template_pids(ancestor: int = 0) -> list[int]:
    """Return the templates below a process, by default this one."""
    found = []
    for process in descendants([ancestor or os.getpid()]):
        with contextlib.suppress(OSError):
            if Path(f"/proc/{process.pid}/comm").read_text() == "baft-template\n":
                found.append(process.pid)
    return found
