"""Run training programs as real, killable ranks, forked from a process that has already imported their framework.

A program is a module with `main()`. It reads its arguments with `options()` and returns its result with `report()`.
"""

from __future__ import annotations

import faulthandler
import hashlib
import itertools
import json
import os
import re
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from scripts.harness.daemon import RunDirs
from scripts.harness.frameworks import framework_directory
from scripts.harness.redis_server import free_port
from scripts.harness.zygote import Forked, Zygote
from tests.support.rank_zygote import keep_gloo_groups_alive

GRACE = 5.0
"""Seconds that the other ranks may keep running after one has failed. Then they are killed, as by a launcher."""

_serial = itertools.count(1)


def framework_path(name: str) -> Path:
    """Return the directory that has the packages of scripts/frameworks/NAME.txt, or skip the test."""
    path = framework_directory(name)
    if not (path / ".installed").exists():
        pytest.skip(f"{name} is not installed: run scripts/test.sh --prepare")
    return path


@dataclass(frozen=True)
class Run:
    """The exit codes, combined output and per-rank reports of one run."""

    codes: list[int]
    output: str
    reports: list[Any]

    def check(self, *, forgets_state: bool = False) -> Run:
        assert not any(self.codes), f"exit codes {self.codes}\n{self.output[-8000:]}"
        found = re.findall(
            r".*(?:but is not saved, so (?:a restart resets|its schedule)|search for unsaved).*", self.output
        )
        assert forgets_state or not found, "\n".join(found)
        return self

    def check_killed(self) -> Run:
        assert -signal.SIGKILL in self.codes, f"exit codes {self.codes}\n{self.output[-8000:]}"
        return self


class Jobs:
    """Runs one program against the daemon of `dirs`. The zygote should preload the program."""

    def __init__(self, zygote: Zygote, program: str, dirs: RunDirs, *, nodes: Sequence[RunDirs] = ()) -> None:
        """In a cluster, `nodes` has the directories of each rank's node."""
        self._zygote, self._program, self.dirs, self._nodes = zygote, program, dirs, nodes

    def run(
        self,
        *,
        world: int = 1,
        env: Mapping[str, str] | None = None,
        timeout: float = 100,
        grace: float = GRACE,
        **options: Any,
    ) -> Run:
        """Run the program to its end in `dirs.base`. More than one rank gets the variables that torchrun sets."""
        base = self.dirs.base / f"run-{next(_serial)}"
        environ = {**self.dirs.environ(), "GLOO_SOCKET_IFNAME": "lo", **(env or {})}
        if world > 1:
            size, port = str(world), str(free_port())
            environ.update(WORLD_SIZE=size, LOCAL_WORLD_SIZE=size, MASTER_ADDR="127.0.0.1", MASTER_PORT=port)
        logs = [Path(f"{base}-{rank}.log") for rank in range(world)]
        results = [log.with_suffix(".json") for log in logs]
        ranks = []
        for rank, (log, result) in enumerate(zip(logs, results, strict=True)):
            own = {"RANK": str(rank), "LOCAL_RANK": str(rank)} if world > 1 else {}
            if self._nodes:
                own = {**self._nodes[rank].environ(), **(env or {}), **own}
            with log.open("wb") as out:
                arguments = [json.dumps(options), str(result), str(timeout)]
                ranks.append(
                    self._zygote.start(
                        self._program, arguments, env=environ | own, cwd=self.dirs.base, stdout=out, stderr=out
                    )
                )
        timed_out = _wait(ranks, timeout, grace)
        output = "\n".join(log.read_text(errors="replace") for log in logs)
        codes = [rank.wait(10) for rank in ranks]
        assert not timed_out, f"still running after {timeout} s\n{output[-8000:]}"
        return Run(codes, output, [json.loads(path.read_text()) if path.exists() else None for path in results])


def _wait(ranks: list[Forked], timeout: float, grace: float) -> bool:
    """Wait for the ranks and kill any that remain. Return True on a timeout without a failed rank."""
    deadline, failed = time.monotonic() + timeout, False
    while time.monotonic() < deadline:
        codes = [rank.poll() for rank in ranks]
        if None not in codes:
            return False
        if any(codes) and not failed:
            deadline, failed = time.monotonic() + grace, True
        time.sleep(0.02)
    for rank in ranks:
        rank.kill()
    return not failed


# ---------------------------------------------------------------------------------------------- inside a program


def options() -> dict[str, Any]:
    """Return the keyword arguments of `Jobs.run`. Call it first: it also prepares the process for a test.

    `missing_name=[package, name]` is not passed on. It imitates a release of that package without a private name.
    """
    faulthandler.dump_traceback_later(0.9 * float(sys.argv[3]))
    if distributed := sys.modules.get("torch.distributed"):
        keep_gloo_groups_alive(distributed)
    given = dict(json.loads(sys.argv[1]))
    if missing_name := given.pop("missing_name", None):
        from tests.support.releases import remove_name

        remove_name(pytest.MonkeyPatch(), Path(sys.argv[2]).with_suffix(".sources"), *missing_name)
    return given


def report(**values: Any) -> None:
    """Set this rank's entry in `Run.reports`."""
    Path(sys.argv[2]).write_text(json.dumps(values))


def kill_self() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def digest(tensors: Mapping[str, Any]) -> str:
    """Hash the names and bytes of PyTorch tensors."""
    import torch

    total = hashlib.sha256()
    for name, tensor in sorted(tensors.items()):
        total.update(name.encode())
        total.update(tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes())
    return total.hexdigest()
