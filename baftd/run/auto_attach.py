"""Prepare a command's environment for `baftd run --auto-attach`, and report what attached."""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from baftd.bootstrap import _baftd_hooks as hooks
from baftd.checkpoint.model.ids import check_job_name
from baftd.system.deadline import call_with_deadline

__all__ = ["AttachReport", "AutoAttach", "with_bootstrap"]

BOOTSTRAP_DIRECTORY = Path(hooks.__file__).resolve().parent


def with_bootstrap(base: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of the environment `base` in which Python runs baftd's `sitecustomize`."""
    path = base.get("PYTHONPATH", "")
    if path.partition(os.pathsep)[0] != str(BOOTSTRAP_DIRECTORY):
        path = os.pathsep.join(filter(None, [str(BOOTSTRAP_DIRECTORY), path]))
    return {**base, "PYTHONPATH": path}


@dataclass(frozen=True)
class AttachReport:
    """What the command's processes on this node have reported so far.

    Attributes:
        attached: Names of the jobs that attached, automatically or from the script, oldest first.
        refused: One message for each training that is not checkpointed, with the reason.
        notes: Other warnings, such as a training that could not be matched to an interrupted one.
        imported: The frameworks and entry points that the command imported.
        python_started: Whether any Python process loaded the hooks.
        unsaved: Names of the attached jobs that have finished without any checkpoint.
        stopped: Names of the attached jobs that were stopped because they would not resume exactly.
    """

    attached: list[str] = field(default_factory=list)
    refused: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    imported: list[str] = field(default_factory=list)
    python_started: bool = False
    unsaved: list[str] = field(default_factory=list)
    stopped: list[str] = field(default_factory=list)

    def summary(self, *, resumed: bool = True) -> str:
        """Return the outcome as one or more lines. If nothing attached, include the likely reason.

        `resumed` is False if every trainer ended before it had resumed.
        """
        if self.attached and not resumed:
            first = f"attached to {', '.join(self.attached)}, but no step was trained."
        elif self.attached:
            saved = [job for job in self.attached if job not in (*self.unsaved, *self.stopped)]
            parts = [f"checkpointed {'jobs' if len(saved) > 1 else 'job'} {', '.join(saved)}."] if saved else []
            parts += [f"job {job} ended WITHOUT a checkpoint." for job in self.unsaved]
            parts += [f"job {job} was stopped, because it would not resume exactly." for job in self.stopped]
            first = " ".join(parts)
        else:
            first = f"nothing attached, so no checkpoints were saved. {self._likely_reason()}".rstrip()
        return "\n".join([f"auto-attach: {first}", *(f"  {line}" for line in (*self.refused, *self.notes))])

    def _likely_reason(self) -> str:
        if self.refused:
            return ""
        if not self.python_started:
            return (
                "No Python process loaded the hooks. They are found through PYTHONPATH, so the command must keep that "
                "variable, must not run Python with -I, -E or -S, and must not start it in a container or over SSH."
            )
        if entry_points := [name for name in self.imported if name.endswith("()")]:
            return (
                f"No training went through {' or '.join(entry_points)}. The script may have only evaluated, tuned, "
                "failed before training, or used its own loop, which needs a call to attach()."
            )
        if self.imported:
            return (
                "The command imported PyTorch, but no Transformers or Lightning Trainer. A custom training loop needs "
                "baft_torch.attach(). If a launcher starts the script, check that it passes PYTHONPATH on."
            )
        return (
            "The command imported none of Transformers' Trainer, Lightning and MindSpore. If it starts the training "
            "in another process, check that PYTHONPATH is passed on and that Python runs without -I, -E and -S."
        )


class AutoAttach:
    """Makes the Python processes of a command attach their trainings to baftd.

    Use one instance for all restarts of the command.

    Args:
        job: Job name of the first training. Further ones are named `<job>-train2`, `<job>-train3` and so on.
        directory: A private directory for the processes' records. It is created if needed; the caller removes it.
    """

    def __init__(self, job: str, directory: Path) -> None:
        self._job = check_job_name(job)
        self._run_id = secrets.token_hex(8)
        self._records: dict[str, str] = {}
        self.use_directory(directory)

    def use_directory(self, directory: Path) -> None:
        """Keep the records of later attempts in `directory`, creating it if needed."""
        self._directory = directory.absolute()
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)

    def environment(self, base: Mapping[str, str]) -> dict[str, str]:
        """Return a copy of `base` in which Python loads the hooks at startup. Call it again for each restart."""
        return {
            **with_bootstrap(base),
            hooks.JOB_VARIABLE: self._job,
            hooks.DIRECTORY_VARIABLE: str(self._directory),
            hooks.RUN_VARIABLE: self._run_id,
            hooks.ATTEMPT_VARIABLE: secrets.token_hex(8),
        }

    def report(self) -> AttachReport:
        """Read the records of all attempts so far. This may be called while the command runs."""
        with contextlib.suppress(OSError):  # the daemon reports a broken directory; earlier records still count
            self._records |= call_with_deadline(self._directory, self._read_new_records)
        kinds = [(name.partition(".")[0], text) for name, text in self._records.items()]

        def texts(kind: str) -> list[str]:
            return [text for found, text in kinds if found == kind and text]

        return AttachReport(
            attached=[job for job in texts(hooks.ATTACHED) if job not in texts(hooks.ABANDONED)],
            refused=texts(hooks.REFUSED),
            notes=texts(hooks.NOTE),
            imported=texts(hooks.IMPORTED),
            python_started=hooks.STARTED in self._records,
            unsaved=texts(hooks.UNSAVED),
            stopped=texts(hooks.STOPPED),
        )

    def _read_new_records(self) -> dict[str, str]:
        """Return the records that are new or were still empty, oldest first."""
        paths = [path for path in self._directory.iterdir() if path.is_file() and not self._records.get(path.name)]
        paths.sort(key=lambda path: path.stat().st_mtime_ns)
        return {path.name: path.read_text("utf-8", "replace") for path in paths}
