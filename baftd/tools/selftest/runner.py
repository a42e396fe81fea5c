"""Run the selftest: a sequence of trainer processes, each of which restores the checkpoint of the one killed before."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from dataclasses import dataclass, field
from importlib.util import find_spec

import msgspec

from baftd.errors import BaftError, NoRoom, UsageError, error_class
from baftd.memory import preflight
from baftd.settings import Settings
from baftd.text.advice import format_install_command
from baftd.text.display import format_bytes
from baftd.tools.selftest.host import find_device, read_versions
from baftd.tools.selftest.protocol import Platform, Reads, Round, RoundKind, Task, TrainerReport, Trial, read_report
from baftd.tools.selftest.sandbox import SLOTS, Sandbox, open_sandbox

__all__ = ["Result", "RunOptions", "choose_framework", "run_selftest", "run_trials"]

_ALL_ROUNDS: list[RoundKind] = ["audit", "overlap", "windows", "barrier"]
_PROCESSES: dict[str, list[tuple[str, list[RoundKind]]]] = {
    "torch": [("eager", _ALL_ROUNDS), ("eager", [])],
    # A compiled step is one launch, in which the loop cannot open windows.
    "mindspore": [("pynative", _ALL_ROUNDS), ("graph", ["audit", "overlap", "barrier"]), ("graph", [])],
    # A donating step never waits for the copy, so every round races with it.
    "jax": [("jit", ["audit", "overlap"]), ("jit", [])],
}
"""The execution mode and the rounds of each trainer process, by framework."""
_SLOT_OVERHEAD = 2 << 20
"""Upper bound on a slot's header and auxiliary state."""


@dataclass(frozen=True, kw_only=True)
class RunOptions:
    """What all parts of a selftest share."""

    settings: Settings
    """The user's settings. Only those that select how snapshots are copied are used."""
    device: str
    """One of "cpu", "cuda" and "npu", or "auto" for the best available."""
    nbytes: int
    """Size of the training state."""
    steps: int
    """Snapshots per round."""
    timeout: float
    """Seconds that each trainer process may take."""
    progress: Callable[[str], None]
    """Called repeatedly with a description of the current phase."""

    def first_task(self, mode: str, rounds: list[RoundKind], *, ranks: int = 1) -> Task:
        """Return the work of a job's first trainer process."""
        return Task(
            device=self.device, mode=mode, nbytes=self.nbytes, steps=self.steps, rounds=rounds, fresh=True,
            commit_timeout=self.timeout / 4, ranks=ranks,
        )  # fmt: skip


@dataclass
class Result:
    """What the trainers reported. `rounds` ends early if one of them failed."""

    platform: Platform
    rounds: list[Round] = field(default_factory=list)
    reads: Reads | None = None


def choose_framework(requested: str | None, device: str | None) -> str:
    """Return the framework to test. PyTorch is preferred, unless only MindSpore can use this host's NPU.

    Raises:
        UsageError: The requested framework is not installed, or neither is.
    """
    installed = [name for name in _PROCESSES if find_spec(name) is not None]
    if not installed or requested not in (None, *installed):
        raise UsageError(
            f"{requested} is not installed." if requested else "none of torch, mindspore and jax is installed.",
            hint="Run baftd from the Python environment that you train in, or run "
            f"`{format_install_command(requested or 'torch')}`.",
        )
    wants_npu = device == "npu" or (device is None and find_device() == "npu")
    needs_mindspore = wants_npu and "mindspore" in installed and find_spec("torch_npu") is None
    return requested or ("mindspore" if needs_mindspore else installed[0])


def run_selftest(options: RunOptions, *, framework: str, ranks: int = 1, graph_only: bool = False) -> Result:
    """Train, kill and restore with a private daemon. Call this on the main thread.

    Args:
        options: The size and limits of the test.
        framework: "torch", "mindspore" or "jax".
        ranks: The number of ranks that `run_ranks` will test afterwards. This call only checks that they can run.
        graph_only: Leave out MindSpore's PYNATIVE mode.

    Raises:
        UsageError: There are too few devices, the framework cannot test several ranks, or a directory is not usable.
        NoRoom: There is too little shared memory.
        BaftError: The daemon or a trainer crashed or hung.
        KeyboardInterrupt: SIGINT, SIGTERM or SIGHUP arrived.
    """
    if ranks > 1 and framework != "torch":
        raise UsageError(
            f"--ranks {ranks} is not supported with {framework}.",
            hint="Omit --ranks, or test this machine's collectives with --framework torch.",
        )
    settings = options.settings
    _check_memory(settings, options.nbytes, ranks)
    result: Result | None = None
    with open_sandbox(settings, options.timeout) as sandbox:
        for mode, rounds in _PROCESSES[framework]:
            if graph_only and mode != "graph":
                continue
            staging: list[RoundKind] = ["staging"] if rounds and settings.device_staging else []
            task = options.first_task(mode, rounds + staging, ranks=ranks)
            if result is not None:
                task.device = result.platform.device
                task.fresh = False
            report = _run_trainer(sandbox, framework, task, options.progress)
            assert report.platform is not None
            if result is None:
                result = Result(report.platform, reads=report.reads)
            else:
                result.rounds[-1].restore = report.restore
            result.rounds += report.rounds
            if not (report.rounds and report.rounds[-1].killed):
                break
    assert result is not None
    result.platform.versions |= read_versions(result.platform.device, os.environ)
    return result


def run_trials(options: RunOptions, count: int) -> list[Trial]:
    """Time MindSpore's GRAPH mode `count` times with the launch callback and as often without it.

    The list ends at the first trial that has a problem, which may be a crash.
    """
    trials: list[Trial] = []
    task = options.first_task("graph", [])
    task.trial = True

    def progress(phase: str) -> None:
        options.progress(f"{phase} {len(trials) + 1} of {2 * count}")

    with open_sandbox(options.settings, options.timeout, interval="2 steps") as sandbox:
        while len(trials) < 2 * count and not (trials and trials[-1].problem):
            enabled = len(trials) % 4 in (0, 3)  # on, off, off, on: a drift of the machine's speed affects both alike
            sandbox.set_launch_callback(enabled)
            try:
                report = _run_trainer(sandbox, "mindspore", task, progress)
            except BaftError as error:
                problem = f"The trial {'with' if enabled else 'without'} it failed: {error.message}"
                report = TrainerReport(trial=Trial(launch_callback=enabled, problem=problem))
            assert report.trial is not None
            trials.append(report.trial)
            task.workload = report.workload
    return trials


def _check_memory(settings: Settings, nbytes: int, ranks: int) -> None:
    slots = ranks * (SLOTS + 1)  # a restored checkpoint keeps its slot until the next commit
    try:
        preflight.check(settings.shm_dir, own=slots * (nbytes + _SLOT_OVERHEAD), reserve=settings.memory_reserve)
    except OSError as error:
        raise UsageError(
            f"shm_dir {settings.shm_dir} cannot be used: {error.strerror}.", hint="Select a tmpfs with --shm-dir."
        ) from error
    except NoRoom as error:
        fits = nbytes - error.missing // slots - _SLOT_OVERHEAD
        smaller = f"a --size below {format_bytes(fits, rounding='down')}, or " if fits > 0 else ""
        hint = f"Pass {smaller}another --shm-dir. {error.hint.partition(' Or use')[0]}"
        raise NoRoom(error.message, hint=hint, missing=error.missing) from None


def _run_trainer(sandbox: Sandbox, framework: str, task: Task, progress: Callable[[str], None]) -> TrainerReport:
    """Run one trainer process and return its report. Raise if it crashes, hangs or reports an error."""
    path = sandbox.directory / "report.json"
    path.unlink(missing_ok=True)

    def phase() -> str:
        if task.trial:
            return "launch_callback: trial"
        report = read_report(path)
        if report.platform is None:
            return f"starting {framework}"
        prefix = f"{framework} on {report.platform.device}, {task.mode}"
        if not task.rounds:
            return f"{prefix}: restoring after SIGKILL"
        return f"{prefix}: {task.rounds[min(len(report.rounds), len(task.rounds) - 1)]} round"

    arguments = [f"baft_{framework}._selftest", msgspec.json.encode(task).decode(), str(path)]
    status = sandbox.run("trainer", arguments, lambda: progress(phase()))
    report = read_report(path)
    if report.error is not None:
        code, message, hint = report.error
        raise error_class(code)(message, hint=hint)
    if status is None:
        raise BaftError(
            f"the trainer timed out ({phase()}). Its last output: {sandbox.log('trainer')}",
            hint="Check that the device is idle and healthy. On a slow machine, raise --timeout or lower --size.",
        )
    killed = bool(report.rounds) and report.rounds[-1].killed
    if status != (-signal.SIGKILL if killed else 0):
        how = f"was killed by signal {-status}" if status < 0 else f"exited with code {status}"
        raise BaftError(
            f"the trainer {how} ({phase()}). Its last output: {sandbox.log('trainer')}",
            hint=f"Check that {framework} can train on this device without baftd, and that there is enough memory.",
        )
    return report
