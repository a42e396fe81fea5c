"""The `Checkpointer` that `baft_mindspore.attach()` returns."""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from threading import get_ident
from typing import Any
from weakref import WeakSet, ref

import mindspore as ms

from baft_client._body_checkpointer import BodyCheckpointer
from baft_client.adapter._last_step import ROUNDING_ULPS
from baft_client.adapter._omissions import Omissions
from baft_client.adapter._requires_grad import RequiresGrad, decode_changes
from baft_client.adapter._unsaved.framework import NEW_JOB_NAME
from baft_client.adapter._unsaved.search import SavedObjects, UnsavedStateSearch
from baft_client.adapter._unsaved.start_over import OPENING
from baft_client.adapter.epoch_work import EPOCH_WORK
from baft_client.adapter.extra import TRAINING_RECORD, ExtraState
from baft_client.adapter.loading import (
    Put,
    check_entries_match,
    load_own_shard,
    load_resharded,
    read_aux_states,
)
from baft_client.adapter.loop_body import Batches, BodyEnd, LoopBody
from baft_client.adapter.release_checks import report_if_untested
from baft_client.device import script_errors
from baft_client.loop import CaptureReason
from baft_client.restore.checkpoint_reader import SavedShards
from baft_client.session import Session
from baft_client.source import Outcome, Resumed, Source
from baft_mindspore._epoch_calls import EpochCalls
from baft_mindspore._launch.blocking import BlockingReporter
from baft_mindspore._launch.gate import LaunchGate, in_launch_callback
from baft_mindspore._launch.graphs import watch_graphs
from baft_mindspore._layout.group import any_rank
from baft_mindspore._rollback import check_step_count
from baft_mindspore._script_checks import ScriptChecks
from baft_mindspore._state import seeds, sharing
from baft_mindspore._state._data_warnings import DataLog
from baft_mindspore._state._unpositioned import UnpositionedDatasets
from baft_mindspore._state.aux_state import FORMAT, AuxState, read_aux_state, reshard_aux_state
from baft_mindspore._state.callbacks import CallbackState
from baft_mindspore._state.cell_attributes import CellAttributes
from baft_mindspore._state.data import DataPosition
from baft_mindspore._state.data_seed import DATA_SEED
from baft_mindspore._state.epoch_state import EpochState, find_schedulers
from baft_mindspore._state.hyperparameters import Hyperparameters, parse_keep
from baft_mindspore._state.iterator_seeds import choose_data_seed
from baft_mindspore._state.overflows import OverflowWatch, find_loss_scales
from baft_mindspore._state.parameters import Parameters
from baft_mindspore._state.registry import StateRegistry
from baft_mindspore._state.transient import find_carried_gradients
from baft_mindspore._state.unsaved import MindSporeObjects, find_random_operators
from baft_mindspore._state.updates import OptimizerUpdates
from baft_mindspore._util.framework import wait_for_device
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.errors import UsageError

__all__ = ["Checkpointer"]

_ATTACHED: WeakSet[Checkpointer] = WeakSet()
"""The open checkpointers of this process. What one of them saves is not unsaved state for another."""


class Checkpointer(BodyCheckpointer):
    """Saves and restores the state of a MindSpore training loop. Create it with `attach()`.

    Call `resume()` once before the loop, and `step()` at the end of every training step. Snapshot errors are logged and
    do not interrupt training, unless the job is `strict`.

    A snapshot is copied concurrently with the next forward and backward pass only if there is a *gate*: a hook or graph
    operation before the optimizer update that was seen to fire in the previous step. Otherwise it is copied inside
    `step()`, and this is logged.

    Use it as a context manager. A normal exit calls `finish()`, which makes the last step durable if a durable tier is
    configured. After an exception the snapshots stay in memory for the restart.

    `save()`, `fence()`, `paused()`, `finish()` and `close()` are inherited from `baft_client.loop.LoopCheckpointer`.

    Example:
        with baft_mindspore.attach(network, optimizer, job="pangu") as ckpt:
            start = ckpt.resume()
            batches = ckpt.iterate(dataset)
            for step in range(start, steps):
                loss, gradients = forward_backward(*next(batches))
                optimizer(gradients)
                ckpt.step()
    """

    _uses_shards_after_load = False

    def __init__(
        self,
        session: Session,
        parameters: StateRegistry,
        optimizers: Sequence[Any],
        extra: ExtraState,
        *,
        strategy: bytes = b"",
        alike: Collection[str] = (),
        hooks: bool,
        launches: bool = True,
        launch_gate: Callable[[Callable[[], None]], LaunchGate] | None = None,
    ) -> None:
        """Install the update hooks. Users call `attach()` instead.

        Args:
            session: The attached session.
            parameters: The registered state of this rank.
            optimizers: The optimizers, or cells that wrap them.
            extra: The values of `attach(extra=)` that are saved by value.
            strategy: MindSpore's encoded sharding of the parameters.
            alike: Parameters that are interchangeable across ranks although their bytes differ, such as the moving
                averages of data-parallel ranks.
            hooks: True if optimizer hooks fire (PYNATIVE mode).
            launches: If True, the next step starts when `step()` returns. Otherwise it starts at `launch()`.
            launch_gate: Creates the gate for compiled steps from the function that it must call, if there is one.
        """
        local = {id(one.parameter) for one in parameters.parameters.named}
        self._hooks: OptimizerUpdates = self._track_updates(optimizers, local, hooks=hooks)
        super().__init__(session, self._hooks, framework="mindspore")
        report_if_untested("mindspore")
        self._log = DataLog(self._log, self._policy)
        session.clock_windows.update_skipped = self._is_update_skipped
        session.run_specific.append("rng.op_seeds*")  # a restart compiles again, which draws them
        session.run_specific += (
            "reader.*",
            "split.entropy",
            "split.sampler*",
            "hyperparameters",
            EPOCH_WORK,
            f"{OPENING}*",
        )
        self._registry = parameters
        self._optimizers = optimizers
        self._overflow_watch = OverflowWatch(self._overflows, parameters.step_objects())
        self._requires_grad = RequiresGrad()
        self._is_eager = hooks
        self._in_step = False
        self._restorable: dict[str, TensorEntry] = {}
        """The tensors that existed at `resume()`, which are those that the same script can load."""
        self._compared: Parameters | None = None
        self._optional: list[str] = []
        """Names of saved tensors that a restart may lack."""
        self._extra = extra
        self._register_extra(extra)
        self._strategy = strategy
        self._interchangeable = "\n".join(sorted(alike))
        self._launches = launches
        self._thread = get_ident()
        self._addresses_current = False
        """True if the addresses were already read at this step boundary. Reading them takes 0.6 us per parameter."""
        self._launch_identities: list[tuple[int, ...]] = []
        """Identities of the stable sources when the step was launched."""
        self._count = 1
        self._skipped_steps = 0
        """Steps since the last boundary whose batches were left out."""
        self.checkpoint_step: int | None = None
        """The step of the checkpoint that `resume()` found, or None if the job had none."""
        self.data = DataPosition(self._log, self._policy)
        self._is_custom_loop = False
        """False if `Model.train` reads the data."""
        self._unpositioned: UnpositionedDatasets | None = None
        self._body = LoopBody(self._end_body, lambda: None, self._defer_error)
        self._saved_epoch_work: bytes | None = None
        self.callbacks = CallbackState(self._log)
        """The state of the other callbacks of `Model.train`. It is saved with each snapshot."""
        self._dataset: Callable[[], object] = lambda: None
        objects = MindSporeObjects(parameters, self._saved_objects)
        self._search = UnsavedStateSearch(objects, self._log, session._check, self._policy)
        _ATTACHED.add(self)
        self._launch_gate = launch_gate and launch_gate(self._before_compiled_write if hooks else self.gate())
        self._unwatch_graphs = watch_graphs(session.clock_windows)
        self._compiled_write_first = False
        """True if the launch callback, and not a hook, ran this step's staging barrier in PYNATIVE mode."""
        self._blocking = BlockingReporter(session, self._log)
        self._updates_at_snapshot = 0
        self._hook_name = "hook" if hooks else "custom_op" if launch_gate is None else "launch_callback"
        self._gate_name = self._hook_name
        """What ran the staging barrier most recently. It is reported while the gate is trusted."""
        for name, nbytes in self._parameters.large_volatile:
            self._log.warning(
                "large_buffer", name=name, bytes=nbytes,
                note="no optimizer updates this parameter, so training blocks while it is copied at each snapshot. "
"If it does not change between optimizer updates, pass stable=[pattern] to copy it in the "
"background",
            )  # fmt: skip

    def _track_updates(self, optimizers: Sequence[Any], local: Collection[int], *, hooks: bool) -> OptimizerUpdates:
        return OptimizerUpdates(optimizers, local, self._before_update, hooks=hooks)

    @property
    def _parameters(self) -> Parameters:
        return self._registry.parameters

    @property
    def _knows_updates(self) -> bool:
        """True if the update count is right at the end of a step, without a wait for the device."""
        return True

    @property
    def has_launch_gate(self) -> bool:
        """Return True if the `launch_callback` setting is in effect, so that compiled steps need no other gate."""
        return self._launch_gate is not None

    @property
    def epoch_steps(self) -> int:
        """Return the number of batches per epoch, or 0 if it is unknown."""
        return self.data.epoch_steps

    @epoch_steps.setter
    def epoch_steps(self, value: int) -> None:
        self.data.epoch_steps = value

    @property
    def data_random(self) -> dict[str, Any]:
        """Return Python's and NumPy's RNG state from when the first batch was read."""
        return self.data.initial_rng

    @data_random.setter
    def data_random(self, value: dict[str, Any]) -> None:
        self.data.initial_rng = value

    def resume(
        self,
        *,
        fresh: bool = False,
        takeover: bool = False,
        reshard: bool = False,
        timeout: float | None = None,
        keep: str | Iterable[str] = (),
        initial_step: int = 0,
    ) -> int:
        """Load the newest checkpoint that all ranks can restore. Call it once on every rank, before the loop.

        Args:
            fresh: Start from step 0 even if the job has checkpoints or the daemon is not running yet.
            takeover: Fence a previous run of the job that is still alive, instead of waiting for it.
            reshard: Accept a checkpoint saved with a different world size or layout, and reshard it. `not_carried` then
                lists the per-rank state that was not restored. It has no effect if the layout is unchanged. Pass the
                same value on all ranks.
            timeout: Seconds to wait for the daemon. None uses the `connect_timeout` setting.
            keep: Hyperparameters ("lr", "momentum", "loss_scale") for which an edited value always replaces the saved
                one. An edited rate or momentum applies at a new launch without it.
            initial_step: Steps that the attached state has already completed, because the script loaded a checkpoint of
                its own. If the job's checkpoint is older, the parameters are kept and counting continues from here.
                A step that a rollback has abandoned is ignored, with a warning.

        Returns:
            The number of completed steps, which is the index of the next step to run. A new job returns `initial_step`.

        Raises:
            UsageError: `resume()` was already called, or `keep` has an unknown name.
            NothingRestorable: The job has run before, but none of its checkpoints can be restored.
            ModelMismatch: The checkpoint does not match the attached network and optimizers.
            VerificationFailed: The checkpoint is corrupt or has an unsupported format.
            RankError: The daemon has a different world size for the job, or another process with this rank.
            Unreachable: The daemon cannot be reached.
            TryAgain: A temporary failure, such as a previous run of the job that is still training.
        """
        if self._step is None:
            wait_for_device()
            self._registry.refresh()
            self._registry.note_resume()
            self._restorable = {source.entry.name: source.entry for source in self._parameters.sources}
            self._watch_script(parse_keep(keep), initial_step or self.updates)
            if self._is_eager:  # a graph keeps the flags with which it was compiled
                self._requires_grad.track({one.name: one.parameter for one in self._parameters.named if one.weight})
        step = super().resume(
            fresh=fresh, takeover=takeover, reshard=reshard, timeout=timeout, initial_step=initial_step
        )
        self._overflow_watch.start(step, self._hooks.updates, is_eager=self._is_eager, sees_outputs=not self._launches)
        self.data.skip(step - (self.checkpoint_step or 0))
        if self.checkpoint_step is not None:
            self.data.agree_on_replay(any_rank)
        for event, note in self._hyperparameters.reconcile():
            self._log.warning(event, note=note)
        self._search.on_resume(step)
        if self._is_custom_loop:
            self._unpositioned = UnpositionedDatasets(self._policy, self._search, self._has_updated)
            self._checks.start_over.start(step)
            self._epoch_calls.work.begin(self._saved_epoch_work, is_new_job=not step)
        self._watch_epoch_start()
        return step

    def _watch_script(self, keep: Collection[str], own_step: int) -> None:
        """Record the script's values, before a checkpoint replaces them."""
        registry, session = self._registry, self._session
        self._hyperparameters = Hyperparameters(
            session, self._optimizers, self._parameters.named, keep, schedulers=find_schedulers(registry),
            loss_scales=find_loss_scales(registry.step_objects()), own_step=own_step,
            others=[*self._extra.objects.values(), *self._extra.nested.values()],
        )  # fmt: skip
        self._attributes = CellAttributes(registry._walk.cells if self._is_eager else {})
        self._epoch_state = state = EpochState(
            registry, self._extra, self._hyperparameters, self._attributes, is_on_host=session.device is None
        )
        self._checks = ScriptChecks(self._policy, self._search, state, world=self.world, warn=self._warn_once)
        self._omissions = Omissions(
            self._policy,
            list_objects=state.objects,
            read_parts=state.parts,
            sample_tensors=state.sample_tensors,
            snapshot_step=lambda: self.steps if session.taken(self.steps) else None,
            warn=self._warn_once,
        )
        self._epoch_calls = EpochCalls(
            self.data, state, count_steps=lambda: self.steps, judge=self._checks.judge, warn=self._warn_once
        )

    def batches(
        self, dataset: Any, epochs: int, *, prefetch: bool | None = None, keep_iterator: bool | None = None
    ) -> Iterator[Any]:
        """Yield the batches that the job has not trained yet. Call it after `resume()`.

        Args:
            dataset: A MindSpore dataset. The job starts at its `init_step`.
            epochs: Total number of epochs, counted from the start of the job.
            prefetch: If False, `step()` marks every batch drawn so far as trained. If True, the loop reads ahead and
                each step is one batch. By default this is inferred from the first two steps.
            keep_iterator: Whether successive calls share one iterator, if a new one would have to read the earlier
                epochs again, as with `.shuffle()`. By default they do unless it could miss a change to the data, as
                worker processes would. Pass True only if the script changes nothing in the data between the calls.
        """
        return Batches(self._iterate(dataset, epochs, prefetch, keep_iterator), self._body)

    def _iterate(self, dataset: Any, epochs: int, prefetch: bool | None, keep_iterator: bool | None) -> Generator[Any]:
        if self._step is None:
            raise UsageError("batches() was called before resume().", hint="Call ckpt.resume() once, before the loop.")
        choose_data_seed(self.incarnation)
        self._dataset = ref(dataset)
        size = DATA_SEED.measure(dataset)
        self._note_dataset(dataset, begins_epoch=0 < self.data.trained == (epochs - 1) * size)
        batches = self._epoch_calls.watch(self.data.batches(dataset, epochs, prefetch, keep_iterator), dataset, epochs)
        yield from self._watch_pass(batches, epochs, epoch_was_read=False)

    def iterate(self, dataset: Any, *, name: str | None = None) -> Iterator[Any]:
        """Return an endless iterator over a dataset, for a loop that counts steps. Call it after `resume()`.

        It begins at the first batch that the job has not trained yet, and starts a new epoch whenever one ends, like
        `dataset.create_tuple_iterator()`. Each `step()` marks all batches taken so far as trained.

        Args:
            dataset: A MindSpore dataset.
            name: Tells the datasets of a job apart. One may go without, and then has the position of `batches()`.

        Raises:
            UsageError: `resume()` was not called, the dataset is empty, or another dataset has this name.
        """
        return self._position_for("iterate", dataset, name).iterate(dataset)

    def data_sink(
        self,
        fn: Callable[..., Any],
        dataset: Any,
        sink_size: int = 1,
        *args: Any,
        name: str | None = None,
        **kwargs: Any,
    ) -> Callable[[], Any]:
        """Return `mindspore.data_sink(fn, dataset, ...)`, starting at the first untrained batch.

        Call it after `resume()`. Each `step()` marks the batches of all calls so far as trained. `name` and the errors
        are those of `iterate`. The other arguments go to MindSpore.
        """
        start_queue = partial(ms.data_sink, fn, dataset, sink_size, *args, **kwargs)
        return self._position_for("data_sink", dataset, name).sink(dataset, sink_size, start_queue)

    def _position_for(self, caller: str, dataset: Any, name: str | None) -> DataPosition:
        if self._step is None:
            raise UsageError(
                f"{caller}() was called before resume().", hint="Call ckpt.resume() once, before the loop."
            )
        choose_data_seed(self.incarnation)
        DATA_SEED.measure(dataset)
        if name is None:
            self._note_dataset(dataset)
        return self.data.select(name)

    def _has_updated(self) -> bool:
        """Return True if an optimizer has run since the last step boundary. This waits for launched operations."""
        wait_for_device()
        return self._hooks.updates != self._updates_at_boundary

    def _note_dataset(self, dataset: Any, *, begins_epoch: bool = False) -> None:
        """Record a dataset that the script trains on. Raise NotResumable if it is another split than the job's."""
        self._hyperparameters.note_data(int(dataset.get_dataset_size()))
        self._checks.judge(self._checks.split.observe(dataset, begins_epoch=begins_epoch))

    @property
    def steps(self) -> int:
        """Return the number of steps completed since the job began, or 0 before `resume()`."""
        return super().steps + self._body.count

    @property
    def epoch_started(self) -> bool:
        """Return True if the job has begun the current epoch of `batches()`, in this run or an earlier one.

        At the top of an epoch loop, it is True only when a resumed run re-enters the interrupted epoch. Put work that
        changes saved state once per epoch under `if not ckpt.epoch_started:`.
        """
        if self._step is not None:
            self._epoch_calls.checks.record_epoch_start()
        return self.data.epoch_started

    def _saved_objects(self) -> SavedObjects:
        """Return what this process saves besides the objects in this job's registry."""
        saved = SavedObjects()
        for job in _ATTACHED:
            saved.direct += job._registry.saved_objects() if job is not self else []
            saved.holders += [job._extra, *job._extra.nested.values(), job._dataset(), *job.data.datasets]
            job.callbacks.add_saved_objects(saved)
            saved.data += job._extra.dicts
        return saved

    def _report_random_operators(self) -> None:
        """Warn after a resume on the CPU if the network has random operators, which then start over."""
        if self.checkpoint_step is None or self._session.device is not None:
            return
        if names := find_random_operators(self._registry.saved_objects()):
            note = (
                f"{', '.join(names)} draws other numbers than an uninterrupted run would: MindSpore's CPU random "
                "operators have no state that can be saved. To compare runs bit for bit, set dropout to 0"
            )
            self._log.warning("random_operators", step=self.checkpoint_step, note=note)

    def _after_save(self) -> None:
        self._epoch_calls.record_save()

    def _is_inside_epoch(self) -> bool:
        """Return True if a run that resumes from the current state re-enters an epoch that has started.

        A loop that reads ahead exhausts `batches()` early. Its epoch lasts until all batches are trained and the script
        has changed saved state, as it must to advance its epoch counter.
        """
        data = self.data
        return data.epoch_started or self._in_step or data.has_queued or self._epoch_calls.checks.is_at_last_step()

    def _watch_epoch_start(self) -> None:
        """After a resume inside an epoch, record the state that start-of-epoch work may change."""
        if not (self.data.epoch_started or self.data.reads_ahead):
            return
        weights_differ = self._sample_weights()

        def read_state() -> dict[str, object]:
            state = self._epoch_state.summary()
            state["requires_grad"] = self._requires_grad.changes()
            state["the weights"] = weights_differ is not None and weights_differ(ROUNDING_ULPS, None)
            return {**state, **self._hyperparameters.current_options()}

        self._epoch_calls.checks.record_reentry(read_state, self.data.complete_epochs, expected=self.data.epoch_started)

    def launch(self) -> None:
        """Mark the start of the next step. Needed only with `attach(launches=False)`. Never raises."""
        if self._since_resume:
            # Read the identities again if other code may have run since the step boundary.
            self._launch_identities = (
                self._parameters.cached_identities() if self._launches else self._parameters.identities()
            )
            if not self._hooks.is_reliable:
                self._session.clock_windows.distrust("an update cannot be detected from the optimizer's state")
            overlaps = self._session.clock_windows.step_begin()
            self._session.gate = self._gate_name if self._session.clock_windows.believed else "none"
            # The daemon averages a host's waits over all steps. A device times them only during a snapshot.
            self._arm_launch_gate(windows=overlaps or self._session.device is None)
            if self._begun:
                self._record_snapshot(overlaps=overlaps)

    def _record_snapshot(self, *, overlaps: bool) -> None:
        """Report snapshots that keep blocking. Steps without an update do not count, since no gate can fire in them."""
        previous, self._updates_at_snapshot = self._updates_at_snapshot, self._hooks.updates
        if overlaps:
            self._blocking.record_overlapped()
        elif self._session.gate == "none" and self._updates_at_snapshot != previous and self._hooks.is_reliable:
            self._blocking.record_blocked(self.steps)
            if self._launch_gate is not None:
                self._launch_gate.record_blocked()

    def _arm_launch_gate(self, *, windows: bool) -> None:
        if self._launch_gate is not None:
            self._launch_gate.watch(self._parameters.sources)
            self._launch_gate.arm(windows=windows)

    def gate(self, optimizer: int = 0) -> Callable[[], None]:
        """Return the callback for a gate before the updates of the optimizer with this index.

        The callback may run on any thread and never raises.
        """
        return lambda: self._hooks.on_update_begin(optimizer)

    def remember(self) -> Callable[[], list[str]]:
        """Capture the parameters, `extra` and the callbacks' state, so that changes to them can be undone.

        Learning rates, counters and moving averages are always captured. Weights and optimizer state are captured up to
        128 MiB; in a larger model, the returned function raises UsageError if it finds one of them changed.

        Returns:
            A function that restores the captured values and returns the names of the parameters that had changed.
        """
        wait_for_device()
        restore_parameters, extra, restore_callbacks = (
            self._parameters.capture(),
            self._extra.state(),
            self.callbacks.remember(),
        )
        generators, attributes = self._registry.generator_states(), self._attributes.state()

        def undo() -> list[str]:
            wait_for_device()
            self._registry.load_generators(generators)
            self._attributes.load(attributes)
            self._extra.load(extra)
            restore_callbacks()
            return restore_parameters()

        return undo

    # ------------------------------------------------------------ step boundary and staging barrier

    def step(self, count: int = 1) -> None:
        """Count a training step, and start its snapshot if one is due.

        In the body of a `for` loop over `batches()`, the step lasts until the end of that body. Elsewhere it ends here.

        Args:
            count: Number of steps completed. It is greater than 1 if one launch runs several steps (data sinking).
                With 0, the current step continues.

        Raises:
            UsageError: `resume()` was not called, or `count` is negative or not an integer.
            NotResumable: The job is new, and its script has state that a restart would lose.
            BaftError: A snapshot failed and the job is `strict`.
        """
        check_step_count(count)
        self._completed_steps()
        if not count:
            return
        if self._body.count:  # no fetch lies between the two steps, so the loop may be reading ahead
            self._body.is_enabled = False
            self._body.end(BodyEnd.LEFT_EARLIER)
        self._raise_pending()
        self._epoch_calls.work.forget()
        if self._checks.start_over.is_active:
            self._checks.start_over.on_step(self.steps)
        if self._unpositioned is not None:
            self._unpositioned.note_step()
        if self._is_custom_loop and self.data.uses_batches and not self._since_resume:
            self._omissions.check_end_of_epoch(self)
        if self._body.sees_exit and not self.data.reads_ahead and self._body.defer(int(count)):
            self._search.on_deferred_step(self._since_resume + 1)
            return
        if self._is_custom_loop and not self._since_resume:
            self._omissions.check_rest_of_loop()
        self._end_body(int(count), BodyEnd.EARLY)

    def _end_body(self, count: int, reason: BodyEnd) -> None:
        """Run the boundary of `count` steps. It gets no scheduled snapshot if later code has already run."""
        self._count = count
        self._withholds_step = reason is BodyEnd.LEFT_EARLIER
        super().step()

    def _is_in_skipped_body(self) -> bool:
        # If no step is waiting, the loop may be reading ahead, and then trains the rest of this body after a resume.
        return self._body.count > 0 and super()._is_in_skipped_body()

    def _prepare_save(self) -> None:
        self._epoch_calls.work.prepare_save()

    def _prepare_finish(self) -> None:
        if not self._since_resume and TRAINING_RECORD not in self._extra.names:  # auto-attach has compared them
            self._hyperparameters.judge_idle_launch(self._policy)

    def _skip_steps(self, count: int) -> None:
        """Record that the next `step()` includes `count` steps that never ran.

        This completes the snapshot in progress, since hooks may change the state before the next update does.
        """
        with self._session.paused(self._fence_nothrow):
            self._skipped_steps += count
        self._fenced = False  # or the gate of the next launch would seem not to fire

    def _wait_for_step(self) -> None:
        """Wait until the step's operations have finished, since the boundary reads their results."""
        wait_for_device()

    def _check_counter_order(self) -> None:
        """Warn if the optimizers were reset to an earlier update."""
        setback = self._hooks.setback
        # With batches() or Model.train, the step is the position in the data, which does not go back.
        if setback and self._launches and not self.epoch_steps:
            self._warn_once(
                "rolled_back",
                f"the optimizer's step counter went back from {setback[0]} to {setback[1]}, but checkpoints "
                "and resume() keep counting the calls of step(). If the loop has also gone back to an earlier step, "
                "keep its step number in `extra` and continue from that after resume()" + NEW_JOB_NAME,
            )

    def _end_step(self, step: int) -> None:
        self._wait_for_step()
        if not self._since_resume:  # not at attach(): a scheduler may be created later
            self._checks.judge(self._registry.find_misuse())
            self._report_random_operators()
            self._checks.judge(find_carried_gradients(self._registry.found, self._parameters.named))
        if self._policy.is_new:  # otherwise, the next snapshot reads them
            self._read_attributes()
            if self._attributes.is_doubtful:
                self._policy.doubt("unsaved_state")
        self.data.step(self._count)
        if self._unpositioned is not None:
            self._unpositioned.end_step(self._warn_once)
        step += self._count - 1
        problem = self._search.on_step(self._since_resume + 1, step)
        if problem is not None and self._session.strict:
            self._pending = problem
        self._hooks.end_step()
        self._overflow_watch.end_step(self._count - self._skipped_steps)
        self._skipped_steps = 0
        if self._knows_updates:
            self._overflow_watch.read(step, self._hooks.updates)
        self._check_counter_order()
        if self._hooks.fired_twice:
            self._session.clock_windows.distrust("an optimizer started two updates in one step")
        if self._compiled_write_first:
            self._gate_name, self._compiled_write_first = "launch_callback", False
        elif self._hooks.hooked or self._fenced_manually:
            self._gate_name = self._hook_name if self._hooks.hooked else "manual"
        if self.data.reads_ahead and self.data.complete_epochs is not None:
            self._epoch_calls.checks.record_last_step(step)
        self._in_step = True
        try:
            super()._end_step(step)
        finally:
            self._in_step = False
        if self._launches:
            self.launch()
        else:
            self._arm_launch_gate(windows=False)  # other graphs may run before the step

    def _read_attributes(self) -> dict[str, object]:
        """Return the items that hold the attributes of callbacks and cells, and judge those that cannot be saved."""
        callbacks, attributes = self.callbacks.state(), self._attributes.state()
        self._checks.judge([*self.callbacks.findings(), *self._attributes.findings])
        return {"callbacks": callbacks, **({"attributes": attributes} if attributes else {})}

    def _before_compiled_write(self) -> None:
        """Run the staging barrier for a `mindspore.jit` function.

        This counts no update: the write may belong to an optimizer whose hook has fired or is still to fire.
        """
        self._compiled_write_first |= not self._fenced
        self._before_update()

    def _before_update(self) -> None:
        if self._fenced and not self._begun:
            return
        self._begun, self._fenced = False, True
        # The optimizer increments its step count before it writes anything that the launch callback watches.
        updates = None if in_launch_callback() else self._hooks.updates
        self._session.clock_windows.gate_fired(updates, is_manual=not (in_launch_callback() or self._hooks.hooked))

    def _end_copy(self) -> Outcome:
        self._addresses_current = False
        if self._is_update_skipped():
            # No update ran (an overflow, or save() right after step()), so a gate that did not fire is not a failure.
            self._session.clock_windows.called_off(has_run=self._in_step)
        return self._session.fence(self._hooks.updates)

    def _is_update_skipped(self) -> bool:
        return self._hooks.is_reliable and self._hooks.updates == self._updates_at_boundary

    def _collect(self) -> Sequence[Source]:
        self._check_counter_order()  # on a device, the counters are read only for a snapshot
        self._registry.refresh()
        if self._compared is not self._parameters:
            self._compare_with_resume()
        self._addresses_current = True
        return self._parameters.sources

    def _compare_with_resume(self) -> None:
        """Warn now about parameters that a restart of the same script could not load."""
        self._compared = parameters = self._parameters
        entries = {source.entry.name: source.entry for source in parameters.sources}
        self._optional = [
            one.name
            for one in parameters.named
            # A frozen parameter that the network creates on first use is typically a cache.
            if (one.optional if one.name in self._restorable else one.weight and not one.parameter.requires_grad)
        ]
        names = (entries.keys() | self._restorable.keys()) - self._registry.large_buffers.keys()
        if changed := sorted(name for name in names if entries.get(name) != self._restorable.get(name)):
            self._warn_once(
                "parameters_changed",
                f"parameters were added, removed or reshaped after resume(): {', '.join(changed)}. Checkpoints hold "
                "the new set; to load it, a restart must make the same change before it calls resume()",
            )

    def _identities(self) -> Iterable[tuple[int, ...]]:
        # Reading addresses from inside a launch would deadlock on that launch. Parameters cannot be reallocated there.
        inside = get_ident() != self._thread or in_launch_callback()
        try:
            return self._launch_identities if inside else self._parameters.identities()
        except RuntimeError as error:  # of an earlier operation, such as a collective that has timed out
            raise script_errors.defer(error) from error

    def _state_fingerprint(self) -> object:
        if self._addresses_current:
            self._addresses_current = False
            return self._parameters.addresses
        return self._parameters.read_addresses()

    def _can_record(self) -> bool:
        if self._session.device is not None:  # reading may wait for it, which only a data position is worth
            return bool(self._iterator_names) and not self._extra.has_custom_objects
        # `Model.train` marks its last step right before it finishes.
        return self._launches and (self._session.settings.on_demand or not self._extra.has_custom_objects)

    def _sample_weights(self) -> Callable[[int, float | None], bool] | None:
        return self._parameters.sample_weights() if self._session.device is None else None

    def _has_fetched(self) -> bool:
        return self.data.has_fetched

    def _capture_aux_state(self, reason: CaptureReason) -> dict[str, object]:
        checks = self._checks
        records = {
            EPOCH_WORK: self._epoch_calls.work.record,
            OPENING: checks.start_over.record,
            "split": checks.split.record,
        }
        return {
            "format": FORMAT,
            "framework": "mindspore",
            **({"strategy": self._strategy} if self._strategy else {}),
            "alike": self._interchangeable,
            "epoch_steps": self.epoch_steps,
            "data": self.data.state_dict(),
            "reader": self.data.rank_state(),
            "cells": self._registry.state_dict(),
            **({"generators": self._registry.generator_states()} if self._registry.generator_paths else {}),
            "optional": self._optional,
            "shared": self._parameters.shared,
            "hyperparameters": self._hyperparameters.record,
            "requires_grad": self._requires_grad.record(is_final=self._save_request == "finish"),
            "epoch_started": self.data.uses_batches and self._is_inside_epoch(),
            **self._read_attributes(),
            **{name: record for name, record in records.items() if record},
            "first_call": self.data.first_call,
            "data_random": self.data_random,
            "extra": self._extra.borrow(),
            "rng": seeds.capture(),
        }

    def _detach(self) -> None:
        _ATTACHED.discard(self)
        self.data.release()
        if self._unpositioned is not None:
            self._unpositioned.close()
        self._hooks.remove()
        self._unwatch_graphs()
        self._overflow_watch.remove()
        if self._launch_gate is not None:
            self._launch_gate.close()

    # ------------------------------------------------------------ restore

    def _load(self, resumed: Resumed) -> None:
        self.checkpoint_step = resumed.step
        # If the checkpoint does not record the groups, the script's apply, as far as their values agree.
        groups: Sequence[Sequence[str]] = self._parameters.shared
        sharing.separate(self._parameters.select(groups))
        try:
            self._registry.refresh()
            with self._parameters.writer() as put:
                saved_groups = self._load_state(resumed, put).shared
                if saved_groups is not None:
                    groups = saved_groups
        finally:
            sharing.share(self._parameters.select(groups))

    def _after_load(self, aux_state: Mapping[str, Any]) -> None:
        self._saved_epoch_work = aux_state.get(EPOCH_WORK)
        self._checks.start_over.load(aux_state)
        self._checks.split.load(aux_state.get("split", {}))

    def _load_state(self, resumed: Resumed, put: Put) -> AuxState:
        """Load the tensors and the auxiliary state, and return the latter."""
        shards, image = resumed.shards, resumed.image
        if shards is not None and shards.world == self.world:
            own_shard = shards.image(self.rank)
            sources, ignored = self._select_own(read_aux_state(own_shard.small, resumed.step), own_shard.entries)
            saved = {name: entry for name, entry in own_shard.entries.items() if name not in ignored}
            if {name: source.entry for name, source in sources.items()} == saved:
                image = own_shard
        if image is not None:
            aux_state = read_aux_state(image.small, resumed.step)
            sources, ignored = self._select_own(aux_state, image.entries)
            saved = {name: entry for name, entry in image.entries.items() if name not in ignored}
            entries = {name: source.entry for name, source in sources.items()}
            self._hyperparameters.check_tables(entries, saved)
            check_entries_match(entries, saved, image.step)
            load_own_shard(image, sources, put, allow_unexpected=True)
            self._report_unloaded(aux_state, sources, ignored)
            self._load_aux_state(aux_state)
            self._requires_grad.restore(decode_changes(aux_state.requires_grad))
            return aux_state
        assert shards is not None
        return self._load_resharded(shards, put)

    def _load_superseded(self, resumed: Resumed) -> None:
        """Load only the data position and the seeds, from a checkpoint that is older than the attached state."""
        self.checkpoint_step, image = resumed.step, resumed.image
        if image is None:
            assert resumed.shards is not None
            image = resumed.shards.image(self.rank % resumed.shards.world)
        aux_state = read_aux_state(image.small, resumed.step)
        self.data.load(replace(aux_state.position, epoch_and_batch=None))
        if aux_state.rng is not None:
            seeds.restore(aux_state.rng)

    def _load_resharded(self, shards: SavedShards, put: Put) -> AuxState:
        """Load from the shards of all saved ranks, resharding them for this rank. Return the auxiliary state."""
        trees = read_aux_states(shards)
        first = read_aux_state(trees[0], shards.step)
        saved = dict(shards.distinct_entries())
        selected, ignored = self._select(first, saved)
        # In an auto-parallel graph too, only the optimizer keeps replicas equal.
        sharded = {entry.name for entry in saved.values() if entry.ranges is not None}
        not_updated = {named.name for named in self._parameters.named if not named.updated}
        interchangeable = first.interchangeable | (sharded & not_updated)
        load_resharded(shards, [*selected.values()], self.rank, put, interchangeable=interchangeable, world=self.world)
        self._report_unloaded(first, selected, ignored)
        aux_state, self._not_carried = reshard_aux_state(trees, shards.step, self.world)
        if self._not_carried:
            self._log.warning(
                "not_carried", step=shards.step, names=",".join(self._not_carried),
                note=f"not restored when resharding from {shards.world} to {self.world} ranks: the value differs "
                "between the ranks that saved it",
            )  # fmt: skip
        self._load_aux_state(aux_state, partly=True)
        records = dict.fromkeys(tree.get("requires_grad") for tree in trees.values())
        self._requires_grad.restore({name: flag for each in records for name, flag in decode_changes(each).items()})
        return aux_state

    def _select(self, aux_state: AuxState, saved: Mapping[str, TensorEntry]) -> tuple[dict[str, Source], set[str]]:
        """Return the sources that must be loaded, by stored name, and the saved names that may be left unused."""
        parameters, imported = self._parameters, aux_state.is_imported
        kept = self._hyperparameters.select_kept(aux_state.hyperparameters)
        optional = {one.name for one in parameters.named if one.optional}
        for prefix in (f"{name}." for name in self._registry._extra):
            if not any(entry.name.startswith(prefix) for entry in saved.values()):  # `extra` has gained this name
                optional |= {one.name for one in parameters.named if one.name.startswith(prefix) and not one.weight}
        sources = {
            name: source
            for name, source in (parameters.sources_for_import(saved) if imported else parameters.stored).items()
            if source.entry.name not in kept
            and (source.entry.name not in optional or (name in saved and _is_same_tensor(saved[name], source.entry)))
        }
        dispensable = {*kept, *aux_state.optional}
        return sources, {name for name in saved.keys() - sources.keys() if imported or saved[name].name in dispensable}

    def _select_own(self, aux_state: AuxState, saved: Mapping[str, TensorEntry]) -> tuple[dict[str, Source], set[str]]:
        """Like `_select`, for the shard that this rank saved.

        If its sharding was not known when it was saved or imported, its tensors are taken as this rank's slices, as
        `load_param_into_net` does.
        """
        sources, ignored = self._select(aux_state, saved)
        if aux_state.has_strategy or not (aux_state.is_imported or self._registry.sharded):
            return sources, ignored
        for name, source in sources.items():
            if name in saved and saved[name].ranges is None:
                sources[name] = replace(source, entry=replace(source.entry, global_shape=None, ranges=None))
        held_elsewhere = {one.name for one in self._registry.found} - self._parameters.stored.keys()
        return sources, ignored | (held_elsewhere & saved.keys())

    def _report_unloaded(self, aux_state: AuxState, loaded: Collection[str], ignored: set[str]) -> None:
        kept = self._hyperparameters.select_kept(aux_state.hyperparameters)
        harmless = kept | self._hyperparameters.unused
        missing = self._parameters.stored.keys() - {*loaded, *harmless, *aux_state.cells}
        for event, names, note in (
            ("begins_anew", missing - ignored, "not in the checkpoint; these keep their initial values"),
            ("begins_anew", missing & ignored, "the checkpoint has another shape; these keep their initial values"),
            ("not_taken", ignored - harmless - missing, "in the checkpoint, but the job has no matching parameter"),
        ):
            if names:
                self._log.warning(event, names=",".join(sorted(names)), note=note)

    def _load_aux_state(self, aux_state: AuxState, *, partly: bool = False) -> None:
        self.data.load(aux_state.position)
        if aux_state.is_imported:
            self._log.warning("imported", note="an imported checkpoint has no random state; the script's seeds apply")
            return
        if (missing := self._registry.load_generators(aux_state.generators)) and not partly:
            note = "not in the checkpoint; these generators start over unless extra restores them"
            self._log.warning("begins_anew", names=",".join(missing), note=note)
        self._extra.load(aux_state.extra, allow_missing=True)
        if (added := self._extra.names - aux_state.extra.keys() - {TRAINING_RECORD}) and not partly:
            note = "not in the checkpoint; these keep their initial values"
            self._log.warning("begins_anew", names=",".join(f"extra.{name}" for name in sorted(added)), note=note)
        self._attributes.load(aux_state.attributes)
        self.callbacks.load(aux_state.callbacks)
        if unexpected := self._registry.load_state_dict(aux_state.cells):
            note = "in the checkpoint, but the job has no matching buffer"
            self._log.warning("not_taken", names=",".join(unexpected), note=note)
        if aux_state.rng is not None:
            seeds.restore(aux_state.rng)


def _is_same_tensor(saved: TensorEntry, entry: TensorEntry) -> bool:
    """Return True if the shapes are equal, locally or before sharding."""
    return saved.shape == entry.shape or (saved.global_shape or saved.shape) == (entry.global_shape or entry.shape)
