"""Track a pass over a loader, so that `resume` can return to it. Every front end does this through `LoaderPass`.

Tracking draws no random numbers, so a run yields the same batches as it would without baftd.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from time import perf_counter
from typing import Any

from baft_client.process._data_restore import ReplayEstimate
from baft_torch._data.digest import batch_digest, quick_digest
from baft_torch._data.holdings import find_slots, is_opaque_iterator
from baft_torch._data.loader import (
    can_load_position,
    generators_of,
    has_running_workers,
    inner_loader,
    is_map_style,
    is_persistent,
    is_torch_loader,
    length_of,
    prepared_loader,
    reseed_collator,
    stream_is_stateless,
)
from baft_torch._data.recorder import recorder_of, recording
from baft_torch._data.replay import END, PROBE_INTERVAL, LoaderReplay, Probes, RngState
from baft_torch._data.wrappers import WrapperCheck
from baft_torch._state import rng as _rng
from baft_torch._state.aux_state import to_tree
from baftd.checkpoint.serialization.state_tree import validate
from baftd.errors import UsageError

__all__ = ["STATELESS", "VERSION", "LoaderPass", "Position", "find_iterator"]

VERSION = 1
"""Version of `Position.seek`."""

STATELESS = "make each batch depend only on its indices, the epoch and random generators"
_STREAM = (
    "the loader has neither an indexed dataset nor a saved position. Give it state_dict() and load_state_dict(), or "
    "give them to its stream and use torchdata's StatefulDataLoader"
)
_PREPARED_STREAM = (
    "a stream that Accelerate has prepared cannot skip batches. Use an indexed dataset, or shorter epochs"
)
_UNRECORDED = (
    "the loader's iterator was created before baftd could follow it. Do not start it before resume(), and turn off "
    "Accelerate's use_stateful_dataloader"
)


@dataclass
class Position:
    """A position in a pass. Each front end stores these fields under its own names."""

    index: int = 0
    """Number of batches that were fetched."""
    first_batch: int | None = None
    """Digest of the first batch, which verifies a replay."""
    iter_rng: RngState | None = None
    """RNG state before the iterator was created."""
    first_fetch_rng: RngState | None = None
    """RNG state before the first fetch, at which samplers draw their seed."""
    last_fetch_rng: RngState | None = None
    """RNG state before the latest fetch, for loaders that read ahead."""
    workers_running: bool = False
    """Persistent workers existed when the pass began."""
    loader: Any = None
    """The loader's own `state_dict()`, which the front end reads when it saves."""
    probes: Probes = field(default_factory=dict)
    seek: Mapping[str, Any] = field(default_factory=dict)
    """The mark and the workers' states. Releases up to 0.4.0 saved none."""


class LoaderPass:
    """Iterates over one loader, and records how to reproduce the current pass."""

    def __init__(
        self, loader: Any, warn: Callable[[str, str], None], extra_generators: Mapping[str, Any] | None = None
    ) -> None:
        """Wrap a loader. The dataset may draw from `extra_generators`, so a resume must not leave them advanced."""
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
        self.warn = warn
        self._inner = inner_loader(loader)
        self.recorder = recorder_of(self._inner) if is_torch_loader(self._inner) else None
        self._patches = ExitStack() if self.recorder is None else recording()
        if self.recorder is not None:
            self.recorder.is_claimed = self.recorder.follows_new_iterators = True
        self.find_generators()
        self.replay = LoaderReplay(loader, warn, self.set_rng, self.recorder)
        self.wrapper = WrapperCheck(loader)
        self._estimate = ReplayEstimate(warn)
        self._is_map_style = is_map_style(loader)
        self.is_indexed = self._is_map_style and getattr(self._inner, "in_order", True)
        self._held_iterator = find_iterator(loader) if self.is_indexed else ""
        self._is_prepared = prepared_loader(loader) is not None
        self._is_persistent = is_persistent(loader)
        self._checks_output = self.recorder is not None and not self.wrapper.is_known
        """Whether marks have the digest of the batch that the loop received, besides those from the workers."""
        self._has_yielded = self.seek_failed = False
        self._count, self._seconds = 0, 0.0
        self._length: int | None = None

    def close(self) -> None:
        """Remove the instrumentation. The pass can go on, as it does if auto-attach gives up."""
        if self.recorder is not None:
            self.recorder.is_claimed = self.recorder.follows_new_iterators = False
            self.recorder.local = None
            self.recorder.continue_from(None)
        self._patches.close()

    def find_generators(self) -> None:
        """Look for the loader's generators again, because a script may replace them between passes."""
        self.generators.clear()
        self.generators |= generators_of(self.loader) | self.extra_generators
        if self.recorder is not None:
            self.recorder.saved_generators = list(map(_rng.unwrap, self.generators.values()))

    def capture_rng(self) -> dict[str, Any]:
        """Return the state of the global RNGs and the loader's generators."""
        return _rng.capture(self.generators)

    # ------------------------------------------------------------ tracking

    def begin(self, rng: RngState | None = None, *, skipped: int = 0) -> None:
        """Record the start of a pass. Then call `open()`, or set `iterator` to one that omits `skipped` batches."""
        running = has_running_workers(self.loader)
        self.position = Position(skipped, iter_rng=rng or self.capture_rng(), workers_running=running)
        self.position.seek = self.between_passes()
        if self.recorder is not None:
            self.recorder.continue_from(None)
        self._estimate.reset()
        self.expect_iterator(skipped)

    def open(self) -> None:
        """Create the iterator."""
        self.iterator = iter(self.loader)
        self.wrapper.end_call()

    def fetch(self, rng: RngState | None = None) -> Any:
        """Return the next batch, or END. `rng` is the current result of `capture_rng`, if the caller has it."""
        position = self.position
        if rng is None:
            is_full = self._checks_output or not position.index
            rng = self.capture_rng() if is_full else _rng.capture_host(self.generators)
        if not position.index:
            position.first_fetch_rng = rng
        if self.loads_position:
            batch = self.replay.fetch(self.batches(), position.index, position.probes, self.generators)
        else:
            batch = self._next()
        if batch is END:
            self._check_restarted()
            return END
        if not position.index:
            position.first_batch = batch_digest(batch)
        position.index += 1
        position.last_fetch_rng = rng if self._is_prepared else None
        self._has_yielded = True
        self._record(batch, rng)
        return batch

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
        return {**seek, "latest": recorder.saved_workers()} if seek and recorder and recorder.local else seek

    def between_passes(self) -> dict[str, Any]:
        """End the pass, even if it has batches left. Return the `Position.seek` from which the next one begins."""
        recorder = self.recorder
        if recorder is None or (recorder.workers and not self._is_persistent):
            return {}
        recorder.finish_pass()
        workers = recorder.saved_workers()
        return {"version": VERSION, "start": workers, "latest": workers, "new": recorder.is_new and recorder.passes < 2}

    def expect_iterator(self, count: int) -> None:
        """Drop the iterator, and follow the next one, which omits `count` batches."""
        self.iterator, self._count = None, count
        if self.recorder is not None:
            self.recorder.follows_new_iterators = True
            self.recorder.digests = {}
        self._length = length_of(self._inner) if self.is_indexed and not self.wrapper.is_known else None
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
        self._seconds = max(perf_counter() - began, recorder.seconds - loading if recorder else 0.0)
        if batch is not END:
            self._count += 1
            is_wrapped = self.loader is not self._inner or not self.wrapper.is_known
            if is_wrapped and recorder is not None and recorder.digests:
                self.wrapper.fetched(self.iterator, self._count, recorder, self._length)
        return batch

    def _record(self, batch: object, rng: RngState) -> None:
        """Update `Position.seek` after a fetch, and the estimate of a resume's time."""
        position, recorder = self.position, self.recorder
        if recorder is not None and recorder.follows_new_iterators:
            recorder.follows_new_iterators = False
            recorder.continue_from(None)
        if recorder is not None and recorder.digests:
            seek: dict[str, Any] = {"version": VERSION}
            if self._is_persistent or not recorder.workers:
                seek["start"] = recorder.saved_workers(at_start=True)
            if self._is_persistent or (self.loads_position and recorder.workers):
                seek["latest"] = recorder.saved_workers()
            self._checks_output |= self.is_indexed and None in recorder.digests.values()
            if self._checks_output or not recorder.workers:  # the training process's RNGs shape the batches
                seek["rngs"] = [*position.seek.get("rngs", ()), rng][-1 - self.wrapper.read_ahead :]
            if self.is_indexed and not self.wrapper.problem:
                seek["mark"] = self._mark(batch, seek.get("rngs", [])) or position.seek.get("mark")
            position.seek = seek
        else:
            position.seek = {}
        if reason := self._why_replayed():
            self._estimate.add(self._seconds, reason)

    def _mark(self, batch: object, rngs: list[RngState]) -> dict[str, Any] | None:
        """Return what it takes to load and verify each worker's latest batch, and those that were read ahead."""
        recorder, index = self.recorder, self.position.index
        assert recorder is not None
        workers = recorder.workers or 1
        first = min(index - self._checks_output, recorder.count - workers)
        if first - workers not in recorder.states or not 0 <= recorder.count - index <= self.wrapper.read_ahead:
            return None
        output = quick_digest(batch, may_synchronize=index % PROBE_INTERVAL == 0) if self._checks_output else None
        if self._checks_output and output is None:
            return None
        states = {each % workers: recorder.states[each] for each in range(first - workers, first)}
        return {
            "index": index,
            "first": first,
            "workers": {"count": recorder.workers, "seed": recorder.seed, "states": states},
            "digests": [recorder.digests[each] for each in range(first, recorder.count)],
            "output": output,
            "rngs": rngs,
        }

    def _why_replayed(self) -> str:
        """Return why a resume would read the latest batch again and what to do about it, or "" if it would not."""
        recorder, position = self.recorder, self.position
        if self.loads_position and not self.replay.is_stateless:
            return ""
        if recorder is None or not self._is_map_style:
            return _PREPARED_STREAM if self._is_prepared else _STREAM
        if self.wrapper.is_known and not (self.may_replay and self.is_indexed):
            return ""
        if self.wrapper.problem or self.wrapper.name == "DataLoaderDispatcher":
            problem = self.wrapper.problem or "gets its batches from another rank"
            return f"{self.wrapper.name} {problem}. Use the DataLoader without it, or give it a state_dict()"
        if not recorder.digests:
            return _UNRECORDED if position.first_fetch_rng else ""
        if recorder.unsaved:
            return f"loading changes {recorder.unsaved}. Unless that is only a cache, {STATELESS}"
        if self._held_iterator:
            return f"{self._held_iterator} is an iterator, whose position cannot be saved. {STATELESS.capitalize()}"
        if self.seek_failed:
            return f"the last resume could not skip them. {STATELESS.capitalize()}"
        if position.index > 2 * (PROBE_INTERVAL + recorder.workers) and not position.seek.get("mark"):
            return "the batches cannot be compared. Return dense tensors, arrays, numbers or strings from collate_fn"
        return ""

    def _check_restarted(self) -> None:
        if self.iterator is self.loader and self._has_yielded and not (self.position.index or self.loads_position):
            raise UsageError(
                f"{type(self.loader).__name__} is its own iterator, and had no batch for a second epoch.",
                hint="Make its __iter__() start a new pass.",
            )

    # ------------------------------------------------------------ resume

    def can_load(self, state: object) -> bool:
        """Return True if the loader's own `state` restores its position."""
        return self.loads_position and state is not None and not stream_is_stateless(self.loader, state)

    @property
    def can_skip(self) -> bool:
        """Return True if batches can be skipped in the sampler without knowing anything about the saved run."""
        return self._is_map_style and self.wrapper.is_known


def find_iterator(loader: Any) -> str:
    """Return the path of an iterator that loading may consume, or "". A seek could neither restore nor rewind it."""
    inner = inner_loader(loader)
    slots = find_slots({name: getattr(inner, name) for name in ("sampler", "batch_sampler", "dataset", "collate_fn")})
    return next((path for path, slot in slots.items() if is_opaque_iterator(slot.value)), "")


def _set_rng(loader: Any, generators: dict[str, Any], warn: Callable[[str, str], None], state: RngState) -> None:
    saved = {name: each for name, each in state.get("generators", {}).items() if name in generators}
    if "collator" not in saved:  # it had not been called yet
        reseed_collator(loader)
    for message in _rng.restore({**state, "generators": saved}, generators):
        warn("random_numbers", message)
