"""Run a case in this process: once without baftd, and then through its failures against a real daemon."""

from __future__ import annotations

import gc
import logging
import multiprocessing
import os
import random
import signal
import sys
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import NamedTuple
from unittest.mock import patch
from uuid import uuid4

import numpy as np
import torch

from baftd.wire.messages import RemoveRequest
from scripts.harness.daemon import Daemon, RunDirs
from tests.torch.generator import front_ends
from tests.torch.generator.cases import Case, simpler_cases
from tests.torch.generator.oracle import History, Logged, Step, Verdict, judge
from tests.torch.generator.script import LARGE, global_noise

RUN_TIMEOUT = 240
LATE = 15
"""From this batch of an epoch on, a seek loads fewer batches than a replay, even if workers read ahead."""

_UNRELATED_WARNINGS = ("finished", "epoch_counter_inferred", "resumed_at_epoch_end")
_SCRIPT_NAME = "generated_script"
_SCRIPT_PATH = Path(__file__).with_name("script.py")
_SCRIPT_CODE = compile(_SCRIPT_PATH.read_text(), str(_SCRIPT_PATH), "exec")


class Result(NamedTuple):
    case: Case
    history: History
    verdict: Verdict
    seeks: list[bool]
    """For each late resume of an indexed dataset, whether it avoided loading the trained batches."""


@dataclass
class Run:
    """What one process of a job would do."""

    case: Case
    directory: Path
    history: History
    job: str = ""
    stop: int | None = None
    stops_after_epoch: bool = False
    total: int = 0
    """The number of steps of the run without baftd."""
    epoch: int = 0
    has_trained: bool = False

    def record(self, batch) -> None:
        """Stand in for the training step."""
        history = self.history
        if not self.has_trained:
            history.loaded[len(history.steps)] = (self.directory / "loaded").stat().st_size
            self.has_trained = True
        samples, values = batch["rows"].T.tolist()
        history.steps.append(Step(list(map(int, samples)), values, global_noise() if self.case.model_draws else None))
        history.epochs.append(self.epoch)

    def execute(self) -> bool:
        """Build the pipeline and train. Return True if the run ended with its failure."""
        random.seed(self.case.seed)
        np.random.seed(self.case.seed)
        torch.default_generator.manual_seed(self.case.seed)
        counter = self.directory / "loaded"
        counter.unlink(missing_ok=True)
        with _fresh_script() as script, _collecting_warnings(self.history), counter.open("ab") as file:
            try:
                signal.alarm(RUN_TIMEOUT)
                front_ends.train(self, script, script.Pipeline(self.case, str(self.directory / "rows"), file.fileno()))
            except front_ends.Failed:
                return True
            finally:
                signal.alarm(0)
        return False


class Runner(ExitStack):
    """Owns the daemon. It changes the environment and the global RNGs, so it needs a process of its own."""

    def __enter__(self) -> Runner:
        with ExitStack() as stack:
            dirs = RunDirs(interval="50 steps", log_level="warning")
            stack.callback(dirs.close)
            self._daemon = Daemon(dirs).start()
            self.push(stack.pop_all())
        environ = dirs.environ()
        os.environ.clear()
        os.environ.update(environ, HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
        self._directory = dirs.base
        (np.arange(LARGE) + 0.5).tofile(dirs.base / "rows")
        self.enter_context(redirect_stderr(self.enter_context((dirs.base / "stderr").open("w"))))
        # The search behind `unsaved_state` would take half of the time, and that warning excuses no difference.
        self.enter_context(patch("baft_client.adapter._unsaved.search.SEARCH_STEPS", (0,)))
        torch.set_num_threads(1)
        signal.signal(signal.SIGALRM, _time_out)
        self._front_ends: set[str] = set()
        return self

    def run(self, case: Case) -> Result:
        """Run a case and judge it."""
        self._warm_up(case.front_end)
        os.environ["BAFTD_ON_DEMAND"] = str(case.on_demand).lower()
        reference = History()
        Run(case, self._directory, reference).execute()
        history = History()
        job = uuid4().hex
        try:
            for stop, after_epoch in [*_stops(case, reference.epochs), (None, False)]:
                if not Run(case, self._directory, history, job, stop, after_epoch, len(reference.steps)).execute():
                    break
                history.resumes.append(len(history.steps))
        except Exception:  # noqa: BLE001  the verdict reports it
            history.error = traceback.format_exc(limit=-6)
        self._daemon.request(RemoveRequest(job=job))
        seeks = [] if case.is_stream else list(_seeks(history, reference.epochs))
        return Result(case, history, judge(case, reference.steps, history), seeks)

    def reduce(self, result: Result) -> Result:
        """Remove features from a case for as long as its outcome stays the same."""
        for case in simpler_cases(result.case):
            simpler = self.run(case)
            if simpler.verdict.outcome is result.verdict.outcome:
                return self.reduce(simpler)
        return result

    def _warm_up(self, front_end: str) -> None:
        """Import a framework, which may draw random numbers, and exempt its modules from garbage collection."""
        if front_end not in self._front_ends:
            self._front_ends.add(front_end)
            Run(Case(0, front_end=front_end), self._directory, History()).execute()
        gc.collect()
        gc.freeze()


def _stops(case: Case, epochs: list[int]) -> list[tuple[int, bool]]:
    """Return the step of each failure, and whether it follows the epoch's end. One step always remains."""
    stops = {}
    for failure in case.failures:
        epoch = min(failure.epoch, epochs[-1])
        step = epochs.index(epoch) + failure.batches_before(epochs.count(epoch))
        if step < len(epochs):
            stops[step] = failure.moment == "after"
        else:
            stops[step - 1] = False
    if not case.fails_again:
        return sorted(stops.items())
    if case.endless:
        return sorted([*stops.items(), *stops.items()])
    inside = [step + 1 for step in stops if step + 1 < len(epochs) and epochs[step] == epochs[step + 1]]
    return sorted((dict.fromkeys(inside, False) | stops).items())


def _seeks(history: History, epochs: list[int]) -> Iterator[bool]:
    for step, loaded in history.loaded.items():
        trained = step - epochs.index(epochs[step]) if step < len(epochs) else 0
        if trained >= LATE:
            yield loaded <= trained


@contextmanager
def _fresh_script() -> Iterator[ModuleType]:
    script = sys.modules[_SCRIPT_NAME] = ModuleType(_SCRIPT_NAME)
    script.__file__ = str(_SCRIPT_PATH)
    exec(_SCRIPT_CODE, vars(script))
    try:
        yield script
    finally:
        for name in [name for name in sys.modules if name.startswith(_SCRIPT_NAME)]:
            del sys.modules[name]
        if state := sys.modules.get("accelerate.state"):
            state.AcceleratorState._reset_state(reset_partial_state=True)
            state.GradientState._reset_state()
        _stop_workers()


def _stop_workers() -> None:
    """Stop the workers that a run has left. If the garbage collector does that, it waits for seconds."""
    if multiprocessing.active_children():
        for candidate in gc.get_objects():
            if type(candidate).__name__.endswith("MultiProcessingDataLoaderIter"):
                candidate._shutdown_workers()


@contextmanager
def _collecting_warnings(history: History) -> Iterator[None]:
    class Collector(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            event = record.msg
            if event.name not in _UNRELATED_WARNINGS:
                reason = event.fields.get("reason") or event.fields.get("note") or event
                history.warnings.append(Logged(len(history.steps), event.name, str(reason)))

    logger = logging.getLogger("baftd")
    logger.propagate = False
    logger.addHandler(collector := Collector(logging.WARNING))
    try:
        yield
    finally:
        logger.removeHandler(collector)


def _time_out(*_: object) -> None:
    raise TimeoutError(f"the run did not end within {RUN_TIMEOUT} s")
