"""A torchtitan checkpoint manager that saves to baftd.

Example:
    def my_config() -> Trainer.Config:
        return enable(llama3_8b(), job="llama", interval=10)
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
from dataclasses import dataclass, fields
from typing import Any, TypeVar

import torch
from torch.distributed.checkpoint._fsspec_filesystem import FsspecReader
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.state_dict_loader import load
from torch.distributed.checkpoint.state_dict_saver import async_save, save
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.tools import filesystem

from baft_client.adapter._unsaved.framework import NEW_JOB_NAME
from baft_client.adapter.overrides import NOT_SAVED, describe_overrides
from baft_client.explicit import ExplicitSession
from baft_client.process._pauses import call_paused, pause, pause_calls, pause_while, reading
from baft_torch.integrations.dcp import CheckpointStore
from baftd.checkpoint.model.ids import check_job_name
from baftd.errors import UsageError
from baftd.supervision.rank_file import Reporting
from baftd.telemetry import get_logger

__all__ = ["BaftCheckpointManager", "enable"]

_ConfigT = TypeVar("_ConfigT")

_PRIVATE_METHODS = ("_save", "_load", "_close", "_should_save", "_find_load_step", "_create_checkpoint_id")
"""The methods of `CheckpointManager` that the subclass overrides or calls."""
_BYPASSED_METHODS = r"^(dcp_save|dcp_load|_flattened_model_states_sd|_states_to_load)$"
"""Matches the methods of `CheckpointManager` that only checkpoints in the folder go through."""


def enable(config: _ConfigT, *, job: str, interval: int | None = None) -> _ConfigT:
    """Make a trainer configuration checkpoint to baftd. Its other checkpoint options are kept.

    Args:
        config: A `Trainer.Config`. It is modified in place.
        job: Name of the training job.
        interval: Steps between checkpoints. Defaults to `config.checkpoint.interval`.

    Returns:
        `config`.

    Raises:
        UsageError: The configuration selects another checkpoint manager than torchtitan's default one.
    """
    trainer: Any = config
    current = trainer.checkpoint
    if type(current) not in (CheckpointManager.Config, BaftCheckpointManager.Config):
        raise UsageError(
            f"baftd extends torchtitan's CheckpointManager, but this configuration uses {type(current).__qualname__}.",
            hint="Set config.checkpoint to a CheckpointManager.Config first.",
        )
    options = {field.name: getattr(current, field.name) for field in fields(current) if field.init}
    options.update(enable=True, job=job, interval=current.interval if interval is None else interval)
    trainer.checkpoint = BaftCheckpointManager.Config(**options)
    return config


class _SteppingSession(ExplicitSession):
    _reporting = Reporting.STEPS_WITH_OWN_SAVES


class _SteppingStore(CheckpointStore):
    _session_type = _SteppingSession


class BaftCheckpointManager(CheckpointManager):  # type: ignore[misc]
    """Sends torchtitan's periodic checkpoints to baftd instead of the checkpoint folder.

    Initial loads, the seed checkpoint and the export at the last step still use the folder.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(CheckpointManager.Config):  # type: ignore[misc]
        """The options of `CheckpointManager`, and the name of the job."""

        job: str = ""
        """Name of the baftd job."""

    _store: CheckpointStore | None = None

    def __init__(self, config: Config, **kwargs: Any) -> None:
        """Initialize the manager with the arguments of `CheckpointManager`. It connects at the first load or save."""
        if missing := [name for name in _PRIVATE_METHODS if not hasattr(CheckpointManager, name)]:
            raise UsageError(
                f"this version of torchtitan is not supported: CheckpointManager lacks {', '.join(missing)}.",
                hint="Install torchtitan 0.3.",
            )
        if config.enable:
            check_job_name(config.job)
        self._job = config.job
        self._log = get_logger("torch").bind(job=config.job)
        self._reported_step = 0
        self._first_step = ExitStack()
        super().__init__(config, **kwargs)
        if config.enable and (problem := describe_overrides(self, _BYPASSED_METHODS, ("torchtitan",))):
            self._log.warning(NOT_SAVED, reason=f"{problem}. Add such state to the manager's `states`{NEW_JOB_NAME}")

    @property
    def store(self) -> CheckpointStore:
        """The job's checkpoints. The first access connects, on all ranks together."""
        if self._store is None:
            self._store = _SteppingStore(self._job)
            if not self._store.has_durable_tier:
                self._log.warning(
                    "no_durable_tier",
                    why="periodic checkpoints are kept only in memory",
                    hint="Set durable_dir in baftd.toml.",
                )
        return self._store

    def _load(self, step: int = -1) -> bool:
        pause_calls(type(getattr(self.states.get("train_state"), "validator", None)), "validate")
        if loaded := self._load_newest(step):  # the data loader skips to its position during the first step
            self._first_step.enter_context(pause_while(reading, at_once=False))
        return loaded

    def _load_newest(self, step: int) -> bool:
        if not self._resumes_from_store(step):
            return bool(super()._load(step))
        if unknown := set(self.exclude_from_loading) - set(self.states):
            raise UsageError(f"checkpoint.exclude_from_loading names unknown states: {sorted(unknown)}.")
        states = {key: value for key, value in self.states.items() if key not in self.exclude_from_loading}
        with torch.no_grad():
            load(states, storage_reader=self.store.reader())
        return True

    def _resumes_from_store(self, requested: int) -> bool:
        """Return whether baftd has the checkpoint to load, rather than the folder."""
        stored = self.store.resume_step
        if requested != -1:
            if requested < stored and not self.load_only:
                raise UsageError(
                    f"checkpoint.load_step={requested} would discard progress: job {self._job} is at step {stored}.",
                    hint=f"Remove load_step to continue, roll back with `baftd restore --job {self._job} --step N`, or "
                    "use another job name.",
                )
            return 0 < stored == requested
        in_folder = self._find_load_step()
        if not stored or in_folder <= stored:
            return stored > 0
        if self._is_resumable(in_folder):
            return False
        self._log.warning(
            "passed_over", why=f"step {in_folder} in {self.folder} has only the model, so training resumes at {stored}"
        )
        return True

    def _is_resumable(self, step: int) -> bool:
        """Return whether a step in the folder has more than the model."""
        path = self._create_checkpoint_id(step)
        if not filesystem.isfile(filesystem.join(path, ".metadata")):
            return False  # Hugging Face format
        reader = FsspecReader(path) if filesystem.is_remote(path) else FileSystemReader(path)
        return any(name.startswith("optimizer.") for name in reader.read_metadata().state_dict_metadata)

    def _save(self, curr_step: int, last_step: bool = False) -> bool:
        self._first_step.close()
        if self._store is not None and curr_step > 0:
            # With `load_only`, torchtitan may count from an earlier step than the job's.
            self._reported_step = max(curr_step, self._reported_step + 1, self._store.resume_step + 1)
            self._store._connection.session.run_reporter.stepped(self._reported_step)
        if not self._should_save(curr_step, last_step):
            return False
        with pause():
            self._write(curr_step, last_step)
        return True

    def _write(self, curr_step: int, last_step: bool) -> None:
        self.maybe_wait_for_saving()
        # The export comes first: a run that resumes at the last step would not write it again.
        if last_step or curr_step == 0:
            super()._save(curr_step, last_step)
        if curr_step > 0:
            writer = self.store.writer(curr_step)
            with torch.no_grad():
                if last_step or self.async_mode == "disabled":
                    save(self.states, storage_writer=writer)
                else:
                    self.save_future = async_save(self.states, storage_writer=writer, process_group=self.pg)

    def _close(self) -> None:
        self._first_step.close()
        store, self._store = self._store, None
        try:
            # torchtitan also calls close() while it handles an exception. Finishing frees the in-memory checkpoints.
            if store is not None and sys.exc_info()[0] is None:
                call_paused(self.maybe_wait_for_saving)
                if store.has_durable_tier and not self.load_only:
                    store.finish()
        finally:
            if store is not None:
                store.close()
            super()._close()

    def __del__(self) -> None:
        self._store = None  # finishing would wait for other ranks; the session leaves when the process exits
        super().__del__()
