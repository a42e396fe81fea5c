"""Save and resume the graph-mode `mindformers.Trainer` with a registered callback."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

import mindformers
import mindspore
from mindformers.core.callback.callback import CheckpointMonitor, EvalCallBack, ExpertMigrateCallback, TrainCallBack
from mindformers.tools.register import MindFormerModuleType, MindFormerRegister
from mindspore import Model

from baft_client.process._pauses import call_paused, pause_calls
from baft_client.session import Session
from baft_mindspore._attach import open_session
from baft_mindspore._callback import BaftCallback
from baft_mindspore._checkpointer import Checkpointer
from baft_mindspore._layout.parallel import GRAPH_PARALLEL, parallel_of
from baft_mindspore._util.framework import disable_dataset_warmup
from baft_mindspore._versions import check_mindformers
from baft_mindspore.integrations.mindformers import _internals
from baft_mindspore.integrations.mindformers._health import (
    check_has_healthy_step,
    find_health_monitor,
    follow_verdicts,
    report_last_verdict,
)
from baft_mindspore.integrations.mindformers._origin import Origin, resolve_origin
from baft_mindspore.integrations.mindformers._own_files import OwnFiles, agree_before_load, guard_search
from baft_mindspore.integrations.mindformers._own_load import intercept_loads, restores_all_parameters
from baftd.errors import UsageError

if TYPE_CHECKING:
    from baftd.settings import Settings

__all__ = ["BaftCheckpoint"]


class BaftCheckpoint(BaftCallback):
    """Checkpoints a run of `mindformers.Trainer`, and resumes it when the same command runs again.

    List it under `callbacks` in the YAML file, or pass it to `Trainer(callbacks=...)`. It runs after all other
    callbacks. If MindFormers also resumes from a checkpoint of its own, that one is used if its step is higher and all
    ranks can load it.

    Example:
        trainer:
          type: CausalLanguageModelingTrainer
          auto_register: baft.BaftCheckpoint
        callbacks:
          - type: BaftCheckpoint
            job: pangu
    """

    _process_counters = _internals.PROCESS_COUNTERS

    def __init__(
        self,
        job: str,
        *,
        extra: Mapping[str, Any] | None = None,
        stable: str | Sequence[str] = (),
        strategy: str | Path | Sequence[str | Path] | None = None,
        profile: str | Path | None = None,
        fresh: bool = False,
        takeover: bool = False,
        reshard: bool = False,
        keep: str | Iterable[str] = (),
        strict: bool | None = None,
        audit: int | None = None,
        settings: Settings | None = None,
    ) -> None:
        """Create the callback. It attaches to the daemon when training begins.

        Args:
            job: Name of the job. A restart with the same name resumes from the job's checkpoints.
            extra: Other state to save, by name. See `baft_mindspore.attach`.
            stable: Patterns for frozen parameters, which are then copied in the background.
            strategy: Strategy files, if the compiled network does not expose its sharding.
            profile: Profiler output from an earlier run, used to estimate idle time.
            fresh: Ignore the job's checkpoints, and start where MindFormers would.
            takeover: Fence a previous run of the job that is still alive, instead of waiting for it.
            reshard: Accept a checkpoint saved with a different world size or layout, and reshard it.
            keep: Hyperparameters ("lr", "momentum", "loss_scale") for which a changed constant replaces the saved one.
            strict: If True, snapshot errors are raised instead of only logged. None uses the setting.
            audit: Compare every byte of every N-th snapshot with the live tensors. None uses the setting.
            settings: Settings to use instead of those from the environment and baftd.toml.

        Raises:
            UsageError: An option is invalid, in-process recovery is enabled, or the MindFormers version is unsupported.
        """
        super().__init__(
            job, extra=extra, stable=[stable] if isinstance(stable, str) else stable, strategy=strategy,
            profile=profile, fresh=fresh, takeover=takeover, reshard=reshard, keep=keep, strict=strict, audit=audit,
            settings=settings,
        )  # fmt: skip
        if note := check_mindformers(mindformers.__version__, mindspore.__version__):
            self._log.warning("untested_versions", note=note)
        _internals.install_model_class(_ResumableModel)
        intercept_loads(_on_own_load)
        pause_calls(EvalCallBack, "_execute_eval")
        pause_calls(CheckpointMonitor, "save_checkpoint", "save_checkpoint_network", "_save_megatron_ckpt_file_format")
        pause_calls(
            getattr(mindformers.core.callback.callback, "StressTestModelMonitor", None), "check_stress_test_model"
        )
        self._config: Any = None
        self._early_session: Session | None = None
        self._own_files: OwnFiles | None = None
        self._health_monitor: Any = None
        self._skips_own_load = False
        self._intervals_are_saved = False

    def prepare(self, model: Any, callbacks: Sequence[Any]) -> None:
        """Validate the trainer's configuration and bind the callback to `model`, which is about to train."""
        self._read_config(callbacks)
        _internals.unregister_initial_loss_scale(model.train_network)
        self._bind(model)

    def _find_model(self) -> None:
        """Bind no model that has not called `prepare`. `on_train_begin` refuses it."""

    def _read_config(self, callbacks: Sequence[Any]) -> None:
        self._config = _internals.trainer_config()
        _internals.check_monitors(callbacks)
        _check_training(self._config, callbacks)
        self._health_monitor = find_health_monitor(callbacks)

    # ------------------------------------------------------------ MindFormers' own checkpoint

    def _agree_on_own_checkpoint(self, training: _internals.Training, model: Any) -> None:
        self._own_files = agree_before_load(training.config)
        if self._own_files.problem and parallel_of(model.train_network).mode in GRAPH_PARALLEL:
            _internals.leave_initialization_to_compiler(training.trainer)

    def _load_unless_superseded(self, load: Callable[[], None], training: _internals.Training) -> None:
        """Get the resume plan, and call MindFormers' `load` unless the job's checkpoint will replace all of it."""
        is_first_load = self._config is None
        if not is_first_load or self._resume["fresh"] or not _may_skip_load(training):
            load()
            return
        self._read_config(training.callbacks)
        session = self._early_session = open_session(self.job, **self._session_options)
        try:
            resumed = session._resume_early(initial_step=self._offer_own_checkpoint(session), **self._resume)
            self._skips_own_load = restores_all_parameters(session, resumed)
            if not self._skips_own_load:
                call_paused(load)  # `baftd run` has learned its limit from starts without a load
        except BaseException:
            self._close_early_session()
            raise

    def _offer_own_checkpoint(self, session: Session) -> int:
        step = int(self._config.runner_config.initial_step)
        session._own_checkpoint.offer(step, str(_internals.load_path(self._config)))
        return step

    def _get_session(self) -> Session:
        session = self._early_session or super()._get_session()
        self._early_session = None
        return session

    def _close_early_session(self) -> None:
        """Close the session if a failure has kept it from reaching a `Checkpointer`."""
        if self._early_session is not None:
            self._early_session.close()
            self._early_session = None

    # ------------------------------------------------------------ hooks called by Model

    def on_train_begin(self, run_context: Any, *args: Any, **kwargs: Any) -> None:
        """Raise UsageError unless the stock graph-mode trainer is calling. The PyNative one passes more arguments."""
        if args or kwargs or self._config is None:
            raise UsageError(
                "BaftCheckpoint supports only mindformers.Trainer, not the PyNative trainer (mindformers.pynative) or "
                "a trainer that creates its own Model.",
                hint="Train with mindformers.Trainer, or use baft_mindspore.BaftCallback(job=..., model=model).",
            )
        super().on_train_begin(run_context)

    def _sink_hint(self, size: int, sinks: int) -> str:
        return f"For more, set runner_config.sink_size: {size}"

    # ------------------------------------------------------------ resume

    def _restore_callbacks(self, run_context: Any) -> None:
        assert self.ckpt is not None
        if self._health_monitor is not None:
            follow_verdicts(self._health_monitor, self.ckpt._session)
        super()._restore_callbacks(run_context)
        if not self._intervals_are_saved:
            _internals.reset_intervals(run_context.original_args().list_callback, self._last_step_num)
        if self._health_monitor is not None:
            report_last_verdict(self._health_monitor, self.ckpt._session)

    def _replace_own_checkpoint(self, session: Session, files: OwnFiles) -> int:
        """Return the step of the checkpoint that stands in for MindFormers'. Raise UsageError if the job has none."""
        resumed = session._resume_early(**self._resume)
        if not restores_all_parameters(session, resumed):
            files.raise_problem(self.job)
        note = f"resuming from the job's checkpoint, because MindFormers cannot load its own: {files.problem}"
        self._log.warning("load_checkpoint_unusable", step=resumed.step, note=note)
        return resumed.step

    def _restore(self, ckpt: Checkpointer) -> int:
        own_step = self._offer_own_checkpoint(ckpt._session)
        own_path = _internals.load_path(self._config)
        own = ckpt._session._own_checkpoint
        if self._own_files is not None and self._own_files.problem:
            # Some ranks may have the loss scale of their file. With a step, it does not count as an edit.
            own_step = self._replace_own_checkpoint(ckpt._session, self._own_files)
        elif self._health_monitor is not None:
            ckpt._session._resume_early(initial_step=own_step, **self._resume)
            check_has_healthy_step(ckpt._session)
        step = ckpt.resume(keep=self._keep - {"epochs"}, initial_step=own_step, **self._resume)
        if ckpt.checkpoint_step is not None and own.choice == "own":
            note = f"resuming from {own_path}, which is newer than the job's checkpoint at step {ckpt.checkpoint_step}"
            self._log.warning("load_checkpoint_newer", step=step, note=note)
        elif ckpt.checkpoint_step is not None and own_path and own.choice == "saved":
            outcome = "was not loaded" if self._skips_own_load else "was loaded first"
            note = (
                f"resuming from the job's checkpoint instead of {own_path} (step {own_step}), which {outcome}. To "
                "start from that one, use a new job name"
            )
            self._log.warning("load_checkpoint_superseded", step=step, note=note)
        return step

    def place(
        self, epochs: int, params: Any, dataset: Any, initial_epoch: int, steps: int, *, sinks: bool = False
    ) -> int:
        """Move the dataset, the step counter and the monitors to the resumed step. Return the epoch to continue with.

        In sink mode an epoch is one sink: MindFormers has multiplied `epochs` by the number of sinks in the dataset,
        and `steps` is `sink_size`.
        """
        assert self.ckpt is not None
        data, callbacks = self.ckpt.data, params.list_callback
        data.resolve_import(steps)
        configured = Origin.from_config(self._config, int(dataset.get_init_step()), steps, sinks=sinks)
        origin = resolve_origin(configured, data.origin, data.trained, steps, sinks=sinks)
        is_same_origin = data.origin == origin.state_dict()
        moves_data = "loop_step" in data.origin and not is_same_origin
        if moves_data:
            self._accept_data_request(origin, epochs * steps)
        self._intervals_are_saved = is_same_origin and self.ckpt.checkpoint_step == self.ckpt.steps
        data.origin = origin.state_dict()
        done = data.trained - origin.initial_step
        if not sinks:
            data.locate(dataset, origin.init_step, origin.initial_step, epochs)
        epoch = (origin.loop_step + done - (0 if sinks else data.drift(origin.initial_step))) // steps
        stop_steps = [one.stop_step for one in callbacks if isinstance(one, TrainCallBack) and one.stop_step]
        if epoch >= epochs or any(done >= stop_step for stop_step in stop_steps) or self._stays_stopped(done):
            return epochs
        if sinks and ((origin.loop_step + done) % steps or (origin.init_step + done) % steps):
            raise UsageError(
                f"cannot resume at step {data.trained} with sink_size {steps}: sink mode starts only at a whole sink.",
                hint="Use the sink_size that the checkpoint was saved with, or sink_size: 1.",
            )

        # With cur_step_num counted from the origin, every callback sees the numbers of an uninterrupted run.
        self._last_step_num = params.cur_step_num = done
        self._final_step_num = epochs * steps - origin.loop_step
        params.epoch_num = epochs - origin.loop_step // steps
        self._epoch_offset = origin.init_step % steps
        _internals.set_initial_step(callbacks, origin.initial_step)
        self._undo_begin_hooks = self.ckpt.remember() if done or moves_data else None
        if sinks:
            data.epoch_steps = steps  # a new sink_size does not mean that the dataset changed
        self._seek(dataset, origin.init_step, done, steps, sinks=sinks)
        return epoch

    def _accept_data_request(self, origin: Origin, planned_batches: int) -> None:
        """Report that a new setting moves the data of an existing job. Raise UsageError if that cannot be intended."""
        assert self.ckpt is not None
        request = origin.data_request
        step = origin.initial_step
        if not 0 <= origin.init_step < planned_batches:
            raise UsageError(
                f"'{request}' is outside the {planned_batches} batches of this training.",
                hint="The value counts from the beginning of the data. Correct it, or raise runner_config.epochs.",
            )
        plan = self.ckpt._session._handshake.plan
        rollback_step = plan.rollback.shared_step if plan and plan.rollback else None
        if rollback_step is not None and step < rollback_step:
            raise UsageError(
                f"'{request}' would apply at step {step}, because step {rollback_step}, to which the job was rolled "
                "back, can no longer be restored.",
                hint=f"To skip the batches in between as well, run `baftd restore --job {self.job} --step {step}`.",
            )
        if self.ckpt.rank == 0:
            note = f"'{request}' applies once: step {step + 1} trains batch {origin.init_step + 1} of the data"
            self._log.warning("data_skipped", note=note)

    def nothing_left(self) -> None:
        """Finish a job whose steps were all trained by earlier runs."""
        assert self.ckpt is not None
        note = "a callback has ended this training" if self.ckpt.data.stop else "all steps are trained"
        self._log.warning("nothing_left", step=self.ckpt.steps, note=note)
        self.finish()


MindFormerRegister.register_cls(BaftCheckpoint, MindFormerModuleType.CALLBACK)
guard_search(BaftCheckpoint)


def _check_training(config: Any, callbacks: Sequence[Any]) -> None:
    """Raise UsageError if the run has state that BaftCheckpoint cannot save or restore."""
    loader = (config.train_dataset or {}).get("data_loader")
    if isinstance(loader, dict) and loader.get("streaming"):
        raise UsageError(
            f"{loader.get('type')} with streaming: True can resume only at the steps for which it wrote a state file.",
            hint="Set train_dataset.data_loader.streaming to False.",
        )
    migrations = [callback for callback in callbacks if isinstance(callback, ExpertMigrateCallback)]
    # In MindFormers 1.8, that callback only logs the load.
    if any(getattr(migration, "enable_expert_relocation", False) for migration in migrations):
        raise UsageError(
            "expert relocation keeps the placement of experts outside the parameters, where it is not saved.",
            hint="Set enable_expert_relocation to False.",
        )


def _on_own_load(load: Callable[[], None]) -> None:
    """Hand one of MindFormers' loads to the callback of the calling training. Evaluation and prediction have none."""
    if training := _internals.find_training():
        for callback in training.callbacks:
            if isinstance(callback, BaftCheckpoint):
                callback._load_unless_superseded(load, training)
                return
    load()


def _may_skip_load(training: _internals.Training) -> bool:
    """Return False if MindFormers must load whichever checkpoint wins. All ranks get the same answer."""
    model = training.model
    if not isinstance(model, _ResumableModel):
        return False
    if parallel_of(model.train_network).mode not in GRAPH_PARALLEL:
        return True
    # Compiling after the rendezvous could outlast the deadline of a load. An evaluation may read weights that are not
    # part of the training graph, which no rank saves.
    return model.is_built and not training.config.do_eval


class _ResumableModel(Model):  # type: ignore[misc]
    """The `Model` that the trainer creates once a `BaftCheckpoint` exists. It hands itself to that callback."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        disable_dataset_warmup(self)  # the trainer calls build() before train() to load a sharded checkpoint
        self.is_built = False
        if training := _internals.find_training():  # MindFormers loads its checkpoint next
            for callback in training.callbacks:
                if isinstance(callback, BaftCheckpoint) and callback._own_files is None:
                    callback._agree_on_own_checkpoint(training, self)

    def build(self, *args: Any, **kwargs: Any) -> None:
        super().build(*args, **kwargs)
        self.is_built = True

    def train(self, epoch: int, train_dataset: Any, callbacks: Any = None, *args: Any, **kwargs: Any) -> None:
        with ExitStack() as cleanup:
            for callback in callbacks if isinstance(callbacks, list) else ():
                if isinstance(callback, BaftCheckpoint):
                    cleanup.callback(callback._close_early_session)
                    callback.prepare(self, callbacks)
                    # The callback sets the epoch. Model.train would reject the initial_epoch of a finished run.
                    kwargs.pop("initial_epoch", None)
            super().train(epoch, train_dataset, callbacks, *args, **kwargs)
