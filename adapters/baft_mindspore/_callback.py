"""Checkpoint `Model.train` with a callback that can resume in the middle of an epoch."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any

import mindspore as ms
from mindspore.train import Callback, EarlyStopping, ModelCheckpoint, RunContext

from baft_client.adapter._unsaved.framework import NEW_JOB_NAME
from baft_client.adapter.overrides import NOT_SAVED, describe_overrides, saved_names
from baft_client.policy import Finding
from baft_client.process import sigterm
from baft_client.session import Session
from baft_client.source import Counters, DeviceCounters
from baft_mindspore._attach import attach_to_session, open_session, scalers_of
from baft_mindspore._checkpointer import Checkpointer
from baft_mindspore._gate import insert_gates, remove_gates
from baft_mindspore._launch.native import install_if_enabled
from baft_mindspore._model_patch import (
    find_training_model,
    launches_whole_sinks,
    patch_model,
    start_inside_sink,
    suggest_sink_size,
)
from baft_mindspore._pauses import install_pauses
from baft_mindspore._rollback import check_step_number, refuse_in_process_recovery
from baft_mindspore._skip import HostSkipper, SinkSkipper, parse_skip_steps
from baft_mindspore._state import compile_cache
from baft_mindspore._state._stop import describe_stop, is_binding
from baft_mindspore._state.hyperparameters import parse_keep
from baft_mindspore._state.iterator_seeds import choose_data_seed
from baft_mindspore._train_calls import ScriptState, TrainCalls
from baft_mindspore._util.framework import OPTIMIZERS, is_warmed_up
from baftd.errors import UsageError
from baftd.telemetry import get_logger
from baftd.text.display import join_limited

if TYPE_CHECKING:
    from baftd.settings import Settings

__all__ = ["BaftCallback", "find_optimizers"]

_RESTORED_INFO = ("epoch_num", "step_num", "global_step", "global_batch_size", "loss_scale")
"""The entries of `append_info` that MindSpore and MindFormers fill in from state that is saved."""


class BaftCallback(Callback):  # type: ignore[misc]
    """Checkpoints a `Model.train` or `Model.fit` run.

    A restarted script resumes automatically: the parameters, optimizer, seeds, epoch, data position and the state of
    the other callbacks are restored. The callback runs after all other callbacks, wherever it is listed.

    Example:
        model = mindspore.Model(network, loss_fn, optimizer)
        model.train(epochs, dataset, callbacks=[BaftCallback(job="pangu", model=model)])
    """

    _process_counters: tuple[str, ...] = ()
    """Counters of the framework's callbacks that describe the process, and must not be restored."""

    def __init__(
        self,
        job: str,
        model: Any = None,
        *,
        extra: Mapping[str, Any] | None = None,
        stable: Sequence[str] = (),
        strategy: str | Path | Sequence[str | Path] | None = None,
        profile: str | Path | None = None,
        fresh: bool = False,
        takeover: bool = False,
        reshard: bool = False,
        keep: str | Iterable[str] = (),
        initial_step: int = 0,
        skip_steps: range | Iterable[range] | None = None,
        finish: bool = True,
        strict: bool | None = None,
        audit: int | None = None,
        settings: Settings | None = None,
    ) -> None:
        """Create the callback. It attaches to the daemon when training begins.

        Args:
            job: Name of the job. A restart with the same name resumes from the job's checkpoints.
            model: The `Model` whose `train()` or `fit()` gets this callback. By default it is the first one that does.
                A script that calls `model.build()` with data sinking must pass it, and create the callback first.
            extra: Other state to save, by name. See `attach`.
            stable: Patterns for frozen parameters, which are then copied in the background. See `attach`.
            strategy: Strategy files, if the compiled network does not expose its sharding. See `attach`.
            profile: Profiler output from an earlier run, used to estimate idle time. See `attach`.
            fresh: Start from step 0 even if the job has checkpoints.
            takeover: Fence a previous run of the job that is still alive, instead of waiting for it.
            reshard: Accept a checkpoint saved with a different world size or layout, and reshard it.
            keep: Hyperparameters ("lr", "momentum", "loss_scale") for which an edited value always replaces the saved
                one. "epochs" confirms that a changed number of epochs still counts from the start of the job.
            initial_step: Steps that the network has already completed, because the script loaded a checkpoint of its
                own. A new job continues after that many batches. `train()` must get the total number of epochs.
            skip_steps: Steps whose batches are not trained, such as `range(2001, 2101)` after a loss spike. The job's
                first step is 1, and skipped steps still count. With data sinking, a range must consist of whole sinks.
                Pass the same value on all ranks.
            finish: If True, the job finishes when `train()` returns. Pass False to use this callback in several
                `train()` calls, and call `finish()` after the last one.
            strict: If True, snapshot errors are raised instead of only logged. None uses the setting.
            audit: Compare every byte of every N-th snapshot with the live tensors. None uses the setting.
            settings: Settings to use instead of those from the environment and baftd.toml.

        Raises:
            UsageError: `model` is not a `mindspore.train.Model`, `keep` has an unknown name, `skip_steps` is invalid,
                or `MS_ENABLE_TFT` enables in-process recovery.
        """
        refuse_in_process_recovery()  # not only in attach(): the recovery would hide an error inside Model.train
        super().__init__()
        install_pauses()
        self.job = job
        self.ckpt: Checkpointer | None = None
        """The `Checkpointer` of the current run, with `counters`, `steps` and `save()`. None before and after the
        run.
        """
        self._extra = dict(extra or {})
        self._attach: dict[str, Any] = {
            "stable": stable, "strategy": strategy, "profile": profile, "settings": settings,
        }  # fmt: skip
        self._session_options: dict[str, Any] = {"strict": strict, "audit": audit, "settings": settings}
        self._resume: dict[str, Any] = {"fresh": fresh, "takeover": takeover, "reshard": reshard}
        self._keep = parse_keep(keep, also=("epochs",))
        self._initial_step = initial_step
        self._skip_steps = parse_skip_steps(skip_steps)
        self._sink_skipper: SinkSkipper | None = None
        self._auto_finish = finish
        self._finished = False
        self._counters, self._device_counters = Counters(), DeviceCounters()
        self._calls: TrainCalls | None = None
        self._final_step_num: int | None = None
        """`cur_step_num` at the planned end of the current call, if it is known."""
        self._call_begin = 0
        """The job's batch count at the start of the current call."""
        self._epoch_offset = 0
        """Batches of the call's first epoch that the script skipped with `set_init_step`."""
        self._last_step_num = 0
        """`cur_step_num` at the last step boundary."""
        self._undo_begin_hooks: Callable[[], list[str]] | None = None
        """Reverts the parameter changes that other callbacks make when training begins, which a resumed run must
        skip.
        """
        self._revert_callbacks: Callable[[], None] = lambda: None
        self._on_first_batch: ExitStack | None = None
        self._shorten_sink: Callable[[], None] | None = None
        self._network: Any = None
        self._log = get_logger("mindspore").bind(job=job)
        self._model: Any = None
        install_if_enabled(settings)  # before the model is built
        if model is not None:
            self._bind(model)

    def _bind(self, model: Any) -> None:
        patch_model(model, self)
        self._model = model

    def _find_model(self) -> Any:
        """Return the model of a callback that was given none, or None."""
        return find_training_model()

    # ------------------------------------------------------------ hooks called by Model

    def __enter__(self) -> BaftCallback:
        # No hook will do: by `on_train_begin`, the model has fixed its first epoch and created its data iterator.
        if self._model is None and (model := self._find_model()) is not None:
            self._bind(model)
        return self

    def on_train_begin(self, run_context: Any) -> None:
        """Revert other callbacks' start-up changes, and restore their state. The patched model has already resumed."""
        if self._model is None:
            raise UsageError(
                f"the BaftCallback of job {self.job} was not called by a Model, so it could not resume training.",
                hint="Do not call its hooks from other code, but list it in `callbacks` of Model.train() or fit().",
            )
        if self._on_first_batch is None:
            raise UsageError(
                f"the BaftCallback of job {self.job} belongs to another Model and cannot save this one.",
                hint="Pass the Model that calls train() as model=. Give each Model its own callback and job name.",
            )
        self._undo_startup_changes()
        self._restore_callbacks(run_context)
        if self._undo_begin_hooks is not None and self.ckpt is not None:
            self._revert_callbacks = self.ckpt.callbacks.remember()
        if self.ckpt is not None and self.ckpt.data.stop:  # only the rest of a sink is left
            run_context.request_stop()
        if self._sink_skipper is not None:
            self._sink_skipper.on_train_begin()

    def on_train_epoch_begin(self, run_context: Any) -> None:
        """Revert other callbacks' epoch-begin changes if the run resumes in the middle of an epoch."""
        params = run_context.original_args()
        if self._undo_begin_hooks is not None and not self._between_epochs(params):
            self._undo_startup_changes()
            self._revert_callbacks()
        self._undo_begin_hooks, self._revert_callbacks = None, lambda: None

    def on_train_step_begin(self, run_context: Any) -> None:
        """Record that the step is being launched."""
        check_step_number(self._last_step_num, int(run_context.original_args().cur_step_num))
        if self._shorten_sink is not None:
            self._shorten_sink()
        self._end_seek()
        if self.ckpt is not None:
            self.ckpt.launch()

    def on_train_step_end(self, run_context: Any) -> None:
        """Mark a step boundary, except after the last step of an epoch.

        That boundary is deferred until after the end-of-epoch work (evaluation, learning rate callbacks), so that a run
        that dies in between does not resume without it.
        """
        params = run_context.original_args()
        if run_context.get_stop_requested():
            if not params.dataset_sink_mode:
                self._record_unfinished_epoch(params)
                return
            self._record_stop(params, -int(params.cur_step_num) % int(params.batch_num))  # a sink runs to its end
        if not self._between_epochs(params):
            self._step_boundary(params)

    def on_train_epoch_end(self, run_context: Any) -> None:
        """Mark the step boundary of the epoch's last step, unless it is the last step of the call."""
        params = run_context.original_args()
        if self._is_final_step(params) or run_context.get_stop_requested() or self._has_only_skipped(params):
            return
        self._step_boundary(params)
        if self._sink_skipper is not None:
            self._sink_skipper.on_sink_end(self._model, partial(self._seek_ahead, params))

    def _has_only_skipped(self, params: Any) -> bool:
        """Return True if no step has run since the last boundary. Skipped steps become part of the next one."""
        return self.ckpt is not None and int(params.cur_step_num) - self._last_step_num == self.ckpt._skipped_steps

    def _is_final_step(self, params: Any) -> bool:
        if self.ckpt is None or not self._between_epochs(params):
            return False
        now = int(params.cur_step_num)
        return now - self.ckpt.data.drift(self._call_begin, now - self._last_step_num) == self._final_step_num

    def _record_stop(self, params: Any, remaining: int = 0) -> None:
        if self.ckpt is not None:
            end = self._call_begin + int(params.cur_step_num) + remaining
            if not (data := self.ckpt.data).stop:
                data.stop_record = data.stop_record | describe_stop(params.list_callback)
            data.stop = {"begin": self._call_begin, "end": end}

    def _record_unfinished_epoch(self, params: Any) -> None:
        """Keep what a run that trains on needs, because MindSpore is about to call the hooks for the epoch's end."""
        if (ckpt := self.ckpt) is not None and not self._between_epochs(params):
            ckpt.data.stop_record = {
                "callbacks": ckpt.callbacks.state(),
                "options": ckpt._hyperparameters.current_options(),
            }

    def _between_epochs(self, params: Any) -> bool:
        if self.ckpt is not None and (ends_epoch := self.ckpt.data.ends_epoch()) is not None:
            return ends_epoch
        # batch_num is the requested sink size, even where data sinking is unavailable (CPU).
        steps = 0 if self.ckpt is None else self.ckpt.epoch_steps
        return (self._epoch_offset + int(params.cur_step_num)) % (steps or int(params.batch_num)) == 0

    def _step_boundary(self, params: Any) -> None:
        now = int(params.cur_step_num)
        check_step_number(self._last_step_num, now)
        if self.ckpt is not None and now > self._last_step_num:
            self.ckpt._overflow_watch.on_outputs(params.get("net_outputs"))
            self.ckpt.step(now - self._last_step_num)
        self._last_step_num = now

    def on_train_end(self, run_context: Any) -> None:
        """Mark the last step boundary, and finish the job unless the callback was created with `finish=False`.

        The boundary is deferred until now so that a run that dies while another callback exports the final model still
        has a step to train, and exports it again.
        """
        if run_context.get_stop_requested():
            self._record_stop(run_context.original_args())
        self._step_boundary(run_context.original_args())
        if self._auto_finish:
            self.finish()
        elif self.ckpt is not None:
            self.ckpt.data.release()
            self.ckpt.callbacks.state()  # notice this call's changes before the next one takes a new baseline
            if self.ckpt.data.stop:  # from an earlier step, a callback that watches the clock would not stop again
                self.ckpt._force_snapshot(None)

    def __exit__(self, *error: Any) -> None:
        kind: type[BaseException] | None = error[0] if error else None
        self._end_seek()
        if kind is not None:
            self._end(*error)

    # ------------------------------------------------------------ run lifecycle

    @property
    def counters(self) -> Counters:
        """Return the snapshot counters: copied, sealed, skipped and torn. They stay available after the run."""
        return self._counters if self.ckpt is None else self.ckpt.counters

    @property
    def device_counters(self) -> DeviceCounters:
        """Return the statistics on copies from the device. They stay available after the run."""
        return self._device_counters if self.ckpt is None else self.ckpt.device_counters

    def finish(self) -> None:
        """Finish the job: make its last step durable if a durable tier is configured, and free its slots."""
        self._end(None, None, None)

    def _end(self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None) -> None:
        ckpt, self.ckpt = self.ckpt, None
        if self._network is not None:
            remove_gates(self._network)
            self._network = None
        if ckpt is not None:
            self._finished = True
            ckpt.data.release()
            try:
                ckpt.__exit__(kind, value, trace)
            finally:
                self._counters, self._device_counters = ckpt.counters, ckpt.device_counters

    def begin_run(self, params: Any) -> None:
        """Start a `train()` call. The first call attaches and resumes. `params` is MindSpore's callback parameters."""
        self._last_step_num = int(params.cur_step_num)
        if self._finished:
            raise UsageError(
                f"job {self.job} was already finished by the previous call of train().",
                hint="To call train() several times, use BaftCallback(..., finish=False).",
            )
        if self.ckpt is not None:
            if self.ckpt.data.stop:
                sigterm._refuse_next_training(self.job)
            return
        ckpt = self._connect(params)
        if ckpt is None:
            return
        try:
            saved = [one.parameter for one in ckpt._registry.found]
            for note in _find_additions(params.list_callback, saved, self._extra):
                self._log.warning(NOT_SAVED, note=note)
            weights = [one.parameter for one in ckpt._parameters.named if one.updated and one.weight]
            script = ScriptState.read(ckpt.updates, weights)
            self._calls = TrainCalls(
                ckpt.data, script, self._log, keep_epochs="epochs" in self._keep, single=self._auto_finish
            )
            if self._restore(ckpt):
                self._undo_begin_hooks = ckpt.remember()
            choose_data_seed(ckpt.incarnation)
        except BaseException:
            ckpt.close()
            raise
        self.ckpt = ckpt

    def _connect(self, params: Any) -> Checkpointer | None:
        """Attach to the daemon and gate the updates. A subclass returns None to let `Model` train without baftd."""
        network = params.train_network
        optimizers = find_optimizers(params.optimizer, network)
        extra = scalers_of(network) | self._extra
        ckpt = attach_to_session(self._get_session, network, optimizers, extra=extra, launches=False, **self._attach)
        try:
            compiled_on_cpu = ms.get_context("mode") == ms.GRAPH_MODE and ms.get_context("device_target") == "CPU"
            # A cached graph would call the gate at the address that it had in the process that compiled it.
            if compiled_on_cpu and not ckpt.has_launch_gate and not compile_cache.is_enabled():
                self._network = network
                for number, optimizer in enumerate(optimizers):
                    insert_gates(network, optimizer, ckpt.gate(number))
        except BaseException:
            ckpt.close()
            raise
        return ckpt

    def _get_session(self) -> Session:
        return open_session(self.job, **self._session_options)

    def _restore(self, ckpt: Checkpointer) -> int:
        """Load the job's checkpoint and return its step."""
        ckpt._session._own_checkpoint.count = ckpt.updates
        step = ckpt.resume(keep=self._keep - {"epochs"}, initial_step=self._initial_step, **self._resume)
        if step and ckpt.checkpoint_step is None:  # `initial_step` includes whatever the script skips itself
            ckpt.data.origin = {"init_step": 0, "initial_epoch": 0}
        return step

    def _restore_callbacks(self, run_context: Any) -> None:
        """Start tracking the other callbacks, and give them the state that the checkpoint has for them."""
        assert self.ckpt is not None
        others = [one for one in run_context.original_args().list_callback if not isinstance(one, BaftCallback)]
        saved = [self, *self._extra.values()]
        self.ckpt.callbacks.begin(run_context, others, saved=saved, ignored=self._process_counters)

    def nothing_left(self) -> None:
        """Handle a `train()` call whose epochs were all trained by earlier runs."""
        step = 0 if self.ckpt is None else self.ckpt.steps
        note = "all epochs are trained"
        if self.ckpt is not None and self.ckpt.data.stop:
            note = "a callback ended this training before the restart. To train on, launch the job again"
        elif self._auto_finish:
            note += ". If the script calls train() several times, share one BaftCallback(..., finish=False)"
        self._log.warning("nothing_left", step=step, note=note)
        if self._auto_finish:
            self.finish()

    def say_sinks(self, steps: int, *, epochs: int = 0, batches: int = 0) -> None:
        """Warn that data sinking runs `steps` steps per launch, and calls the callbacks only once for them.

        `epochs` is the call's `epoch` argument, and `batches` the size of its dataset.
        """
        if steps == batches:  # Model.train has replaced -1
            size = suggest_sink_size(steps)
            limit = f"with sink_size=-1, one launch runs a whole epoch ({steps} steps), so there is at most one"
            limit += " snapshot per epoch"
        else:
            size, limit = 1, f"with data sinking, a snapshot is taken at most every {steps} steps"
        self._log.warning("sinks", sink_size=steps, note=f"{limit}. {self._sink_hint(size, epochs * steps // size)}")

    def _sink_hint(self, size: int, sinks: int) -> str:
        hint = f"For more, pass sink_size={size}. `epoch` then counts sinks"
        return f"{hint}, so the same training is train({sinks}, ..., sink_size={size})" if sinks else hint

    def place(
        self, epochs: int, params: Any, dataset: Any, initial_epoch: int, steps: int, *, sinks: bool = False
    ) -> int:
        """Skip the batches of this `train` call that are already trained, and return the epoch to continue with.

        `steps` is the number of steps per epoch. `sinks` is True in dataset sink mode.
        """
        assert self.ckpt is not None
        assert self._calls is not None
        loops = sinks and launches_whole_sinks()
        self.ckpt._note_dataset(dataset)
        position = self._calls.place(epochs, initial_epoch, dataset, steps, sinks=sinks, loops=loops)
        done, self._epoch_offset = position.done, position.offset
        self._final_step_num = position.length - position.drift
        if done >= position.length or self._stays_stopped(done):
            self._undo_startup_changes()
            if done <= position.length:  # the script may read its callbacks' results
                self._restore_callbacks(RunContext(params))
            return epochs
        self._last_step_num = params.cur_step_num = done
        self._sink_skipper = None
        ahead = 0
        if self._skip_steps and sinks:
            self._sink_skipper = SinkSkipper(self._skip_steps, self.ckpt, params, self._log, length=position.length)
            ahead = self._sink_skipper.skip()
        self._seek(dataset, position.start, done, steps, sinks=sinks, ahead=ahead)
        if self._skip_steps and not sinks:
            HostSkipper(self._skip_steps, self.ckpt, params, self._log).install(dataset)
        if sinks and (done + ahead) % steps:
            self._shorten_sink = start_inside_sink(dataset, params, done % steps)
        if not done:
            self._undo_begin_hooks = None
            self.ckpt.callbacks.load(None)
        params.epoch_num = epochs - position.initial_epoch
        return position.initial_epoch + (position.offset + done + ahead - position.drift) // steps

    def _stays_stopped(self, done: int) -> bool:
        """Return True if a callback has ended this call after `done` steps. Forget a stop that no longer holds."""
        assert self.ckpt is not None
        data = self.ckpt.data
        is_this_call = data.stop.get("begin") == data.trained - done and data.trained <= data.stop["end"]
        if not (is_this_call and is_binding(data.stop_record)):
            if is_this_call and "options" in data.stop_record:
                self._undo_startup_changes()
                self.ckpt.callbacks.load(data.stop_record["callbacks"])
                self.ckpt._hyperparameters.revert(data.stop_record["options"])
                self._undo_begin_hooks = self.ckpt.remember()
            data.stop, data.stop_record = {}, {}
        return data.stop.get("end") == data.trained

    def _seek(self, dataset: Any, start: int, done: int, steps: int, *, sinks: bool, ahead: int = 0) -> None:
        """Make `dataset` begin `done + ahead` batches after batch `start`. Raise UsageError if it is being read."""
        assert self.ckpt is not None
        if is_warmed_up(dataset):
            reason = "Model.build() has already started sending the dataset to the device"
            hint = "Create the BaftCallback before calling model.build(), and pass it model=."
            if start + done != int(dataset.get_init_step()):
                raise UsageError(f"cannot resume the data at batch {start + done}: {reason}.", hint=hint)
            finding = Finding("loader_not_saved", "dataset", f"a restart will fail because {reason}", hint[:-1])
            if self.ckpt._policy.judge(finding):
                self._log.warning("dataset_started", note=f"{finding.problem}. {hint}")
        self._call_begin = self.ckpt.data.trained - done
        self._on_first_batch = self.ckpt.data.seek(dataset, start, done, steps, sinks=sinks, ahead=ahead)

    def _seek_ahead(self, params: Any, count: int) -> None:
        """Make the device queue of a running call start again, `count` batches after the last trained one."""
        dataset = params.train_dataset
        start = int(dataset.get_init_step())
        self._seek(dataset, start, self._last_step_num, int(params.batch_num), sinks=True, ahead=count)

    def _end_seek(self) -> None:
        pending, self._on_first_batch, self._shorten_sink = self._on_first_batch, None, None
        if pending is not None:
            pending.close()

    def _undo_startup_changes(self) -> None:
        if self._undo_begin_hooks is not None and (names := self._undo_begin_hooks()):
            note = "the script or a callback changed these after the resume; they were reset to the checkpoint's values"
            self._log.warning("put_back", names=join_limited(names, separator=","), note=note)


def find_optimizers(given: Any, network: Any) -> list[Any]:
    """Return the optimizer passed to `Model`, or else the optimizers inside a custom train-step cell."""
    if given is not None:
        return [given]
    found = [cell for _, cell in network.cells_and_names() if isinstance(cell, OPTIMIZERS)]
    if not found:
        raise UsageError(
            f"{type(network).__name__} holds no mindspore.nn.Optimizer, so parameter updates cannot be detected.",
            hint="Pass one to Model(optimizer=...), or use baft_mindspore.attach() in a custom training loop.",
        )
    return found


def _find_additions(callbacks: Sequence[Any], tensors: Collection[Any], extra: Mapping[str, Any]) -> Iterator[str]:
    """Yield a message for the state that snapshots lack, and that `ModelCheckpoint` writes or `EarlyStopping` keeps.

    `tensors` are the tensors that snapshots hold.
    """
    saved = set(map(id, tensors))
    known = {*_RESTORED_INFO, *saved_names(extra)}
    for callback in callbacks:
        if isinstance(callback, EarlyStopping) and callback.restore_best_weights:
            yield (
                f"baftd does not save the best weights that {type(callback).__name__} keeps for restore_best_weights, "
                "so after a restart it can return only to weights that it has seen since. Write them to a file instead"
            )
        if not isinstance(callback, ModelCheckpoint):
            continue
        owner, config = type(callback).__name__, callback._config
        if problem := describe_overrides(callback, r"save|append_dict", ("mindspore", "mindformers")):
            yield f"{problem}. Pass such state in extra={NEW_JOB_NAME}"
        network = config.saved_network
        if network is not None and any(id(parameter) not in saved for parameter in network.get_parameters()):
            yield (
                f"the saved_network of {owner} ({type(network).__name__}) has parameters that baftd does not save. "
                "Pass it as extra={'name': network}"
            )
        info = config.append_dict or {}
        if names := [name for name in info if name not in known and id(info[name]) not in saved]:
            yield (
                f"baftd does not save {', '.join(names)} from the append_info of {owner}. Pass the values that change "
                "during training in extra= with the same keys" + NEW_JOB_NAME
            )
