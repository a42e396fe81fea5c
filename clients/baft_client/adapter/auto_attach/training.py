"""Follow one automatically attached training from the choice of its job to its end."""

from __future__ import annotations

import itertools
import multiprocessing
import os
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from baft_client.adapter.auto_attach.matching import TrainingRecord, _is_same_call, can_resume, job_name, select_job
from baft_client.adapter.auto_attach.registry import Registry
from baft_client.adapter.auto_attach.signature import make_signature
from baft_client.adapter.extra import TRAINING_RECORD
from baft_client.process import sigterm
from baft_client.process.fork_hooks import active_sessions
from baftd.bootstrap import _baftd_hooks as hooks
from baftd.errors import Degraded, ModelMismatch
from baftd.settings import load_settings
from baftd.system.procfs import start_time, stat_fields

__all__ = ["Training", "is_attached_by_script"]

BY_ORDER_VARIABLE = "BAFT_AUTO_ATTACH_BY_ORDER"
"""If 1, the N-th training of a process resumes the N-th job, whatever its signature."""

_ADAPTERS = ("baft_torch", "baft_mindspore", "baft_client")

_OTHER_RANK_FAILED = "baftd's set-up failed on another rank, whose output has the cause."

_positions = itertools.count()


class Training:
    """One call of a framework's training entry point.

    Create it in the process that runs the script; it can be pickled for the ranks that this process spawns. Then call
    `claim()` on all ranks, `on_step()` for every step, and `finish()` if the call returns. Once the framework's entry
    point is running, everything up to `resume()` belongs in `set_up()`.

    Attributes:
        job: The job name, which is final after `claim()`.
        extra: State to attach. `claim()` adds the record that ties the job's checkpoints to this training.
        keep: The argument for MindSpore's `resume()`, after `claim()`. Its scripts need it to change their rate.
    """

    def __init__(self) -> None:
        self.job = self._base = os.environ[hooks.JOB_VARIABLE]
        self.extra: dict[str, Any] = {}
        self.keep: tuple[str, ...] = ()
        self._awaited = hooks.awaited_job()
        self._position = next(_positions)
        self._in_pool = bool(multiprocessing.parent_process()) or threading.current_thread() != threading.main_thread()
        self._owner = (_attempt_id(), os.getpid(), start_time(os.getpid()) or 0)
        self._argv = list(sys.argv)
        self._by_order = os.environ.get(BY_ORDER_VARIABLE) == "1"
        self._number = 0
        self._record: TrainingRecord | None = None
        """None on all ranks but rank 0."""
        self._resumed: TrainingRecord | None = None
        self._has_stepped = False
        self._is_at_limit = False
        self._was_interrupted = False
        self._any_rank: Callable[[list[bool]], list[bool]] = list

    def claim(
        self,
        describe: Callable[[], Mapping[str, Any]],
        *,
        rank: int,
        world: int,
        broadcast: Callable[[bytes], bytes],
        any_rank: Callable[[list[bool]], list[bool]] = list,
    ) -> None:
        """Choose the job on rank 0 and share the choice.

        Args:
            describe: Returns the arguments of `make_signature`. `argv` defaults to the script's.
            rank: Rank of this process.
            world: Number of ranks.
            broadcast: Returns rank 0's bytes on every rank.
            any_rank: Returns, for each flag, whether it is set on any rank.

        Raises:
            Degraded: Rank 0 failed. That rank raises its own error.
        """
        number = 0
        try:
            if rank == 0:
                self._choose_job(describe, world)
                number = self._number
        finally:  # the other ranks are waiting
            if world > 1:
                number = int.from_bytes(broadcast(number.to_bytes(16, "little")), "little")
                self._any_rank = any_rank
        if not number:
            raise Degraded(_OTHER_RANK_FAILED)
        self._number = number
        self.job = job_name(self._base, self._number)
        if self._any_rank([self._record is not None and self._record.edited])[0]:
            self.keep = ("lr",)

    def set_up(self, entry_point: str, action: Callable[[], object], undo: Callable[[], object]) -> bool:
        """Run a part of baftd's set-up. If it fails on any rank, undo the set-up on all ranks and report it.

        Never pass `resume()`: a script whose checkpoint is refused must stop instead of training from the beginning.

        Args:
            entry_point: Name of the framework's call, for the report.
            action: The set-up. All ranks must reach its collectives, so they have to come before whatever may fail.
            undo: Removes all hooks and closes the checkpointer, including what `action` left half done.

        Returns:
            True on success. After False, the caller continues the framework's training without baftd.

        Raises:
            Exception: The error of `action`, unless the user has accepted that and the job has no run to resume.
        """
        error: Exception | None = None
        try:
            action()
        except Exception as caught:  # noqa: BLE001  reported or raised below
            error = caught
        failed, was_interrupted = self._any_rank(
            [error is not None, self._was_interrupted or self.job == self._awaited]
        )
        if not failed:
            return True
        error = error or Degraded(_OTHER_RANK_FAILED)
        undo()
        if was_interrupted:
            _warn(
                f"job {self.job} was interrupted and can no longer be attached, so the script stops instead of "
                "training from the beginning. Fix the error below, or use a new job name."
            )
            raise error
        if self._number:
            hooks.record(hooks.ABANDONED, self.job)
        self._record = None
        hooks.fall_back(entry_point, error)
        return False

    def on_step(self, *, is_last: bool) -> None:
        """Record that the job has progress, and whether this step reaches its limit. Call it before the snapshot."""
        self._is_at_limit = is_last
        if not self._has_stepped:
            self._has_stepped = True
            self._set_state("started")

    def finish(self) -> None:
        """Record that the training is complete, unless the script's own SIGTERM handler has cut it short.

        Raises:
            ModelMismatch: The resumed checkpoint turned out to be the last step of another training.
        """
        if sigterm._was_received() and not self._is_at_limit:
            return
        if self._resumed is not None and not self._has_stepped:
            self._check_resumed(replace(self._resumed, state="finished"))
        self._set_state("finished")

    def state_dict(self) -> dict[str, str]:
        """Return the record that each checkpoint holds. A node without the registry learns the job's state from it."""
        assert self._record is not None
        state: Literal["started", "finished"] = "finished" if self._is_at_limit else "started"
        return {"record": msgspec.json.encode(replace(self._record, state=state)).decode()}

    def load_state_dict(self, state: Mapping[str, str]) -> None:
        """Raise ModelMismatch if the checkpoint that is being loaded belongs to another training."""
        assert self._record is not None
        saved = msgspec.json.decode(state["record"], type=TrainingRecord)
        self._is_at_limit = saved.state == "finished"
        if replace(saved, state=self._record.state) == self._record:
            return
        self._resumed = saved
        self._check_resumed(saved)
        if self._record.edited and (changes := saved.signature.config_differences(self._record.signature)):
            _warn(f"job {self.job} resumes with a script that has changed in: {', '.join(changes)}.")
        if "data" in saved.signature.differences(self._record.signature):
            _warn(
                f"job {self.job} resumes with other data, other inputs or another output directory than it was "
                "trained with. If the script splits or generates its data randomly, set a seed first."
            )

    def _choose_job(self, describe: Callable[[], Mapping[str, Any]], world: int) -> None:
        signature = make_signature(**{"argv": self._argv, **describe()})
        position = None if self._in_pool and world == 1 else self._position
        self._record = TrainingRecord(signature, position, os.environ[hooks.RUN_VARIABLE], self._owner)
        self.extra[TRAINING_RECORD] = self
        try:
            self._select(self._record, load_settings().state_dir)
        except OSError:  # for example, a container without the daemon's state_dir
            self._select(self._record, Path(os.environ[hooks.DIRECTORY_VARIABLE]))

    def _select(self, record: TrainingRecord, root: Path) -> None:
        self._registry = Registry(root / ".auto-attach" / self._base)
        with self._registry.locked():
            records = self._registry.read()
            in_use = {number for number, saved in records.items() if _is_in_use(saved)}
            name = "" if record.position is None else self._awaited
            awaited = next((number for number in records if job_name(self._base, number) == name), 0)
            self._number = self._position + 1 if self._by_order else select_job(record, records, in_use, awaited)
            previous = records.get(self._number)
            if job_name(self._base, self._number) == name or (previous is not None and previous.edited):
                self._record = record = replace(record, edited=True)
            if previous is not None and previous.state != "new":
                self._was_interrupted = previous.state == "started"
                # Keep the signature until a step is trained: the resume may yet be refused.
                self._registry.write(self._number, replace(previous, owner=record.owner))
                return
            self._registry.write(self._number, record)
        self._explain_new_job(record, {number: saved for number, saved in records.items() if number not in in_use})

    def _explain_new_job(self, record: TrainingRecord, unclaimed: Mapping[int, TrainingRecord]) -> None:
        """Warn if the user may have expected this training to resume an earlier one."""
        for number, saved in sorted(unclaimed.items(), reverse=True):
            differences = record.signature.differences(saved.signature)
            if saved.state != "new" and saved.position == record.position:
                _warn(
                    f"job {job_name(self._base, self._number)} starts from the beginning, because this training "
                    f"differs from job {job_name(self._base, number)} in: {', '.join(differences)}. If they are the "
                    f"same training, run the command again with {BY_ORDER_VARIABLE}=1."
                )
                return

    def _check_resumed(self, saved: TrainingRecord) -> None:
        assert self._record is not None
        if self._by_order or can_resume(self._record, saved):
            return
        if self._record.edited and _is_same_call(self._record, saved, self._number) and saved.state != "finished":
            return
        self._write(saved)  # the next attempt then chooses another job
        differences = ", ".join(self._record.signature.differences(saved.signature))
        hint = (
            f"Run the command again to give this training its own job, or set {BY_ORDER_VARIABLE}=1 to resume "
            "that checkpoint."
        )
        if self.job == self._awaited:
            hint = (
                "A restart accepts changes only to the interrupted training, at the same position in the script. Undo "
                f"the others, or launch the command again with {BY_ORDER_VARIABLE}=1 if it skips no training."
            )
        error = ModelMismatch(
            f"the checkpoint of job {self.job} was saved by another training, which differs in: {differences}.",
            hint=hint,
        )
        hooks.record(hooks.NOTE, str(error))
        raise error

    def _set_state(self, state: Literal["started", "finished"]) -> None:
        if self._record is not None:
            self._write(replace(self._record, state=state))

    def _write(self, record: TrainingRecord) -> None:
        try:
            self._registry.write(self._number, record)
        except OSError as error:
            _warn(f"cannot record the state of job {self.job} in {self._registry.directory}: {error}.")


def is_attached_by_script(entry_point: str, owners: Iterable[object]) -> bool:
    """Return True, and tell the user, if a job is attached or a method of one of `owners` uses an adapter.

    The second case covers a callback that calls `attach()` only after training has started.
    """
    if active_sessions():
        _warn(f"{entry_point} gets no job of its own, because it runs while another job is attached.")
        return True
    classes = {kind for owner in owners for kind in type(owner).__mro__ if not kind.__module__.startswith(_ADAPTERS)}
    for kind in classes:
        methods = [method for method in vars(kind).values() if isinstance(method, FunctionType)]
        if any(_calls_attach(method.__code__, method.__globals__) for method in methods):
            _warn(f"{entry_point} is left to the script, because {kind.__qualname__} calls baftd's attach().")
            return True
    return False


def _attempt_id() -> str:
    return f"{os.environ[hooks.ATTEMPT_VARIABLE]}.{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}"


def _is_in_use(record: TrainingRecord) -> bool:
    """Return True if this attempt has finished the job, or the process that claimed it is alive.

    The daemon deals with the survivors of earlier attempts.
    """
    attempt, pid, started = record.owner
    if attempt != _attempt_id():
        return False
    fields = stat_fields(pid)
    return record.state == "finished" or (fields is not None and fields[0] != b"Z" and start_time(pid) == started)


def _calls_attach(code: CodeType, namespace: Mapping[str, Any]) -> bool:
    for name in code.co_names:
        value = namespace.get(name)
        if isinstance(value, FunctionType) and value.__name__ == "attach" and value.__module__.startswith(_ADAPTERS):
            return True
        module = value.__name__ if isinstance(value, ModuleType) else name  # or imported inside the function
        if module.startswith(_ADAPTERS) and "attach" in code.co_names:
            return True
    return False


def _warn(message: str) -> None:
    print(f"baftd: warning: {message}", file=sys.stderr, flush=True)
    hooks.record(hooks.NOTE, message)
