"""Run cases against a real daemon. Each attempt is a process of its own, forked after the imports."""

from __future__ import annotations

import json
import os
import pickle
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from scripts.harness.daemon import ROOT, Daemon, RunDirs
from scripts.harness.zygote import NestedZygote, Zygote
from tests.mindspore.pipelines.cases import Case
from tests.mindspore.pipelines.oracle import Attempt, Outcome, judge

PROGRAM = "tests.mindspore.pipelines.job"
NO_FAILURE = -1
TIMEOUT = 120.0


class AttemptError(Exception):
    """A process has crashed or hung."""


@dataclass(frozen=True)
class Runner:
    dirs: RunDirs
    tree: Path
    without_baftd: Zygote
    with_baftd: Zygote

    def run(self, case: Case) -> dict[str, Outcome]:
        """Return the outcomes of a case without and with its failures."""
        (self.dirs.base / "case.pickle").write_bytes(pickle.dumps(case))
        reference = self._attempt("", NO_FAILURE).batches
        return {
            "healthy": self._run_job(case, reference, []),
            "resumed": self._run_job(case, reference, case.failure_steps(len(reference))),
        }

    def _run_job(self, case: Case, reference: list[object], failures: list[int]) -> Outcome:
        job = f"job-{os.urandom(6).hex()}"
        try:
            return judge(case, reference, [self._attempt(job, step) for step in (*failures, NO_FAILURE)])
        except AttemptError as error:
            return Outcome(False, set(), [str(error)])

    def _attempt(self, job: str, failure: int) -> Attempt:
        home = self.dirs.base
        zygote = self.with_baftd if job else self.without_baftd
        env = self.dirs.environ(incarnation=os.urandom(16).hex())
        with (home / "attempt.log").open("wb") as log:
            arguments = [str(self.tree), job, str(failure)]
            process = zygote.start(PROGRAM, arguments, env=env, cwd=home, stdout=log, stderr=log)
        try:
            code = process.wait(TIMEOUT)
        except subprocess.TimeoutExpired:
            process.kill()
            code = process.wait(TIMEOUT)
        if code:
            raise AttemptError(f"exit status {code}:\n{(home / 'attempt.log').read_text()[-3000:]}")
        return Attempt(**json.loads((home / "result.json").read_text()))


@contextmanager
def open_runner(dirs: RunDirs, tree: Path = ROOT) -> Iterator[Runner]:
    """Yield a runner whose trainers import baftd from the source tree `tree`."""
    path = [tree, tree / "clients", tree / "adapters"]
    with (
        Daemon(dirs, interval="1000 steps"),
        Zygote(PROGRAM) as without_baftd,
        NestedZygote(without_baftd, "tests.mindspore.pipelines.adapter", path=path) as with_baftd,
    ):
        yield Runner(dirs, tree, without_baftd, with_baftd)
