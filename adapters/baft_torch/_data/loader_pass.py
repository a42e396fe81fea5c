"""Track a pass over a loader, so that `resume` can return to it. Every front end does this through `LoaderPass`.

Tracking draws no random numbers, so a run yields the same batches as it would without baftd.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from time import perf_counter
from typing import Any

from baft_client.policy import Finding
from baft_client.process._data_restore import ReplayEstimate
from baft_torch._data.changes.watch import SamplerWatch
from baft_torch._data.digest import batch_digest, quick_digest
from baft_torch._data.holdings import find_slots, is_opaque_iterator
from baft_torch._data.job import DataJob
from baft_torch._data.late_resume import is_extrapolated
from baft_torch._data.length import length_of
from baft_torch._data.loader import (
    can_load_position,
    check_releases,
    generators_of,
    has_running_workers,
    inner_loader,
    is_map_style,
    is_persistent,
    is_torch_loader,
    prepared_loader,
    reseed_collator,
    stream_is_stateless,
    workers_of,
)
from baft_torch._data.order import Generators, find_generators
from baft_torch._data.own_state import OwnState
from baft_torch._data.pass_counts import read_pass_counts
from baft_torch._data.position import VERSION, Mark, Position, RngState, at_pass_start
from baft_torch._data.recorder import recorder_of, recording
from baft_torch._data.replay import END, LoaderReplay
from baft_torch._data.split import SplitWatch
from baft_torch._data.verdict import STATELESS, Verdict, Way
from baft_torch._data.wrappers import WrapperCheck
from baft_torch._state import rng as _rng
from baft_torch._state.aux_state import to_tree
from baftd.checkpoint.serialization.state_tree import validate
from baftd.errors import UsageError

__all__ = ["LoaderPass"]

DEVICE_MARK_INTERVAL = 32
"""Number of batches between marks if hashing a batch has to wait for a device."""

_STREAM = (
    "the loader has neither an indexed dataset nor a saved position. Give it state_dict() and load_state_dict(), or "
    "give them to its stream and use torchdata's StatefulDataLoader"
)
_PREPARED_STREAM = (
    "a stream that Accelerate has prepared cannot skip batches. Use an indexed dataset, or shorter epochs"
)
_UNORDERED = Finding(
    "loader_not_saved",
    "in_order",
    "the loader has in_order=False, so a resume would repeat some batches and skip others",
    "Set it to True",
)
_UNRECORDED = (
    "the loader's iterator was created before baftd could follow it. Do not start it before resume(), and turn off "
    "Accelerate's use_stateful_dataloader"
)


class LoaderPass:
    """Iterates over one loader, and records how to reproduce the current pass."""

    def __init__(
        self, loader: Any, warn: Callable[[str, str], None], extra_generators: Mapping[str, Any] | None = None
    ) -> None:
        """Wrap a loader. The dataset may draw from `extra_generators`, so a resume must not leave them advanced."""
        check_releases(loader)
        self.loader = loader
        self.generators: dict[str, Any] = {}
        self.extra_generators = dict(extra_generators or {})
        self.set_rng = partial(_set_rng, loader, self.generators, warn)
        """Restores the result of `capture_rng`. A method would form a cycle, which keeps the workers running."""
        self.loads_position = can_load_position(loader)
        self.position = Position()
        self.iterator: Iterator[Any] | None = None
        self.may_replay = True
        """If False, an indexed dataset skips its trained batches even where only a replay would be exact."""
        self.job = DataJob()
        self._split = SplitWatch()
        self.order = self.job.orders[None]
        self._restored_rng = b""
        self.seek_failed = False
        self.warn = warn
        self._inner = inner_loader(loader)
        self.recorder = recorder_of(self._inner) if is_torch_loader(self._inner) else None
        self._patches = ExitStack() if self.recorder is None else recording()
        self.find_generators()
        self.replay = LoaderReplay(loader, warn, self.set_rng)
        self.own_state = OwnState(loader, self.replay, self.set_rng, self.recorder)
        self.wrapper = WrapperCheck(loader)
        self._is_map_style = is_map_style(loader)
        self.is_indexed = self._is_map_style and getattr(self._inner, "in_order", True)
        self._sampler_iterator = _find_sampler_iterator(self._inner) if self.is_indexed else ""
        """The path of an iterator that the sampler holds, or "". A resume could not rewind it."""
        self._samplers = SamplerWatch()
        self._is_prepared = prepared_loader(loader) is not None
        self._is_persistent = is_persistent(loader)
        self._checks_output = self.recorder is not None and not self.wrapper.is_known
        """Whether marks have the digest of the batch that the loop received, besides those from the workers."""
        self._estimate = ReplayEstimate(warn)
        self._has_yielded = False
        self._count = 0
        self._seconds = 0.0
        """The time that reading this pass again would take."""
        self._length: int | None = None

    def join(self, job: DataJob, key: Hashable, created_from: RngState | None = None) -> None:
        """Become the job's loader of this `key`. `created_from` is the RNG state from which a restart creates it."""
        self.job = job
        self._split = job.splits[key]
        self.order = job.orders[key]
        self._restored_rng = b"" if created_from is None else created_from["torch"]
        self._split.observe(self.loader, job.launch)

    def close(self) -> None:
        """Remove the instrumentation. The pass can go on, as it does if auto-attach gives up."""
        if self.recorder is not None:
            self.recorder.release()
        self._patches.close()

    def find_generators(self) -> None:
        """Look for the loader's generators again, because a script may replace them between passes."""
        self.generators.clear()
        self.generators |= generators_of(self.loader) | self.extra_generators
        if self.recorder is not None:
            self.recorder.claim(map(_rng.unwrap, self.generators.values()))

    def order_generators(self) -> Generators:
        """Return the generators from which the loader draws its order."""
        others = {name: each for name, each in self.generators.items() if name not in self.extra_generators}
        return find_generators(self.loader, others, self.extra_generators.values())

    def capture_rng(self) -> dict[str, Any]:
        """Return the state of the global RNGs and the loader's generators."""
        return _rng.capture(self.generators)

    # ------------------------------------------------------------ tracking

    def begin(self, rng: RngState | None = None, *, skipped: int = 0, seek: Mapping[str, Any] | None = None) -> None:
        """Record the start of a pass. Then call `open()`, or set `iterator` to one that omits `skipped` batches.

        `rng` and `seek` are the results of `capture_rng()` and `before_pass()`, if the caller has them.
        """
        running = has_running_workers(self.loader)
        self.position = Position(skipped, iter_rng=rng or self.capture_rng(), workers_running=running)
        self.position.seek = self.before_pass() if seek is None else seek
        if self.recorder is not None:
            self.recorder.continue_from(None)
        self.count_batches()
        self.expect_iterator(skipped)

    def open(self) -> None:
        """Create the iterator."""
        self.wrapper.begin_call()
        self.iterator = iter(self.loader)
        self.wrapper.end_call()

    def fetch(self, rng: RngState | None = None) -> Any:
        """Return the next batch, or END. `rng` is the current result of `capture_rng`, if the caller has it."""
        position = self.position
        if rng is None:
            rng = self._capture_rng_for_fetch()
        position.loader = None
        if not position.index:
            position.first_fetch_rng = rng
            self._check_loader()
        if self.loads_position:
            batch = self.own_state.fetch(self.batches(), position.index, position.probes, self.generators)
        else:
            batch = self._next()
        if batch is END:
            self._check_restarted()
            self.wrapper.end_pass()
            self._samplers.end_pass()
            if self.recorder is not None:
                self.recorder.end_local_pass()
            return END
        if not position.index:
            position.first_batch = batch_digest(batch)
            if is_extrapolated():
                self._seconds = 0.0
        position.index += 1
        position.last_fetch_rng = rng if self._is_prepared else None
        self._has_yielded = True
        if self.recorder is not None:
            self.recorder.keep_iterator()
        verdict = self.verdict()
        at_start = _start_entry(position.seek, "counts") | _start_entry(position.seek, "order")
        position.seek = self._seek_after(batch, rng, verdict) | at_start
        if self._split.record:
            position.seek |= self._split_entry()
        if self._estimate.is_due(self._seconds) and (reason := self._why_replayed(verdict)):
            self._estimate.report(reason)
        return batch

    def _check_loader(self) -> None:
        """Report why a resume of this pass would train other samples."""
        launch = self.job.launch
        self._split.observe(self.loader, launch)
        self._split.check_seeded(launch, self.warn, self._restored_rng or launch.rng)
        if not self._has_yielded and workers_of(self.loader) > 1 and not getattr(self._inner, "in_order", True):
            launch.policy.report([_UNORDERED], self.warn, event="dataloader_inexact")

    def _split_entry(self) -> dict[str, Any]:
        return _seek_entry("split", self._split.state(self.job.launch))

    def _capture_rng_for_fetch(self) -> RngState:
        """Capture the RNGs that the next fetch may draw from, as far as a resume repeats that fetch."""
        if self._checks_output or not self.position.index:
            return self.capture_rng()
        loads_in_workers = self.recorder is not None and self.recorder.workers
        return {} if loads_in_workers and not self._is_prepared else _rng.capture_host(self.generators)

    def read_state(self, owner: Any) -> object:
        """Return the state of the loader or its dataset. If it has none that can be saved, warn and return None."""
        if owner is None:
            return None
        try:
            state = to_tree(owner.state_dict(), "dataloader")
            validate(state)
        except Exception as error:  # noqa: BLE001  this also runs between snapshots, where it must not stop training
            if isinstance(error, UsageError) or self.position.index:  # a pass may begin without a state
                self.warn(
                    "state_not_saved",
                    f"{type(owner).__name__}.state_dict() is not saved, so a resume replays the epoch without that "
                    f"state: {error}",
                )
            return None
        return state

    def saved_seek(self) -> Mapping[str, Any]:
        """Return `position.seek` for a checkpoint that is taken now."""
        recorder, seek = self.recorder, self.position.seek
        if not (seek and recorder and recorder.local):
            return seek
        if self.position.index == 1 and "rngs" in seek:  # Lightning may have run the epoch's hooks since that fetch
            recorder.refresh_local()
            seek = {**seek, "version": VERSION, "verdict": self.verdict().to_state()}
        return {**seek, "latest": recorder.saved_workers()}

    def between_passes(self) -> dict[str, Any]:
        """End the pass, even if it has batches left. Return the `Position.seek` from which the next one begins."""
        return self._seek_between(self.order.end_pass(self.order_generators()))

    def before_pass(self) -> dict[str, Any]:
        """Do the same as `between_passes`, once the script has prepared the loader for the next pass."""
        return self._seek_between(self.order.begin_pass(self.order_generators(), self.warn))

    def _seek_between(self, order: object) -> dict[str, Any]:
        seek = self._finish_recording() | self._split_entry() | _seek_entry("next_order", order)
        return seek if self.loads_position else seek | _seek_entry("next_counts", read_pass_counts(self.loader))

    def _finish_recording(self) -> dict[str, Any]:
        recorder = self.recorder
        if recorder is None:
            return {}
        recorder.finish_pass()
        recorder.end_local_pass()
        carried = self.verdict().select(lambda _, finding: finding.outlives_pass).adding(self._samplers.end_pass())
        seek = {"version": VERSION, "verdict": carried.to_state()}
        if recorder.workers and not self._is_persistent:
            return seek if carried.unsaved else {}
        workers = recorder.saved_workers()
        return {**seek, "start": workers, "latest": workers, "new": recorder.is_new and recorder.passes < 2}

    def count_batches(self) -> None:
        """Read the length of the next pass. That may run a collective, so all ranks must call this equally often."""
        needs_length = self.is_indexed and (self._inner.num_workers or not self.wrapper.is_known)
        self._length = length_of(self._inner) if needs_length else None

    def expect_iterator(self, count: int) -> None:
        """Drop the iterator, and follow the next one, which omits `count` batches."""
        self.iterator = None
        self._count = count
        self._seconds = 0.0
        if self.recorder is not None:
            self.recorder.expect_iterator(self._length)
            saved = [*map(_rng.unwrap, self.generators.values()), *self.order_generators().own.values()]
            self._samplers.begin_pass(self._inner, saved)
        self.wrapper.begin_pass()

    def batches(self) -> Iterator[Any]:
        """Yield from the iterator without changing `position`."""
        while (batch := self._next()) is not END:
            yield batch

    def _next(self) -> Any:
        """Fetch a batch, and observe the loader while doing so."""
        assert self.iterator is not None
        recorder = self.recorder
        if self.is_indexed:
            self.wrapper.begin_call()
        began, loading = perf_counter(), recorder.seconds if recorder else 0.0
        batch = next(self.iterator, END)
        self._seconds += max(perf_counter() - began, recorder.seconds - loading if recorder else 0.0)
        if batch is not END:
            self._count += 1
            is_wrapped = self.loader is not self._inner or not self.wrapper.is_known
            if is_wrapped and recorder is not None and recorder.recent:
                self.wrapper.fetched(self.iterator, self._count, recorder, self._length)
        return batch

    def _check_restarted(self) -> None:
        if self.iterator is self.loader and self._has_yielded and not (self.position.index or self.loads_position):
            raise UsageError(
                f"{type(self.loader).__name__} is its own iterator, and had no batch for a second epoch.",
                hint="Make its __iter__() start a new pass.",
            )

    # ------------------------------------------------------------ what a resume will find

    def verdict(self) -> Verdict:
        """Return what loading has changed up to the latest batch."""
        findings = {} if self.recorder is None else self.recorder.findings()
        return Verdict(findings, self._seconds).adding(self.wrapper.findings())

    @property
    def _is_mark_overdue(self) -> bool:
        """Return True if the pass still has no mark, because none of its batches could be hashed."""
        expected_by = 2 * (DEVICE_MARK_INTERVAL + workers_of(self.loader))
        return self._checks_output and self.position.index > expected_by and not self.position.seek.get("mark")

    def _seek_after(self, batch: object, rng: RngState, verdict: Verdict) -> dict[str, Any]:
        """Return `Position.seek` after a fetch."""
        recorder, previous = self.recorder, self.position.seek
        if recorder is None or not recorder.recent:
            return _seek_entry("verdict", verdict.to_state()) if self.loads_position else {}  # for its time
        seek: dict[str, Any] = {"version": VERSION, "verdict": verdict.to_state()}
        if self._is_persistent or not recorder.workers:
            seek["start"] = recorder.saved_workers(at_start=True)
        if self._is_persistent or (self.loads_position and recorder.workers):
            seek["latest"] = recorder.saved_workers()
        if self.is_indexed and recorder.digests_from(recorder.count - 1) == [None]:
            self._checks_output = True
        if rng and (self._checks_output or not recorder.workers):  # the training process's RNGs shape the batches
            seek["rngs"] = [*previous.get("rngs", ()), rng][-1 - self.wrapper.read_ahead :]
        if self.is_indexed and not self.wrapper.problem:
            # An earlier mark stays valid, unless its digests are those of another version.
            earlier = previous.get("mark") if previous.get("version") == VERSION else None
            seek["mark"] = self._new_mark(batch, seek.get("rngs", []), verdict, earlier) or earlier
        return seek

    def _new_mark(self, batch: object, rngs: list[RngState], verdict: Verdict, earlier: Mark | None) -> Mark | None:
        """Return a mark at the latest batch, if a seek could go there and verify the result."""
        recorder, index = self.recorder, self.position.index
        assert recorder is not None
        if not (0 <= recorder.count - index <= self.wrapper.read_ahead and self.wrapper.is_compared):
            return None
        first = min(index - self._checks_output, recorder.count - (recorder.workers or 1))
        workers = recorder.workers_before(first, must_be_compared=not (verdict.findings and verdict.unsaved))
        digests = recorder.digests_from(first)
        if workers is None or digests is None:
            return None
        output = None
        if self._checks_output:
            is_overdue = index - (earlier["index"] if earlier else 0) >= DEVICE_MARK_INTERVAL
            if (output := quick_digest(batch, may_synchronize=is_overdue)) is None:
                return None
        return Mark(index=index, first=first, digests=digests, workers=workers, rngs=rngs, output=output)

    def _why_replayed(self, verdict: Verdict) -> str:
        """Return why a resume would read this pass again and what to do about it, or "" if it would not."""
        if self.loads_position and not self.own_state.is_stateless:
            omitted = self.own_state.worth_replaying(self.own_state.omitted(verdict))
            is_worth_its_time = omitted.insists or self.own_state.is_quick(omitted)
            may_replay = self.may_replay and self.own_state.can_replay(self.position, lambda: is_worth_its_time)
            return omitted.format_forecast() if omitted.way(may_replay=may_replay) is Way.REPLAY else ""
        if self.can_skip and not (self.may_replay and self.is_indexed):
            return ""
        if obstacle := self._why_unmarked():
            return obstacle
        if verdict.way(may_replay=self.may_replay) is Way.REPLAY:
            return verdict.format_forecast()
        return f"the last resume could not skip them. {STATELESS.capitalize()}" if self.seek_failed else ""

    def _why_unmarked(self) -> str:
        """Return why no position in this pass has a mark that a resume could use, or ""."""
        recorder, position = self.recorder, self.position
        if recorder is None or not self._is_map_style:
            return _PREPARED_STREAM if self._is_prepared else _STREAM
        if self.wrapper.problem or self.wrapper.name == "DataLoaderDispatcher":
            problem = self.wrapper.problem or "gets its batches from another rank"
            return f"{self.wrapper.name} {problem}. Use the DataLoader without it, or give it a state_dict()"
        if not recorder.recent:
            return _UNRECORDED if position.first_fetch_rng else ""
        if self._sampler_iterator:
            return f"{self._sampler_iterator} is an iterator, whose position cannot be saved. {STATELESS.capitalize()}"
        if self._is_mark_overdue:
            return "the batches cannot be compared. Return dense tensors, arrays, numbers or strings from collate_fn"
        return ""

    # ------------------------------------------------------------ resume

    def compare_split(
        self, seek: Mapping[str, Any], *, is_saved_loader: bool = True, is_between_passes: bool = False
    ) -> None:
        """Raise NotResumable if the loader selects other samples than at a saved position. See `SplitWatch.compare`."""
        known = {"is_saved_loader": is_saved_loader, "is_between_passes": is_between_passes}
        self._split.compare(seek.get("split"), self.job.launch, self.warn, **known)

    def continue_at(self, saved: Position, verdict: Verdict) -> None:
        """Go on tracking from a position that a resume has reached."""
        state = saved.loader if self.can_load(saved.loader) else None
        self.position = replace(saved, loader=state, probes=dict(saved.probes))
        self.position.seek = {key: value for key, value in saved.seek.items() if key != "split"} | self._split_entry()
        self._seconds = verdict.seconds if is_extrapolated() else max(self._seconds, verdict.seconds)
        if self.recorder is not None and "start" in saved.seek:
            self.recorder.continue_pass(saved.seek["start"], saved.seek.get("latest"))

    @property
    def can_restart(self) -> bool:
        """Return True if a resume can open the pass again after a seek that has failed."""
        return self.is_indexed and not self._sampler_iterator

    def can_load(self, state: object) -> bool:
        """Return True if the loader's own `state` restores its position."""
        return self.loads_position and state is not None and not stream_is_stateless(self.loader, state)

    @property
    def can_skip(self) -> bool:
        """Return True if batches can be skipped in the sampler without knowing anything about the saved run."""
        return self._is_map_style and self.wrapper.is_known


def _seek_entry(key: str, value: object) -> dict[str, Any]:
    return {"version": VERSION, key: value} if value else {}


def _start_entry(seek: Mapping[str, Any], record: str) -> dict[str, Any]:
    return _seek_entry(f"start_{record}", at_pass_start(seek, record))


def _find_sampler_iterator(loader: Any) -> str:
    """Return the path of an iterator that the sampler holds, if there is one."""
    slots = find_slots({"sampler": loader.sampler, "batch_sampler": loader.batch_sampler}, [loader.dataset])
    return next((path for path, slot in slots.items() if is_opaque_iterator(slot.value)), "")


def _set_rng(loader: Any, generators: dict[str, Any], warn: Callable[[str, str], None], state: RngState) -> None:
    saved = {name: each for name, each in state.get("generators", {}).items() if name in generators}
    if "collator" not in saved:  # it had not been called yet
        reseed_collator(loader)
    for message in _rng.restore({**state, "generators": saved}, generators):
        warn("random_numbers", message)
