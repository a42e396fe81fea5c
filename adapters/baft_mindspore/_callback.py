"""`Model.train` with a snapshot at every step: a callback, and what resumes a run in the middle of an epoch."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any

import mindspore as ms
from mindspore.train import Callback

from baft_client.source import Counters
from baft_mindspore import _seeds
from baft_mindspore._attach import attach, scalers_of
from baft_mindspore._checkpointer import Checkpointer
from baft_mindspore._counting import CountingCallbacks
from baft_mindspore._framework import OPTIMIZERS
from baft_mindspore._gate import insert_gates, remove_gates
from baft_mindspore._hyperparameters import parse_keep
from baft_mindspore._parallel import GRAPH_PARALLEL, parallel_of
from baftd.errors import UsageError
from baftd.telemetry import get_logger

if TYPE_CHECKING:
    from baftd.settings import Settings

__all__ = ["BaftCallback"]


class BaftCallback(Callback):  # type: ignore[misc]
    """Give it to `Model.train(callbacks=[...])` or `Model.fit`.

    With `model=` a run resumes by itself: parameters, optimizer, seeds, epoch and position in the data. It is then
    called behind all other callbacks; without, put it behind those that change parameters.
    """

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
        finish: bool = True,
        strict: bool | None = None,
        audit: int | None = None,
        settings: Settings | None = None,
    ) -> None:
        """job: name of the run. model: the `Model` that trains; needed to go on from a checkpoint.

        extra, stable, strategy, profile, strict, audit: as for `baft_mindspore.attach`.
        fresh, takeover, reshard, keep: as for `resume()`.
        finish: the job is done when `train` returns. False where `train` is called several times with this callback;
            call `finish()` then when the last one has returned.

        Raises UsageError where `model` is none.
        """
        super().__init__()
        self.job = job
        self.ckpt: Checkpointer | None = None
        """What it drives: counters, steps, save()."""
        self._extra = dict(extra or {})
        self._attach: dict[str, Any] = {
            "stable": stable, "strategy": strategy, "profile": profile, "strict": strict, "audit": audit,
            "settings": settings,
        }  # fmt: skip
        self._resume = {"fresh": fresh, "takeover": takeover, "reshard": reshard}
        self._keep = parse_keep(keep)
        self._finishes = finish
        self._over = False
        self._counters = Counters()
        self._calls = 0
        """Number of `train` calls so far, including those skipped because an earlier run completed them."""
        self._call_start = self._call_end = 0
        """The job's batch count at the start and at the planned end of the current call."""
        self._epoch_offset = 0
        """Batches of the call's first epoch that the script skipped with `set_init_step`."""
        self._seen = 0
        """`cur_step_num` at the last boundary."""
        self._unbegun: Callable[[], list[str]] | None = None
        """Undoes what other callbacks do to parameters as a resumed run begins: the run began long ago."""
        self._on_first_batch: Callable[[], None] | None = None
        self._network: Any = None
        self._log = get_logger("mindspore").bind(job=job)
        self._runs = model is not None
        if model is not None:
            _watch(model, self)

    # ------------------------------------------------------------ what Model calls

    def on_train_begin(self, run_context: Any) -> None:
        """Attach, where `model` has not told of the run before."""
        params = run_context.original_args()
        if self._runs:
            if self._on_first_batch is None:
                raise UsageError(
                    f"the BaftCallback of job {self.job} was created for another Model and cannot save this one.",
                    hint="Pass the Model that calls train() as model=. Give each Model its own callback and job name.",
                )
            self._unbegin()
            return
        first_call = self.ckpt is None
        self.begin_run(params)
        assert self.ckpt is not None
        if not first_call:
            return
        if self.ckpt.steps:
            raise UsageError(
                f"job {self.job} goes on from step {self.ckpt.steps}, and a callback alone cannot bring Model.train "
                "there.",
                hint="Write BaftCallback(job=..., model=model).",
            )
        self._epoch_offset = self.ckpt.data.pin_origin("init_step", int(params.train_dataset.get_init_step()))
        note = "checkpoints are saved, but a restart will fail until you write BaftCallback(job=..., model=model)"
        self._log.warning("no_model", note=note)

    def on_train_epoch_begin(self, run_context: Any) -> None:
        """The first epoch of a resumed run may have begun long ago, too."""
        params = run_context.original_args()
        if self._unbegun is not None and not self._between_epochs(params):
            self._unbegin()
        self._unbegun = None

    def on_train_step_begin(self, run_context: Any) -> None:
        """The step is launched."""
        if self._on_first_batch is not None:
            self._on_first_batch()
            self._on_first_batch = None
        if self.ckpt is not None:
            self.ckpt.launch()

    def on_train_step_end(self, run_context: Any) -> None:
        """The boundary; of an epoch's last step behind what is done at the end of the epoch (evaluation, callbacks that
        change the learning rate), so that a run that dies in between does not go on without it."""
        params = run_context.original_args()
        if not self._between_epochs(params):
            self._pass(params)

    def on_train_epoch_end(self, run_context: Any) -> None:
        """The boundary of its last step."""
        self._pass(run_context.original_args())

    def _between_epochs(self, params: Any) -> bool:
        # batch_num is the sink size that was asked for, also where nothing sinks (CPU).
        steps = 0 if self.ckpt is None else self.ckpt.epoch_steps
        return (self._epoch_offset + int(params.cur_step_num)) % (steps or int(params.batch_num)) == 0

    def _pass(self, params: Any) -> None:
        now = int(params.cur_step_num)
        if self.ckpt is not None and now > self._seen:
            self.ckpt.step(now - self._seen)
        self._seen = now

    def on_train_end(self, run_context: Any) -> None:
        """The run is over."""
        if self._finishes:
            self.finish()

    def __exit__(self, *error: Any) -> None:
        kind: type[BaseException] | None = error[0] if error else None
        if kind is not None:
            self._end(*error)

    # ------------------------------------------------------------ a run

    @property
    def counters(self) -> Counters:
        """What has been copied, sealed, skipped and torn."""
        return self._counters if self.ckpt is None else self.ckpt.counters

    def finish(self) -> None:
        """The job is done: its last step is made durable, where there is a durable tier, and the slots are freed."""
        self._end(None, None, None)

    def _end(self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None) -> None:
        ckpt, self.ckpt = self.ckpt, None
        if self._network is not None:
            remove_gates(self._network)
            self._network = None
        if ckpt is not None:
            self._over = True
            try:
                ckpt.__exit__(kind, value, trace)
            finally:
                self._counters = ckpt.counters

    def begin_run(self, params: Any) -> None:
        """A call of `train` begins; attaches and resumes in the first one. `params`: as callbacks see them."""
        self._seen = int(params.cur_step_num)
        if self._over:
            raise UsageError(
                f"job {self.job} was finished by the call of train() before this one.",
                hint="Where train() is called several times, write BaftCallback(..., finish=False).",
            )
        if self.ckpt is not None:
            return
        network = params.train_network
        optimizers = _optimizers(params.optimizer, network)
        extra = scalers_of(network) | self._extra
        ckpt = attach(network, optimizers, job=self.job, extra=extra, launches=False, **self._attach)
        try:
            if ms.get_context("mode") == ms.GRAPH_MODE and ms.get_context("device_target") == "CPU":
                for number, optimizer in enumerate(optimizers):
                    insert_gates(network, optimizer, ckpt.gate(number))
                self._network = network
            ckpt.callbacks = CountingCallbacks(params.list_callback)
            if ckpt.resume(keep=self._keep, **self._resume):
                self._unbegun = ckpt.remember()
            if _seeds.fix_data_seed(ckpt.incarnation):
                note = "data sets had no seed: they have one now, so that a resumed run can shuffle alike"
                self._log.info("data_seed", note=note)
        except BaseException:
            ckpt.close()
            raise
        self.ckpt = ckpt

    def nothing_left(self) -> None:
        """All epochs of a call of `train` were trained by earlier starts."""
        step = 0 if self.ckpt is None else self.ckpt.steps
        note = "all epochs are trained"
        if self._finishes:
            note += ". If the script calls train() several times, share one BaftCallback(..., finish=False)"
        self._log.warning("nothing_left", step=step, note=note)
        if self._finishes:
            self.finish()

    def say_sinks(self, steps: int) -> None:
        """One launch runs so many steps, and callbacks are called once for it."""
        note = f"a snapshot is taken every {steps} steps at the most; train(sink_size=1) makes each step one"
        self._log.warning("sinks", sink_size=steps, note=note)

    def place(
        self, epochs: int, params: Any, dataset: Any, initial_epoch: int, steps: int, *, sinks: bool = False
    ) -> int:
        """Skip the batches of this `train` call that are already trained, and return the epoch to continue with.

        `steps` is the number of steps per epoch. `sinks` is True in dataset sink mode.
        """
        assert self.ckpt is not None
        data = self.ckpt.data
        start = int(dataset.get_init_step())
        if not self._calls:
            data.resolve_import(steps)
            start = data.pin_origin("init_step", start)
            initial_epoch = data.pin_origin("initial_epoch", initial_epoch)
        elif data.trained < self._call_end:
            data.stopped[str(self._calls - 1)] = data.trained - self._call_start
            self._call_end = data.trained
        self._epoch_offset = 0 if sinks else start % steps  # MindSpore rounds init_step down to a whole sink
        length = data.stopped.get(str(self._calls), max(0, (epochs - initial_epoch) * steps - self._epoch_offset))
        self._calls += 1
        self._call_start, self._call_end = self._call_end, self._call_end + length
        done = data.trained - self._call_start
        if done >= length:
            self._unbegin()
            return epochs
        self._on_first_batch = data.seek(dataset, start, done, steps)
        if done:
            self._seen = params.cur_step_num = done
            initial_epoch += (self._epoch_offset + done) // steps
            params.epoch_num = epochs - initial_epoch
        else:
            self._unbegun = None
        return initial_epoch

    def _unbegin(self) -> None:
        if self._unbegun is not None and (names := self._unbegun()):
            note = "the script or a callback changed these after the resume; they were reset to the checkpoint's values"
            self._log.warning("put_back", names=",".join(names), note=note)


def _optimizers(given: Any, network: Any) -> list[Any]:
    """The optimizer that `Model` was given, or those within a ready cell that trains a step."""
    if given is not None:
        return [given]
    found = [cell for _, cell in network.cells_and_names() if isinstance(cell, OPTIMIZERS)]
    if not found:
        raise UsageError(
            f"{type(network).__name__} holds no mindspore.nn.Optimizer, so nobody knows when parameters change.",
            hint="Give Model(optimizer=...) one, or use baft_mindspore.attach() in a loop of your own.",
        )
    return found


def _watch(model: Any, callback: BaftCallback) -> None:
    """Have `callback` told before `model` makes the iterator of a run's data, which then stands where it stands."""
    for name in ("_train_process", "_train_dataset_sink_process"):
        process = getattr(model, name, None)
        if process is None:
            raise UsageError(f"model is a {type(model).__name__}, not a mindspore.train.Model.")
        setattr(model, name, _placed(model, process, callback, sinks=name == "_train_dataset_sink_process"))


def _placed(model: Any, process: Callable[..., None], callback: BaftCallback, *, sinks: bool) -> Callable[..., None]:
    """`process` of `model`, beginning where the job stands."""

    def placed(epoch: int, train_dataset: Any, list_callback: Any = None, cb_params: Any = None, *rest: Any) -> None:
        if callback not in cb_params.list_callback:
            process(epoch, train_dataset, list_callback, cb_params, *rest)
            return
        at = 1 if sinks else 0  # behind sink_size
        more = [*rest, *([-1, 0] if sinks else [0])[len(rest) :]]
        if parallel_of(cb_params.train_network).mode in GRAPH_PARALLEL:
            # How the network is cut, and with it the parameters, comes about when it is compiled.
            model.build(train_dataset, sink_size=more[0] if sinks else -1, epoch=epoch, sink_mode=sinks)
        callback.begin_run(cb_params)
        order = list_callback._callbacks
        order.sort(key=lambda one: one is callback)
        steps = int(train_dataset.get_dataset_size())
        if sinks and more[0] > 0:
            steps = more[0]  # so many make an epoch then, whatever the data set has
        if sinks and steps > 1:
            callback.say_sinks(steps)
        more[at] = callback.place(epoch, cb_params, train_dataset, more[at], steps, sinks=sinks)
        if more[at] < epoch:
            process(epoch, train_dataset, list_callback, cb_params, *more)
        else:
            callback.nothing_left()

    return placed
