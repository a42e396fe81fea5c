"""Implement `ckpt.batches()` and `ckpt.iterate()`: go through epochs, and resume at the first untrained batch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import copy, deepcopy
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any

import numpy as np
import torch

from baft_torch._data.job import DataJob
from baft_torch._data.length import length_of
from baft_torch._data.libraries import is_elastic, library_of
from baft_torch._data.loader import (
    base_loader,
    drop_initial_iterator,
    has_initial_iterator,
    has_state,
    inner_loader,
    is_persistent,
    is_reiterable,
    prepared_loader,
    set_epoch,
    stream_is_stateless,
    unsaved_sampler,
)
from baft_torch._data.loader_pass import LoaderPass
from baft_torch._data.order import Caller
from baft_torch._data.parts import DataParts
from baft_torch._data.position import Position, Probes, at_pass_start
from baft_torch._data.read_ahead import ReadAheadWatch
from baft_torch._data.replay import END
from baft_torch._data.resume import resume_between_passes, resume_pass
from baft_torch._data.unpositioned import LOADER_NOT_SAVED
from baft_torch._state import rng as _rng
from baft_torch._state.aux_state import from_tree, to_tree
from baftd.errors import FormatError, UsageError

__all__ = ["BatchCursor", "check_epochs"]

VERSION = 2
"""Version of the saved position. Version 1, up to release 0.6.0, has no batch size and no cut epochs."""

_REGROUPED = "from the loader's own state, which divides the remaining samples into other batches"
_PASS_KEYS = {
    "index": "index",
    "epoch_rng": "iter_rng",
    "workers_running": "workers_running",
    "first_batch": "first_batch",
    "prefetch_rng": "last_fetch_rng",
    "loader": "loader",
}
"""The fields of `Position` by their names in a checkpoint. Optional ones are stored beside the position."""
_CALLERS: dict[float, Caller] = {0: "finished epoch", 1: "epoch loop"}
"""By the number of epochs that a call of `batches()` has left."""


@dataclass
class _Position:
    """A position in the data. The field names, other than `current`, are part of the checkpoint format."""

    epoch: int = 0
    length: int | None = None
    batch_size: int | None = None
    is_cut: bool = False
    """The script has ended this epoch at its latest batch."""
    previous_cut: int | None = None
    """The number of batches after which it has ended the previous epoch, if it has."""
    initial_iterator: bool = False
    """This epoch uses the iterator that `accelerator.prepare()` created for a stateful loader."""
    previous_epoch: Any = None
    """The loader's own `state_dict()` at the end of the previous epoch."""
    parts: dict[str, Any] | None = None
    """The states of the loader's parts that `extra` has too, at the start of this epoch."""
    rng: dict[str, Any] | None = None
    """RNG state to continue with, where it differs from or adds to the checkpoint's."""
    current: Position = field(default_factory=Position)

    @property
    def index(self) -> int:
        """Return the number of batches of this epoch that were yielded."""
        return self.current.index


class BatchCursor:
    """Tracks the position in one loader across calls and restarts."""

    def __init__(self, warn: Callable[[str, str], None], job: DataJob | None = None) -> None:
        self.loader: Any = None
        self.has_position = False
        self.saved_rng: Mapping[str, Any] | None = None
        """RNG state in the snapshot that the current pass through the loop body took, if any."""
        self.extra_generators: dict[str, torch.Generator] = {}
        """The generators in `extra`. The dataset may draw from them, so a replay must not leave them advanced."""
        self.parts = DataParts()
        self.move_batch: Callable[[Any], Any] | None = None
        """Moves each batch to the device, in the place of Fabric's wrapper."""
        self._warn = warn
        self._job = job or DataJob()
        self._pass: LoaderPass | None = None
        self._position = _Position()
        self._rewind: _Position | None = None
        """The position at the last step, once later batches were fetched. A late `save()` must not count those."""
        self._restoring = False
        self._checkpoint_rng: Mapping[str, Any] = {}
        self._is_foreign = False
        """Whether the position to restore belongs to a checkpoint that has no loader state from baftd."""
        self._is_exact = True
        """False if the saved run had other batches, so that replaying them would gain nothing."""
        self._has_yielded = False
        self._read_ahead = ReadAheadWatch()
        self._in_loop_body = False
        self._is_endless = False
        self.is_fetching = False
        """Whether the loader is being read right now, for the loop or for a resume."""
        self.entered_epoch: int | None = None
        """The epoch whose first batch the saved run had fetched and not yet trained, if any."""

    @property
    def epoch(self) -> int:
        """Return the epoch in progress, counted from 0."""
        return self._position.epoch

    @property
    def batch_index(self) -> int:
        """Return the index within the epoch of the batch in the loop body, or outside the loop of the next batch."""
        return self._position.index - self._in_loop_body

    @property
    def at_epoch_start(self) -> bool:
        """Return True if no batch of the current epoch has been yielded."""
        return not self._position.index

    @property
    def epoch_started(self) -> bool:
        """Return True if this run or the saved one has yielded a batch of the current epoch."""
        return not self.at_epoch_start or self.entered_epoch == self.epoch

    @property
    def at_last_batch(self) -> bool:
        """Return True if the current epoch is known to have no further batch."""
        return self._position.is_cut or self._position.index == self._position.length

    @property
    def at_previous_cut(self) -> bool:
        """Return True if the script has ended the previous epoch after as many batches as this one has yielded."""
        return self._position.index == self._position.previous_cut

    @property
    def has_fetched(self) -> bool:
        """Return True if a batch has been yielded since the last step."""
        return self._rewind is not None

    def step(self) -> None:
        """Mark all yielded batches as trained."""
        self._rewind = None
        self._checkpoint_rng = {}
        if self._read_ahead.is_watching:
            self._check_read_ahead()

    def cut_epoch(self) -> None:
        """Make the latest batch the last of its epoch."""
        self._position.is_cut = True

    def end_cut_epoch(self) -> bool:
        """Go on to the next epoch without a fetch if this one was cut, and return whether it was."""
        if not self._position.is_cut or self._restoring:
            return False
        self._end_epoch()
        return True

    def _end_epoch(self) -> None:
        assert self._pass is not None
        self._pass.iterator = None
        self._pass.order.follow_replacements(self._pass.order_generators())
        self._in_loop_body = False
        cut = self._position.index if self._position.is_cut else None
        stateful = _stateful_loader(self._pass.loader)
        previous = None if stateful is None else to_tree(stateful.state_dict(), "dataloader")
        current = Position(probes={} if cut is None else self._pass.own_state.probes_after_cut(self._position.current))
        self._position = _Position(self.epoch + 1, previous_cut=cut, previous_epoch=previous, current=current)

    def _check_read_ahead(self) -> None:
        policy = self._job.launch.policy
        if finding := self._read_ahead.end_step():
            policy.report([finding], self._warn, event="batches_read_ahead")
        elif self._read_ahead.is_suspected:
            policy.doubt(LOADER_NOT_SAVED)

    def close(self) -> None:
        """Release the iterator, which stops its workers."""
        if self._pass is not None:
            self._pass.iterator = None
            self._pass.close()
        self.loader = self._pass = None

    def state(self) -> dict[str, Any]:
        """Return the entries for the auxiliary state, which hold the position at the last step."""
        position = self._rewind or self._position
        saved = {"version": VERSION, **vars(position)}
        current = saved.pop("current")
        saved |= {key: getattr(current, name) for key, name in _PASS_KEYS.items()}
        seek = current.seek
        if self._rewind is None and not self._restoring and self._pass is not None:
            saved["rng"] = {"generators": _rng.capture_generators(self._pass.generators)}
            seek = self._pass.between_passes() if self._pass.iterator is None else self._pass.saved_seek()
            if self._pass.loads_position and position.index and current.loader is None:
                saved["loader"] = to_tree(self.loader.state_dict(), "dataloader")
        optional = {"batch_probes": dict(current.probes), "batch_seek": seek}
        entries: dict[str, Any] = {"batches": saved, **{key: value for key, value in optional.items() if value}}
        if self.has_fetched and not position.index:
            entries["entered_epoch"] = position.epoch
        return entries

    def load(
        self,
        saved: Mapping[str, Any],
        rng: Mapping[str, Any],
        probes: Probes | None = None,
        seek: Mapping[str, Any] | None = None,
    ) -> None:
        """Set the position to resume from. `rng` is the checkpoint's RNG state."""
        fields = dict(saved)
        if (version := fields.pop("version", None)) not in range(1, VERSION + 1):
            raise FormatError(
                f"unsupported data position in the checkpoint: expected version 1 to {VERSION}, got {version!r}.",
                hint="Resume with the baftd version that wrote the checkpoint.",
            )
        current = {name: fields.pop(key) for key, name in _PASS_KEYS.items() if key in fields}
        self._position = _Position(**fields, current=Position(**current, probes=dict(probes or {}), seek=seek or {}))
        self._checkpoint_rng = {key: value for key, value in rng.items() if key != "generators"}
        self.has_position = self._restoring = True

    def restore_prepared_generators(self) -> None:
        """Restore the generators of the loaders that the script has prepared."""
        if self._restoring:
            self._job.orders[id(self)].restore_prepared(at_pass_start(self._position.current.seek, "order"))

    def follow_set_up(self, place: str) -> None:
        """Treat the generators that the script has at this place of its set-up as prepared."""
        self._job.generators.extend(place)
        self.restore_prepared_generators()

    def restore_order_early(self) -> None:
        """Look at the script's generators, if the position that is yet to be restored is between two epochs."""
        if self._restoring and self.at_epoch_start:
            self._job.orders[id(self)].restore_early(self._position.current.seek.get("next_order"))

    def discard_loader_state(self, layout_change: str) -> None:
        """Continue by the number of batches alone. `layout_change` says why the batches differ now, if they do."""
        position, current = self._position, self._position.current
        current.loader = _if_elastic(current.loader)
        current.probes, position.parts = {}, None
        position.previous_epoch = _if_elastic(position.previous_epoch)
        if layout_change:
            position.batch_size = None  # so that a later resume rescales too, if this run never opens the loader
            current.seek = {}  # several ranks would get the same random transforms
        if layout_change and position.index:
            current.first_batch, self._is_exact = None, False
            effect = "without the loader's state, and some samples may be repeated or skipped"
            if current.loader is not None:
                effect = _REGROUPED
            self._warn("dataloader_inexact", f"{layout_change}, so epoch {position.epoch} continues {effect}")

    def start_at(self, epoch: int, index: int) -> None:
        """Continue after `index` batches of `epoch`, which were trained without baftd."""
        self.load({"version": VERSION, "epoch": epoch, "index": index}, {})
        self._is_foreign = True

    def estimate(self, loader: Any, steps: int, saved: Any, rng: Mapping[str, Any]) -> None:
        """Derive a position for a checkpoint written without `batches()`. `saved` is its loader state, if any."""
        length = length_of(loader)
        epoch, last = divmod(steps - 1, length) if length else (0, steps - 1)
        self.load({"version": VERSION, "epoch": epoch, "index": last + 1, "length": length, "loader": saved}, rng)
        self._is_foreign = saved is None
        self._warn(
            "data_position_estimated",
            f"the checkpoint was saved without ckpt.batches(). Assuming one batch per step, training continues after "
            f"batch {last + 1} of epoch {epoch}; the rest of that epoch may be shuffled differently. "
            "resume(initial_step=, initial_position=) states the position instead",
        )

    def validate(self, loader: Any, epochs: int) -> None:
        """Raise UsageError if `iterate(loader, epochs)` could not be resumed."""
        self.validate_loader(loader, "ckpt.batches()")
        if self._has_yielded and epochs <= self.epoch:
            self._warn(
                "no_batches",
                f"ckpt.batches(loader, {epochs}) yields nothing: epochs is the job's total, and {self.epoch} are done",
            )

    def validate_loader(self, loader: Any, call: str) -> None:
        """Raise UsageError if this cursor cannot follow `loader`. `call` is for the message."""
        if not is_reiterable(loader):
            raise UsageError(
                f"{call} needs a loader that can be iterated once per epoch, got {type(loader).__name__}.",
                hint=f"Pass the DataLoader itself, and apply enumerate() or tqdm() to the result of {call}.",
            )
        is_in_use = self._is_endless or (self._pass is not None and self._pass.iterator is not None)
        if is_in_use and loader is not self.loader:
            raise UsageError(
                f"{call} got a second loader in the middle of epoch {self.epoch}.",
                hint='Give each further training loader a name, as in ckpt.iterate(loader, name="second"). Iterate '
                "over validation loaders directly.",
            )

    def iterate(self, loader: Any, epochs: int) -> Iterator[Any]:
        """Yield the remaining batches of the first `epochs` epochs."""
        tracker = self._track(loader)
        if self._restoring and self.epoch + bool(self._position.index) <= epochs:
            with self._fetching():
                self._restore(tracker, epochs)
        yield from self._fetch_until(tracker, epochs)

    def iterate_endlessly(self, loader: Any) -> Iterator[Any]:
        """Return to the position now, and return an iterator over the remaining batches of all further epochs.

        A step may draw random numbers before it fetches. So unlike `iterate`, this leaves the script's RNGs alone.
        """
        tracker = self._track(loader)
        self._is_endless = True
        if self._restoring:
            with self._fetching(), _rng.preserved(self.extra_generators):
                self._restore(tracker, inf)
        return self._fetch_until(tracker, inf)

    @contextmanager
    def _fetching(self) -> Iterator[None]:
        self.is_fetching = True
        try:
            yield
        finally:
            self.is_fetching = False

    def _track(self, loader: Any) -> LoaderPass:
        if self._pass is None or loader is not self.loader:
            self.close()
            self.loader, self._pass = loader, LoaderPass(loader, self._warn, self.extra_generators)
            self._pass.join(self._job, id(self))
        self.has_position = True
        self._pass.find_generators()
        return self._pass

    def _fetch_until(self, tracker: LoaderPass, epochs: float) -> Iterator[Any]:
        loader = tracker.loader
        while self.epoch < epochs:
            if self.end_cut_epoch():
                continue
            position, trained, self._in_loop_body = self._position, self._rewind is None, False
            if tracker.iterator is None:
                with self._fetching():
                    position.current.seek = tracker.before_pass()
            rng = tracker.capture_rng()
            if trained:
                self._rewind = replace(position, rng=rng, current=copy(position.current))
            if tracker.iterator is None:
                # Replacing Accelerate's iterator would draw a seed that a plain loop does not draw.
                position.initial_iterator = has_initial_iterator(prepared_loader(loader))
                if not position.initial_iterator:
                    drop_initial_iterator(loader)  # it was created from an RNG state that was not recorded
                tracker.begin(rng, seek=position.current.seek)
                position.current, position.length = tracker.position, length_of(loader)
                position.batch_size = _batch_size_of(loader)
                position.parts = self.parts.read(loader)
                set_epoch(loader, position.epoch)
                with self._fetching():
                    tracker.open()
            with self._fetching():
                batch = tracker.fetch(rng if position.index else None)
            if batch is END:
                if epochs == inf and not position.index:
                    raise UsageError(
                        f"the loader of ckpt.iterate() has no batch in epoch {position.epoch}.",
                        hint="Pass one that starts again in each __iter__(), and has at least one batch.",
                    )
                self._end_epoch()
                if trained:
                    self._rewind = None
                continue
            index = position.index
            self._has_yielded = True
            if self._read_ahead.is_watching:
                self._read_ahead.note_batch()
            self._in_loop_body = True
            self.saved_rng = None
            try:
                yield batch if self.move_batch is None else self.move_batch(batch)
            finally:
                if self._position is position and position.index == index:  # a later call may have moved on
                    self._in_loop_body = False
            if epochs < inf:  # otherwise, the code before the next fetch belongs to the next step
                self._check_rng_unused()

    def _check_rng_unused(self) -> None:
        """Warn if a step has ended before its loop body, and the rest drew random numbers, which a resume undoes."""
        if self.saved_rng is not None and self.saved_rng["torch"] != _rng.capture_cpu():
            self._warn(
                "rng_used_after_step",
                "code between this step's snapshot and the next batch drew random numbers (iterating over a validation "
                "DataLoader does), so a run that resumes from it gets different dropout and shuffling. Move that "
                "code before ckpt.step(). If it belongs to the next step, take the batches from ckpt.iterate()",
            )

    def _restore(self, tracker: LoaderPass, epochs: float) -> None:
        """Restore the loader and the RNGs to the saved position."""
        position, loader = self._position, self.loader
        is_reused = position.index > 0 and epochs > position.epoch + 1
        tracker.compare_split(position.current.seek, is_saved_loader=is_reused, is_between_passes=not position.index)
        if self._is_foreign and position.index:
            self._complete_foreign_position()
        rng = {**tracker.capture_rng(), **(self._checkpoint_rng if position.index else {})}
        rng.update(position.rng or {})
        # Between epochs, the script may have drawn from these since resume(), as it did in the saved run.
        extra = _rng.capture_generators(self.extra_generators)
        saved_generators = _saved_generators(rng)
        rng["generators"] = extra | saved_generators if position.index else saved_generators | extra
        if not position.initial_iterator:
            prepared = prepared_loader(loader)
            drop_initial_iterator(loader if prepared is None else prepared)
        if hasattr(loader, "next_iter_state"):
            base_loader(loader).next_iter_state = None  # left by attach(dataloader=) for an estimated position
        self._rescale()
        current, stateful = position.current, _stateful_loader(loader)
        if stateful is None or stream_is_stateless(stateful, (current.loader, position.previous_epoch)):
            current.loader = position.previous_epoch = None  # torchdata would replay it without restoring RNGs
        previous = None if tracker.can_load(current.loader) else position.previous_epoch
        # A wrapper may end its pass before the loader inside it does.
        was_read_to_end = stateful is base_loader(loader) and position.previous_cut is None
        exhausted = was_read_to_end or bool(previous and previous.get("_iterator_finished"))

        def prepare() -> None:
            self.parts.rewind(loader, position.parts)
            if previous is not None:
                set_epoch(loader, position.epoch - 1)
                library_of(stateful).end_pass(from_tree(deepcopy(previous)), exhausted=exhausted)
            if current.iter_rng:
                tracker.set_rng(current.iter_rng)
            set_epoch(loader, position.epoch)

        if position.epoch and is_persistent(loader):
            set_epoch(loader, 0)  # the workers keep the dataset as it was when they started
        if position.index:
            current.iter_rng = current.iter_rng or tracker.capture_rng()
            resume_pass(tracker, current, rng, prepare, epoch=position.epoch, exact=self._is_exact)
            position.current = tracker.position
            self.parts.complete(loader, position.parts)
        elif position.epoch:
            if previous is not None:
                set_epoch(loader, position.epoch - 1)
            state, cut = from_tree(previous), current.probes.get("cut")
            caller = _CALLERS.get(epochs - position.epoch, "other")
            seeded = resume_between_passes(
                tracker,
                current.seek,
                stateful,
                state,
                exhausted=exhausted,
                may_be_reseeded=True,
                caller=caller,
                cut=cut,
            )
            rng["generators"] = {name: each for name, each in rng["generators"].items() if name not in seeded}
        tracker.set_rng(rng)
        position.rng = None
        self._restoring = False

    def _complete_foreign_position(self) -> None:
        """Add what only the loader knows to a position that was stated or estimated."""
        position = self._position
        position.length = length_of(self.loader)
        if position.length is not None and position.index > position.length:
            raise UsageError(
                f"resume(initial_position=) is after batch {position.index}, but an epoch has {position.length}.",
                hint="Count the batches from the start of that epoch, not of the job.",
            )
        if loaded := library_of(self.loader).pending_state():
            position.current.loader = to_tree(loaded, "dataloader")

    def _rescale(self) -> None:
        """Adapt the position to another number of batches.

        With more or less data, the same batch comes next. If it is divided differently, the same fraction is done.
        """
        position, length = self._position, length_of(self.loader)
        saved_batch_size, position.batch_size = position.batch_size, _batch_size_of(self.loader)
        is_divided_alike = self._is_exact and saved_batch_size is not None and saved_batch_size == position.batch_size
        if is_divided_alike and length is not None and position.index <= length:
            position.length = length
        if position.index and position.length and length is not None and length != position.length:
            index = position.index * length // position.length
            effect = f"after batch {index} instead of {position.index}, so some samples may be repeated or skipped"
            if (state := _if_elastic(position.current.loader)) is not None:
                index = max(index, 1)
                effect = _REGROUPED
            self._warn(
                "dataloader_inexact",
                f"the loader had {position.length} batches and now has {length}. Epoch {position.epoch} continues "
                f"{effect}",
            )
            old = position.current
            position.current = Position(index, iter_rng=old.iter_rng, workers_running=old.workers_running, loader=state)
            position.length = length
            position.previous_epoch = _if_elastic(position.previous_epoch)
            self._is_exact = False


def check_epochs(epochs: object) -> None:
    """Raise UsageError unless `epochs` is valid for `ckpt.batches()`."""
    if isinstance(epochs, bool) or not isinstance(epochs, int | np.integer) or epochs < 0:
        raise UsageError(f"invalid epochs for ckpt.batches(): expected an integer >= 0, got {epochs!r}.")


def _batch_size_of(loader: Any) -> int | None:
    batch_size = getattr(getattr(inner_loader(loader), "batch_sampler", None), "batch_size", None)
    return batch_size if type(batch_size) is int else None


def _if_elastic(state: Any) -> Any:
    return state if is_elastic(state) else None


def _stateful_loader(loader: Any) -> Any:
    """Return the loader, or the one that it wraps, if its state may decide the order of the next epoch."""
    for each in (base_loader(loader), inner_loader(loader)):
        if has_state(each):
            return each if unsaved_sampler(each) is None else None
    return None


def _saved_generators(rng: Mapping[str, Any] | None) -> dict[str, bytes]:
    return dict((rng or {}).get("generators", {}))
