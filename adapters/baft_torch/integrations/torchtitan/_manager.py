"""A torchtitan checkpoint manager that saves to baftd through DCP, at a fixed interval."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import torch
from torch.distributed.checkpoint._fsspec_filesystem import FsspecReader
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.state_dict_loader import load
from torch.distributed.checkpoint.state_dict_saver import async_save, save

from baft_client.adapter._unsaved.framework import NEW_JOB_NAME
from baft_client.adapter.overrides import NOT_SAVED, describe_overrides
from baft_client.adapter.release_checks import check_objects
from baft_client.explicit import ExplicitSession
from baft_client.process._pauses import call_paused, pause, pause_calls, pause_while, reading
from baft_client.restore._own_checkpoint import USE_NEW_JOB, OwnCheckpoint
from baft_client.session import Session
from baft_torch._data.worker_state import patch_worker_states
from baft_torch.integrations.dcp import CheckpointStore
from baft_torch.integrations.torchtitan._releases import CheckpointManager, ModelWrapper, check_manager, filesystem
from baftd.checkpoint.model.framework_limit import FrameworkLimit
from baftd.checkpoint.model.ids import check_job_name
from baftd.errors import UsageError
from baftd.supervision.rank_file import Reporting
from baftd.telemetry import get_logger
from baftd.text.display import join_limited

__all__ = ["BaftCheckpointManager"]

_BYPASSED_METHODS = r"^(dcp_save|dcp_load|_load_checkpoint|_flattened_model_states_sd|_states_to_load)$"
"""Matches the methods of `CheckpointManager` that only checkpoints in the folder go through."""


class _SteppingSession(ExplicitSession):
    _reporting = Reporting.STEPS_WITH_OWN_SAVES

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._own_checkpoint.override = USE_NEW_JOB


class _SteppingStore(CheckpointStore):
    _session_type = _SteppingSession

    def __init__(self, job: str, initial_step: int, limit: FrameworkLimit) -> None:
        self._framework_limit = limit
        super().__init__(job, initial_step=initial_step)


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
        check_manager()
        self._enabled = getattr(config, "enable", True)  # 0.4 builds no manager if checkpoints are off
        if self._enabled:
            check_job_name(config.job)
            check_objects(self, kwargs.get("dataloader"))
            patch_worker_states()  # the DCP mode has no `RecordingFetcher`, which would do this in each worker
        self._job = config.job
        is_default = config.keep_latest_k == CheckpointManager.Config().keep_latest_k
        self._limit = FrameworkLimit(config.keep_latest_k, is_default)
        self._log = get_logger("torch").bind(job=config.job)
        self._reported_step = 0
        self._first_step = ExitStack()
        super().__init__(config, **kwargs)
        if self._enabled and (problem := describe_overrides(self, _BYPASSED_METHODS, ("torchtitan",))):
            self._log.warning(NOT_SAVED, reason=f"{problem}. Add such state to the manager's `states`{NEW_JOB_NAME}")

    @property
    def store(self) -> CheckpointStore:
        """The job's checkpoints. The first access connects, on all ranks together."""
        return self._connect()

    def _connect(self, requested: int = -1) -> CheckpointStore:
        if self._store is None:
            self._store = _SteppingStore(self._job, self._folder_step(requested), self._limit)
        return self._store

    def load(self, step: int = -1) -> bool:
        """Load `step`, or else the newest checkpoint in baftd or the folder. Return whether there was one."""
        if not self._enabled:
            return False
        pause_calls(self._validator_class(), "validate")
        if loaded := self._load_newest(step):  # the data loader skips to its position during the first step
            self._first_step.enter_context(pause_while(reading, at_once=False))
        return loaded

    def _trainer_option(self, name: str) -> Any:
        return getattr(getattr(self.states.get("train_state"), "config", None), name, None)

    def _validator_class(self) -> Any:
        """Return the class of the trainer's validator, or None. In 0.4, only its configuration is reachable."""
        if (validator := getattr(self.states.get("train_state"), "validator", None)) is not None:
            return type(validator)
        config = self._trainer_option("validator")
        return config._owner if config is not None and getattr(config, "enable", True) else None

    def _load_newest(self, step: int) -> bool:
        self._warn_about_omitted_weights()
        store = self._connect(step)
        own = store._connection.session._own_checkpoint
        own.step = self._folder_step(step)  # the script may have connected before it requested a step
        if not self._resumes_from_store(step, own):
            return bool(super().load(step))
        states = {key: value for key, value in self.states.items() if key not in self._excluded()}
        with torch.no_grad():
            self._load_base_weights()  # first, because the base also has the initial values of the buffers
            load(states, storage_reader=store.reader())
        self._restart_excluded_ema()
        return True

    def _base_view(self) -> Any:
        """Return the part of the model that torchtitan 0.5 reads from the base model at every resume, or None."""
        return getattr(self, "_resume_base_model_view", None)

    def _load_base_weights(self) -> None:
        if (view := self._base_view()) is not None:
            path, from_hf = self._resolve_base()
            is_quantized = from_hf and self.initial_load_in_hf_quantized
            self._load_checkpoint({"model": view}, path, from_hf=from_hf, from_quantized=is_quantized)

    def _warn_about_omitted_weights(self) -> None:
        """Name the weights that a resume would load neither from a checkpoint nor from the base model."""
        saved = self.states.get("model")
        if not isinstance(saved, ModelWrapper):
            return
        omitted = {name for part in saved.model for name in part.state_dict()} - saved.state_dict().keys()
        if (base := self._base_view()) is not None:
            omitted -= base.state_dict().keys()
        if omitted:
            self._log.warning(
                NOT_SAVED,
                reason=f"the manager's `states` omit {join_limited(sorted(omitted))}, so a resume keeps their initial "
                "values. Load them at every start, or pass background=True, which saves all weights",
            )

    def _excluded(self) -> list[str]:
        if unknown := set(self.exclude_from_loading) - set(self.states):
            raise UsageError(f"checkpoint.exclude_from_loading names unknown states: {sorted(unknown)}.")
        return list(self.exclude_from_loading)

    def _restart_excluded_ema(self) -> None:
        """Start torchtitan's EMA from the loaded weights, as its own manager does."""
        if "ema" in self.exclude_from_loading and isinstance(self.states["ema"], torch.optim.Optimizer):
            self.states["ema"].load_state_dict({})

    def _folder_step(self, requested: int) -> int:
        """Return the step in the folder from which torchtitan would continue the job, or 0."""
        if requested == -1:
            return max(0, int(self._find_load_step()))
        return 0 if self.load_only else requested  # a run that saves nothing may read any step

    def _resumes_from_store(self, requested: int, own: OwnCheckpoint) -> bool:
        """Return whether to load baftd's newest step rather than `own`, the checkpoint in the folder."""
        stored = own.saved_step
        if own.choice == "rolled_back":
            return True
        if requested != -1:
            if requested < stored and not self.load_only:
                raise UsageError(
                    f"checkpoint.load_step={requested} would discard progress: job {self._job} is at step {stored}.",
                    hint=f"Remove load_step to continue, roll back with `baftd restore --job {self._job} --step N`, or "
                    "use another job name.",
                )
            return 0 < stored == requested
        if not stored or own.choice == "saved":
            return stored > 0
        if self._is_resumable(own.step):
            return False
        self._log.warning(
            "passed_over", why=f"step {own.step} in {self.folder} has only the model, so training resumes at {stored}"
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
            self._report_step(self._store._connection.session, curr_step, self._store.resume_step)
        if not self._should_save(curr_step, last_step):
            return False
        with pause():
            self._write(curr_step, last_step)
        return True

    def _report_step(self, session: Session, step: int, resumed: int) -> None:
        # With `load_only`, torchtitan may count from an earlier step than the job's.
        self._reported_step = max(step, self._reported_step + 1, resumed + 1)
        session.run_reporter.stepped(self._reported_step)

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
