"""Track a job's position in its data, and start datasets there."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing
from functools import wraps
from itertools import chain
from threading import get_ident
from typing import Any

from baft_client.adapter import rng
from baft_client.adapter._unpositioned import LOADER_NOT_SAVED
from baft_client.policy import Finding, ResumePolicy
from baft_client.process._data_restore import restoring_data
from baft_client.process._pauses import pause_while, reading
from baft_mindspore._state import seeds
from baft_mindspore._state._data_warnings import (
    report_new_iterator,
    report_reread,
    report_unseeded_sampler,
    report_unverified,
)
from baft_mindspore._state._pipeline import Pipeline
from baft_mindspore._state._reader import Call, Cursor, Reader, needs_replay, profits_from_replay
from baft_mindspore._state._replay_cost import ReplayCost
from baft_mindspore._state._unpositioned import POSITIONED
from baft_mindspore._state.aux_state import SavedPosition
from baft_mindspore._state.iterator_seeds import IteratorSeeds
from baftd.errors import UsageError
from baftd.telemetry import Logger

__all__ = ["DataPosition"]

_CURSOR_VERSION = 1
"""Version of the cursor and its digests. A job resumes without a cursor that has another version."""


class DataPosition:
    """The number of batches that a job has trained, and where in the data it started."""

    def __init__(self, log: Logger, policy: ResumePolicy, name: str | None = None) -> None:
        self.trained = 0
        """Batches consumed up to the last step."""
        self.origin: dict[str, int] = {}
        """The `init_step` and `initial_epoch` of the job's first run."""
        self.stopped: dict[str, int] = {}
        """Batches trained by each `Model.train` call that did not have its planned length, by the call's index."""
        self.stop: dict[str, int] = {}
        """The batch counts at the `begin` and `end` of the latest call, if a callback has ended it."""
        self.stop_record: dict[str, Any] = {}
        self.first_call: dict[str, int] = {}
        """What the job's first `Model.train` call started from and asked for. It may differ between ranks."""
        self.epoch_steps = 0
        self.initial_rng: dict[str, Any] = {}
        """Python's and NumPy's random state when the first batch was read."""
        self._log = log
        self._policy = policy
        self._name = name
        self._named: dict[str, DataPosition] = {}
        """The positions in the job's further datasets."""
        self._is_endless = False
        """Whether the script reads the dataset through `iterate` or `data_sink`."""
        self._is_replay_short = False
        self._imported: tuple[int, int] | None = None
        self._resuming = False
        self._pipeline: Pipeline | None = None
        self._cursors: dict[int, Cursor] = {}
        """The places after the last trained batch and those drawn since, by the job's batch count."""
        self._model_reader: Reader | None = None
        self._kept_reader: Reader | None = None
        """The reader of the last call of `batches`, if a new one would have to read all its epochs again."""
        self._calls: dict[int, Call] = {}
        """The latest calls of `batches` that continued an earlier one, by the job's batch count at their start."""
        self._has_reported_new_iterator = False
        self._cost = ReplayCost(self._log)
        self._offset, self._sinks = 0, False
        self._first_sink = ExitStack()
        self._is_unrecorded = False
        """See `SavedPosition.is_unrecorded`."""
        self._may_loop_over_epochs = False
        self._prefetch: bool | None = None
        """Whether the loop reads ahead of what it trains; None until that is known."""
        self._surplus = 0
        """Batches that the first step drew beyond its own, while `_prefetch` is None."""
        self._drawn = 0
        self._reader: int | None = None
        """The thread that drew the last batch from `batches`."""
        self._exhausted_at = 0
        self._skipped = 0
        """The initial step of a new job, until `batches` has compared it with the dataset's `init_step`."""
        self.epoch_started = False
        """Whether `batches` is inside an epoch, or was when the resumed checkpoint was saved."""

    def state_dict(self) -> dict[str, object]:
        """Return the position as plain data."""
        named = {
            name: {"data": position.state_dict(), "epoch_steps": position.epoch_steps}
            for name, position in self._named.items()
        }
        return {
            "trained": self.trained,
            "origin": dict(self.origin),
            "stopped": dict(self.stopped),
            "prefetch": self._prefetch,
            "surplus": self._surplus,
            **({"stop": dict(self.stop)} if self.stop else {}),
            **({"named": named} if named else {}),
        }

    def rank_state(self) -> dict[str, object]:
        """Return the part of the position that differs between ranks and runs."""
        cursor = self._cursors.get(self.trained)
        call = self._call_of(self.trained)
        named = {
            name: {"reader": position.rank_state(), "data_random": position.initial_rng}
            for name, position in self._named.items()
        }
        return {
            "version": _CURSOR_VERSION,
            "cursor": cursor and cursor._asdict(),
            "stop": self.stop_record,
            **({"call": call._asdict()} if call else {}),
            "loading": self._cost.state_dict(),
            **({"named": named} if named else {}),
        }

    def select(self, name: str | None) -> DataPosition:
        """Return the position in the dataset with this name. None selects this one."""
        if name is None:
            return self
        if not isinstance(name, str) or not name:
            raise UsageError(f"invalid name of a dataset: expected a non-empty string, got {name!r}.")
        if name not in self._named:
            self._named[name] = DataPosition(self._log, self._policy, name)
            self._named[name]._count_draws()
        return self._named[name]

    @property
    def datasets(self) -> list[Any]:
        """Return the datasets that `iterate` and `data_sink` read."""
        positions = (position for position in (self, *self._named.values()) if position._is_endless)
        return [position._pipeline.dataset for position in positions if position._pipeline is not None]

    def _count_draws(self) -> None:
        """Let each step train exactly the batches that were drawn in it."""
        self._prefetch = False
        self._reader = get_ident()

    def agree_on_replay(self, any_rank: Callable[[list[bool]], list[bool]]) -> None:
        """Decide whether a replay is short. Ranks that train on the same batches must decide alike, so all do."""
        positions = [self, *self._named.values()]
        (is_long,) = any_rank([not all(position._cost.is_short for position in positions)])
        for position in positions:
            position._is_replay_short = not is_long

    def _can_replay(self, cursor: Cursor) -> bool:
        """Return True if a replay is known to be short. An import, or the script's own checkpoint, has no times."""
        return self._is_replay_short and cursor.trained - cursor.begin <= self._cost.batches

    def _call_of(self, trained: int) -> Call | None:
        """Return the call of `batches` that yields the job's batch number `trained`, unless it is the first call."""
        return next((call for begin, call in reversed(self._calls.items()) if begin < trained), None)

    def load(self, saved: SavedPosition) -> None:
        """Continue from a checkpoint's position."""
        self.trained = saved.trained
        self.origin = dict(saved.origin)
        self.stopped = dict(saved.stopped)
        self.stop = dict(saved.stop)
        self.stop_record = dict(saved.stop_record)
        reader = saved.reader
        if reader.get("version") == _CURSOR_VERSION and reader["cursor"]:
            self._record(Cursor(**reader["cursor"]))
        self._calls = {0: Call(**reader["call"])} if "call" in reader else {}
        self._cost.load(reader.get("loading", {}))
        for name, position in saved.named.items():
            self.select(name).load(position)
        self._is_unrecorded = saved.is_unrecorded
        self._may_loop_over_epochs = saved.may_loop_over_epochs
        self.first_call = dict(saved.first_call)
        self.epoch_steps = saved.epoch_steps
        self.initial_rng = dict(saved.initial_rng)
        self._prefetch = saved.prefetch
        self._imported = saved.epoch_and_batch
        self._resuming = True
        self.epoch_started = saved.epoch_started or (self.epoch_steps != 0 and self.complete_epochs is None)
        if surplus := saved.surplus:
            self._log.warning(
                "data_position", batch=self.trained,
                note=f"the first step drew {surplus} additional batches, which are assumed to be trained. Pass "
                "prefetch=True to ckpt.batches() if the loop reads ahead, or prefetch=False if it does not",
            )  # fmt: skip

    def skip(self, steps: int) -> None:
        """Advance past steps that the script's own checkpoint has trained, at one batch each."""
        self.trained += steps
        self._skipped = 0 if self.origin else steps

    def pin_origin(self, name: str, value: int) -> int:
        """Record where the script starts the data, or return what the job's first run recorded."""
        origin = self.origin.setdefault(name, value)
        if origin != value:
            note = f"the script sets {name}={value}; the checkpoint's position counts from {origin} and is used instead"
            self._log.warning("data_position", note=note)
        return origin

    def resolve_import(self, epoch_steps: int) -> None:
        """Correct the position of an imported checkpoint by its file name, now that the epoch length is known."""
        if self._imported is None:
            return
        (epoch, batch), self._imported = self._imported, None
        updates, position = self.trained, (epoch - 1) * epoch_steps + batch
        if position == updates:
            return
        # With data sinking, an "epoch" in the file name is one sink of `batch` steps, whatever the dataset's size.
        if position > updates and batch <= epoch_steps and epoch * batch != updates:
            self.trained = position
        self._log.warning(
            "data_position", batch=self.trained,
            note=f"the imported file is named for batch {position} and counts {updates} updates; resuming after batch "
            f"{self.trained}. If that is wrong, import it under a new job name with --step",
        )  # fmt: skip

    def _record(self, cursor: Cursor) -> None:
        self._cursors[cursor.trained] = cursor

    def _inspect(self, dataset: Any) -> Pipeline:
        if self._pipeline is None or self._pipeline.dataset is not dataset:
            self._pipeline = Pipeline(dataset)
        return self._pipeline

    def drift(self, begin: int, ahead: int = 0) -> int:
        """Return how many batches more than the dataset's size implies the call that began at `begin` has trained.

        `ahead` includes that many batches that were drawn since the last step.
        """
        cursor = self._cursors.get(self.trained + ahead)
        return cursor.drift if cursor is not None and cursor.begin == begin else 0

    def locate(self, dataset: Any, start: int, begin: int, epochs: int) -> None:
        """Drop a cursor that belongs to other data. Without one, count epochs of uneven length by reading them."""
        pipeline, done = self._inspect(dataset), self.trained - begin
        if (saved := self._cursors.get(self.trained)) is not None:
            if saved.begin != begin or (saved.size, saved.position) == (pipeline.size, start + done):
                return
            self._cursors.clear()
            self._calls = {}
        if done <= 0 or start >= epochs * pipeline.size or pipeline.is_countable(start + done):
            return
        report_reread(pipeline, start + done, self._log)
        first, latest = Cursor(begin, begin, start, pipeline.size, *divmod(start, pipeline.size)), deque[Cursor]([], 1)
        iterator_seeds = IteratorSeeds(pipeline, self._name, begin)
        reader = Reader(pipeline, iterator_seeds, first, {"num_epochs": epochs}, {}, latest.append, self._log)
        with closing(reader), restoring_data() as restore:
            for _ in chain.from_iterable([reader] * (epochs - first.epoch)):
                restore.advance(latest[0].trained - begin, done)
                if latest[0].trained == self.trained:
                    reader.ends_epoch()
                    self._record(latest[0])
                    return

    def seek(self, dataset: Any, start: int, done: int, epoch_steps: int, *, sinks: bool, ahead: int = 0) -> ExitStack:
        """Make `Model.train` read `dataset` from `done` batches after batch `start`.

        With `sinks`, the device queue leaves out `ahead` further batches.

        Close the result when the first batch has arrived; later iterators then begin at `start`.
        """
        self._release_own()
        pipeline, undo = self._inspect(dataset), ExitStack()
        resumes = self._resuming and done > 0
        cursor = self._prepare(pipeline, start, self.trained - done, done, epoch_steps)
        self._sinks = sinks
        self._calls = {}
        if sinks:
            cursor = cursor._replace(trained=cursor.trained + ahead, position=cursor.position + ahead)
            self._seek_sink(pipeline, cursor, undo, resumes=resumes or ahead > 0)
            return undo

        def create_once(**options: Any) -> Reader:
            del dataset.create_tuple_iterator
            # A call that is extended continues its iterator.
            extended = cursor._replace(until=options["num_epochs"]) if resumes and cursor.until else cursor
            self._model_reader = self._read(pipeline, extended, options, resumes=resumes)
            return self._model_reader

        dataset.create_tuple_iterator = create_once
        undo.callback(vars(dataset).pop, "create_tuple_iterator", None)
        return undo

    def _seek_sink(self, pipeline: Pipeline, cursor: Cursor, undo: ExitStack, *, resumes: bool) -> None:
        """Start the device queue at the cursor. The batches bypass Python, so there are none to compare."""
        dataset, position = pipeline.dataset, cursor.position
        self._cursors = {}
        epoch, batch = divmod(position, pipeline.size)
        # No batch would reveal that a replay has missed the position, as it can if epochs vary in length.
        repeats_draws = resumes and self._can_replay(cursor) and profits_from_replay(pipeline, cursor)
        repeats_draws &= not pipeline.may_vary
        can_skip = pipeline.is_countable(position) and not needs_replay(pipeline, cursor)
        stride = pipeline.stride(epoch) if can_skip else 0
        reread = (batch if pipeline.repeats else 0) if stride else position
        if repeats_draws:
            stride = 0
        if reread:
            report_reread(pipeline, reread, self._log)
        iterator_seeds = self._seed_iterators(pipeline, cursor, resumes=resumes, sinks=True)
        if resumes and pipeline.runs_user_code:
            report_unverified(pipeline, position, "data sinking hides the batches from baftd", self._log)
            if not stride and self.initial_rng:
                undo.callback(seeds.RngReplay(self.initial_rng).on_first_batch)
        if position:  # the first launch waits while MindSpore skips
            self._first_sink.enter_context(pause_while(reading, at_once=False))
        undo.callback(dataset.set_init_step, dataset.get_init_step())
        dataset.set_init_step(position)
        if stride != pipeline.size or pipeline.explain_replay():
            undo.enter_context(pipeline.sending_from(epoch * stride + batch if stride else position, stride))
        undo.enter_context(iterator_seeds.sending(epoch if stride else 0))

    def iterate(self, dataset: Any) -> Iterator[Any]:
        """Return the untrained batches of all epochs. See `Checkpointer.iterate`."""
        return self.batches(dataset, self._claim(dataset).max_epochs, prefetch=False)

    def sink(self, dataset: Any, sink_size: int, start_queue: Callable[[], Callable[[], Any]]) -> Callable[[], Any]:
        """Call `mindspore.data_sink` through `start_queue` at the first untrained batch, and count its launches."""
        pipeline = self._claim(dataset)
        self.resolve_import(pipeline.size)
        start = self._pin_start(dataset)
        self.locate(dataset, start, 0, pipeline.max_epochs)
        with self.seek(dataset, start, self.trained, pipeline.size, sinks=True) as seek:
            with pipeline.sending_finitely():
                run_sink = start_queue()
            until_first_batch = seek.pop_all()
        POSITIONED.add(dataset.__transfer_dataset__)

        @wraps(run_sink)
        def launch() -> Any:
            self._drawn += sink_size
            with until_first_batch:
                return run_sink()

        return launch

    def _claim(self, dataset: Any) -> Pipeline:
        """Tie this position to a dataset that is read without end."""
        self._is_endless = True
        self._check_same_dataset(dataset)
        pipeline = self._inspect(dataset)
        if not pipeline.size:
            raise UsageError("the dataset has no batches.", hint="Check its files, and the batch size.")
        self._count_draws()
        return pipeline

    def _check_same_dataset(self, dataset: Any) -> None:
        if self._is_endless and self._pipeline is not None and self._pipeline.dataset is not dataset:
            raise UsageError(
                "two datasets would share one position.",
                hint='Give each further dataset its own name, as in ckpt.iterate(dataset, name="second").',
            )

    def ends_epoch(self) -> bool | None:
        """Return True if `Model.train` has no batch left in its epoch, or None if baftd does not see its batches."""
        return None if self._model_reader is None else self._model_reader.ends_epoch()

    def release(self) -> None:
        """Let go of the iterator of a `Model.train` or `batches` call that is over."""
        for position in (self, *self._named.values()):
            position._release_own()

    def _release_own(self) -> None:
        self._first_sink.close()
        if self._kept_reader is not None:
            self._kept_reader.close()
        self._model_reader = self._kept_reader = None

    def _prepare(self, pipeline: Pipeline, start: int, begin: int, done: int, steps: int) -> Cursor:
        """Return the place `done` batches after batch `start`."""
        size, cursor = pipeline.size, self._cursors.get(begin + done)
        if cursor is None or not done:
            epoch, batch = divmod(start + done, size)
            cursor = Cursor(begin, begin + done, start + done, size, epoch, batch, until=0 if done else epoch)
        if self._resuming and done:
            self._warn_if_resized(steps)
            if self._is_unrecorded and cursor.batch and not pipeline.always_rereads:
                self._warn_if_corrected(pipeline, cursor)
        else:
            cursor = cursor._replace(digests=())
        self._resuming, self._is_unrecorded, self.epoch_steps = False, False, steps
        self._offset = start - begin
        if not done:
            self.initial_rng = rng.capture()
            self._cost.load({})
        pipeline.dataset.set_init_step(start)
        return cursor

    def _read(
        self, pipeline: Pipeline, cursor: Cursor, options: Mapping[str, Any], *, resumes: bool, keep: bool = False
    ) -> Reader:
        may_rewind = pipeline.runs_user_code and cursor.trained > cursor.begin
        initial_rng = self.initial_rng if may_rewind else {}
        call = self._call_of(cursor.trained + 1)
        iterator_seeds = self._seed_iterators(pipeline, cursor, resumes=resumes, sinks=False)
        if resumes and iterator_seeds.is_lost:
            cursor = cursor._replace(digests=())
        return Reader(
            pipeline, iterator_seeds, cursor, options, initial_rng, self._record, self._log,
            stays_open=keep, resumes=resumes, call=call, is_replay_short=self._can_replay(cursor),
        )  # fmt: skip

    def _seed_iterators(self, pipeline: Pipeline, cursor: Cursor, *, resumes: bool, sinks: bool) -> IteratorSeeds:
        iterator_seeds = IteratorSeeds(pipeline, self._name, cursor.begin, sinks=sinks)
        if resumes and iterator_seeds.is_lost:
            report_unseeded_sampler(cursor.trained, self._log)
        return iterator_seeds

    def _warn_if_corrected(self, pipeline: Pipeline, cursor: Cursor) -> None:
        if pipeline.stride(cursor.epoch) != pipeline.size:
            note = (
                "the checkpoint has no record of its batches, and the release that saved it shuffled these files "
                "differently after a restart. This epoch may repeat or omit samples; later ones are not affected"
            )
            self._log.warning("data_position", batch=cursor.position, note=note)

    def _warn_if_resized(self, epoch_steps: int) -> None:
        if self.epoch_steps not in (0, epoch_steps):
            note = "the dataset's length differs from the checkpoint's; the position is counted in batches"
            self._log.warning("other_data", epoch_steps=epoch_steps, saved=self.epoch_steps, note=note)

    @property
    def has_fetched(self) -> bool:
        """Return True if the training thread has drawn a batch from `batches` since the last step."""
        return any(position._drawn and not position._prefetch for position in (self, *self._named.values()))

    @property
    def reads_ahead(self) -> bool:
        """Return True if the loop is known to draw batches before the steps that train them."""
        return bool(self._prefetch)

    @property
    def has_queued(self) -> bool:
        """Return True if the loop has read ahead to the end of `batches`, and has yet to train some of them."""
        return self.reads_ahead and self.trained < self._exhausted_at

    @property
    def uses_batches(self) -> bool:
        """Return True if this run has drawn a batch from `batches`."""
        return self._reader is not None

    @property
    def complete_epochs(self) -> int | None:
        """Return the number of trained epochs if the last trained batch ended one, else None."""
        position = self.origin.get("init_step", 0) + self.trained - self.drift(0)
        return position // self.epoch_steps if self.epoch_steps and not position % self.epoch_steps else None

    def is_past(self, dataset: Any, epochs: int) -> bool:
        """Return True if the job has trained a batch beyond the first `epochs` epochs."""
        position = self.origin.get("init_step", 0) + self.trained - self.drift(0)
        return position > epochs * int(dataset.get_dataset_size())

    def batches(
        self, dataset: Any, epochs: int, prefetch: bool | None, keep_iterator: bool | None = None
    ) -> Iterator[Any]:
        """Yield the untrained batches of the first `epochs` epochs. See `Checkpointer.batches`."""
        self._check_same_dataset(dataset)
        size = int(dataset.get_dataset_size())
        if prefetch is not None:
            self._prefetch = prefetch
        self.resolve_import(size)
        start = self._pin_start(dataset)
        # A script that counts epochs keeps their number in `extra`, or has skipped the earlier ones.
        was_uncorrected = self._is_unrecorded and self._may_loop_over_epochs
        self._may_loop_over_epochs = True
        self.locate(dataset, start, 0, epochs)
        done, end = self._remaining_range(epochs * size - start, size)
        if done >= end:
            if done == end:
                self.epoch_started = False
            return

        pipeline = self._inspect(dataset)
        resumes = self._resuming and done > 0
        cursor = self._prepare(pipeline, start, 0, done, size)
        is_inside_last_epoch = cursor.batch and not cursor.is_last and cursor.epoch == epochs - 1
        if was_uncorrected and is_inside_last_epoch:
            cursor = cursor._replace(is_uncorrected=True, digests=())
        first_epoch = cursor.epoch + 1 if cursor.is_last else cursor.epoch
        if done and 0 < cursor.until == first_epoch:
            may_replay = pipeline.can_switch_rng or profits_from_replay(pipeline, cursor)
            self._begin_call(done, Call(first_epoch, rng.capture() if may_replay else {}))

        expects_more = bool(self._exhausted_at) or first_epoch == epochs - 1
        keep = _keeps_iterator(pipeline, keep_iterator, expects_more=expects_more)
        reader = self._kept_reader
        if reader is None or not keep or not reader.extend(pipeline, done, epochs):
            self._release_own()
            if done:
                self._report_new_iterator_once(pipeline, cursor, keep_iterator)
            reader = self._read(pipeline, cursor, {"num_epochs": epochs}, resumes=resumes, keep=keep)
        self._kept_reader = None

        for _ in range(first_epoch, epochs):
            for batch in reader:
                done += 1
                self._drawn += 1
                self._reader = get_ident()
                self.epoch_started = True
                yield batch
        self._exhausted_at = done
        self.epoch_started = False
        self._kept_reader = reader if keep else None

    def _pin_start(self, dataset: Any) -> int:
        """Return the batch of `dataset` at which the job began."""
        init_step = int(dataset.get_init_step())
        skipped, self._skipped = self._skipped, 0
        if 0 < skipped <= init_step:  # the script has moved the dataset past its checkpoint itself
            self.trained += init_step - skipped
            init_step = 0
        return self.pin_origin("init_step", init_step)

    def _remaining_range(self, total: int, epoch_size: int) -> tuple[int, int]:
        """Return the job's count of batches before and after a call that asks for `total` since its start."""
        end = total + self.drift(0, self._drawn)
        # Batches drawn since the last step count only if a gradient accumulation continues into this call's epochs.
        continues_last_call = self.trained + self._drawn == self._exhausted_at < end
        if self._prefetch or self._drawn >= epoch_size or not continues_last_call:
            self._drawn = 0
        done = self.trained + self._drawn
        end = total + self.drift(0, self._drawn)
        follows_other_call = done and self._exhausted_at
        if follows_other_call and (epoch_size != self.epoch_steps or done >= end):
            self._report_skipped(min(done, end))
        return done, end

    def _report_skipped(self, batches: int) -> None:
        finding = Finding(
            LOADER_NOT_SAVED,
            "batches",
            "ckpt.batches() counts from the start of the job, so this call skips as many batches as earlier calls "
            "yielded",
            "Use one dataset and pass the total number of epochs so far, which is `epoch + 1` in a loop over epochs",
        )
        if self._policy.can_stop(finding.name):
            self._policy.judge(finding)
            self._policy.stop_if_wrong()  # the loop may have no further step
        self._log.warning("batches_skipped", batches=batches, note=finding.message)

    def _report_new_iterator_once(self, pipeline: Pipeline, cursor: Cursor, keep_iterator: bool | None) -> None:
        if self.uses_batches and pipeline.always_rereads and not self._has_reported_new_iterator:
            self._has_reported_new_iterator = True
            report_new_iterator(pipeline, cursor.position, keep_iterator, self._log)

    def _begin_call(self, done: int, call: Call) -> None:
        """Record a call, and forget those before the last trained batch's. A loop that reads ahead is still in that."""
        oldest = max((begin for begin in self._calls if begin < self.trained), default=0)
        self._calls = {begin: known for begin, known in self._calls.items() if oldest <= begin < done} | {done: call}

    def step(self, count: int) -> None:
        """Advance past the batches of `count` completed steps."""
        self._first_sink.close()
        drawn, self._drawn, before = self._drawn, 0, self.trained - self._surplus
        if self._reader is not None and self._prefetch is None:
            self._detect_prefetch(drawn, count)
        batches = count if self._reader is None or self._prefetch else drawn
        self.trained += batches
        for passed in range(before, self.trained - self._surplus):
            self._cursors.pop(passed, None)
        if self._pipeline is not None:
            self._cost.step(self._pipeline, self._offset + self.trained, batches, sinks=self._sinks)
        for position in self._named.values():
            position.step(count)

    def _detect_prefetch(self, drawn: int, count: int) -> None:
        """Tell gradient accumulation, which draws several batches in every step, from filling a queue in the first."""
        surplus, self._surplus = self._surplus, 0
        read_all = not surplus and drawn > count and self.trained + drawn == self._exhausted_at
        if read_all or self._reader != get_ident() or (surplus and drawn <= count):
            self._prefetch = True
            self.trained -= surplus
            self._log.warning(
                "data_position", note="the loop appears to read ahead, so each step is counted as one batch. Pass "
                "prefetch=True to ckpt.batches() to confirm, or prefetch=False if it skips or accumulates batches",
            )  # fmt: skip
        elif surplus or drawn <= count:
            self._prefetch = False
        else:
            self._surplus = drawn - count


def _keeps_iterator(pipeline: Pipeline, requested: bool | None, *, expects_more: bool) -> bool:
    """Return True if a call of `batches` shares its iterator with the calls before and after it."""
    if not pipeline.always_rereads or not pipeline.can_stay_open:
        return False
    if requested is not None:
        return requested
    return expects_more and not pipeline.explain_missed_changes()
