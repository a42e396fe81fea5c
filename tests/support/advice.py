"""Provoke a trainer's warning, make the edit that it suggests, and check that the script then resumes exactly.

A script is a function of a job name and an edit, which is "" for the version that gets the warning. It trains for more
than `STOP + 1` steps and returns its result. The environment names a daemon that takes a snapshot at every step.
"""

from __future__ import annotations

import logging
import os
import sys
import traceback
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any
from unittest import mock
from uuid import uuid4

from baft_client.loop import LoopCheckpointer
from baft_client.policy import ResumePolicy
from baft_client.process import exit_status

Script = Callable[[str, str], object]

STOP = 6
"""The step after which a run crashes, by default."""


class Crash(Exception):
    """Ends a run after its last step was saved."""


@dataclass
class Run:
    result: object = None
    steps: list[int] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Case:
    """One edit that a warning suggests."""

    script: Script
    event: str
    edit: str
    """The words of the warning that suggest the edit."""
    at_resume: bool = False
    """Only a resumed run gets the warning."""
    persists: bool = False
    """baftd cannot see that the edit was made, so it still warns."""
    saves: bool = True
    """The script saves step `stop` before the edit too."""
    stop: int = STOP
    checkpointer: Any = LoopCheckpointer
    """The class whose `step()` ends a step."""

    def __str__(self) -> str:
        return f"{self.script.__name__}-{self.edit}"

    def check(self) -> None:
        job, new_job, reference = (uuid4().hex for _ in range(3))
        # A job that trains and saves nothing would set the exit status of the process that checks all cases.
        with nullcontext() if self.saves else mock.patch.object(exit_status, "record_unsaved"):
            warned = self._run(job, "", self.stop)
        if self.at_resume:
            warned = self._run(job, "", self.stop + 1)
        found = self._matching(warned)
        assert found, f"no {self.event} with {self.edit!r} in {warned.warnings}"
        if self.saves and "new job" not in found[0]:
            assert self._run(job, self.edit).steps[0] > self.stop, "the edited script must continue the same job"
        first, second = self._run(new_job, self.edit, self.stop), self._run(new_job, self.edit)
        expected = self._run(reference, self.edit)
        assert first.steps[-1] == self.stop
        assert first.steps + second.steps == expected.steps
        assert expected.result is not None
        assert second.result == expected.result, f"the resume is not exact: {second.warnings}"
        remaining = self._matching(first) + self._matching(second)
        assert bool(remaining) == self.persists, remaining

    def _matching(self, run: Run) -> list[str]:
        return [text for text in run.warnings if self.event in text and self.edit in text]

    def _run(self, job: str, edit: str, stop: int | None = None) -> Run:
        run, step = Run(), self.checkpointer.step

        def step_or_crash(ckpt: Any, *state: object) -> None:
            ckpt._session.settle(10.0)  # no snapshot is skipped because the daemon is slow
            step(ckpt, *state)
            run.steps.append(ckpt.steps)
            if ckpt.steps == stop:
                ckpt.save(durable=False)
                raise Crash

        class Collector(logging.Handler):
            def emit(self, record: logging.LogRecord) -> None:
                run.warnings.append(record.getMessage())

        logger = logging.getLogger("baftd")
        with (
            mock.patch.object(logger, "handlers", [Collector(logging.WARNING)]),
            mock.patch.object(self.checkpointer, "step", step_or_crash),
            mock.patch.object(ResumePolicy, "begin"),  # A new job would get the same advice in an error.
            mock.patch.dict(os.environ, BAFTD_INCARNATION=uuid4().hex),
            suppress(Crash),
        ):
            run.result = self.script(job, edit)
        return run


class Table(list[Case]):
    """The cases of one framework."""

    def add(self, event: str, *edits: str, **options: Any) -> Callable[[Script], Script]:
        """Return a decorator that adds a case for each edit of a script."""

        def register(script: Script) -> Script:
            self.extend(Case(script, event, edit, **options) for edit in edits)
            return script

        return register

    def main(self) -> None:
        """Check the scripts named on the command line, or all. Exit with the list of failed cases, if any."""
        failed = []
        for case in self:
            if case.script.__name__ in sys.argv[1:] or not sys.argv[1:]:
                try:
                    case.check()
                except Exception:  # noqa: BLE001  reported below, so that one run shows every failure
                    failed.append(f"FAILED {case}\n{traceback.format_exc(-3)}")
        sys.exit("\n".join(failed) or 0)


class Counter:
    """State that is neither a module nor plain data."""

    def __init__(self) -> None:
        self.count = 0

    def advance(self) -> int:
        self.count += 1
        return self.count

    def state_dict(self) -> dict[str, int]:
        return {"count": self.count}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.count = state["count"]
