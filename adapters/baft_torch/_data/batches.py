"""Implement `ckpt.batches()`: iterate over epochs and resume at the first batch that was not trained.

A loader that can restore its own position does so. Any other loader is replayed: the epoch restarts from the RNG
state it began with, and the trained batches are discarded. Both ways consume random numbers as a plain loop does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
import xxhash
from torch.utils.data import DataLoader, IterableDataset

from baft_torch._data.loader import (
    base_loader,
    components,
    drop_initial_iterator,
    generators_of,
    has_initial_iterator,
    has_running_workers,
    has_state,
    is_persistent,
    length_of,
    prepared_loader,
    stream_is_stateless,
    unsaved_sampler,
)
from baft_torch._state import rng as _rng
from baft_torch._state.aux_state import from_tree, to_tree, walk_values
from baftd.checkpoint.serialization.state_tree import encode
from baftd.errors import FormatError, StateTreeError, UnsupportedTensor, UsageError

__all__ = ["BatchCursor", "batch_digest"]

VERSION = 1
"""Version of the saved position."""

_END = object()


@dataclass
class _Position:
    """A position in the data. The field names are part of the checkpoint format."""

    epoch: int = 0
    index: int = 0
    """Number of batches of this epoch that were yielded."""
    length: int | None = None
    epoch_rng: dict[str, Any] | None = None
    """RNG state just before this epoch's iterator was created."""
    workers_running: bool = False
    """Persistent workers existed when this epoch began."""
    initial_iterator: bool = False
    """This epoch uses the iterator that `accelerator.prepare()` created for a stateful loader."""
    first_batch: int | None = None
    """Digest of this epoch's first batch, which verifies a replay."""
    prefetch_rng: dict[str, Any] | None = None
    """RNG state before the latest fetch, for loaders that read one batch ahead."""
    loader: Any = None
    """The loader's own `state_dict()` at this position."""
    previous_epoch: Any = None
    """The loader's own `state_dict()` at the end of the previous epoch."""
    rng: dict[str, Any] | None = None
    """RNG state to continue with, where it differs from or adds to the checkpoint's."""


class BatchCursor:
    """Tracks the position of `ckpt.batches()` across calls and restarts."""

    def __init__(self, warn: Callable[[str, str], None]) -> None:
        self.loader: Any = None
        self.has_position = False
        self.saved_rng: Mapping[str, Any] | None = None
        """RNG state in the snapshot that the current pass through the loop body took, if any."""
        self._warn = warn
        self._position = _Position()
        self._rewind: _Position | None = None
        """The position at the last step, once later batches were fetched. A late `save()` must not count those."""
        self._iterator: Iterator[Any] | None = None
        self._generators: dict[str, torch.Generator] = {}
        self._restoring = False
        self._checkpoint_rng: Mapping[str, Any] = {}
        self._seekable = False
        self._yielded = False

    @property
    def epoch(self) -> int:
        """Return the epoch in progress, counted from 0."""
        return self._position.epoch

    @property
    def at_epoch_start(self) -> bool:
        """Return True if no batch of the current epoch has been yielded."""
        return not self._position.index

    def step(self) -> None:
        """Mark all yielded batches as trained."""
        self._rewind = None
        self._checkpoint_rng = {}

    def close(self) -> None:
        """Release the iterator, which stops its workers."""
        self._iterator = self.loader = None

    def state(self) -> dict[str, Any]:
        """Return the position at the last step as plain data."""
        position = self._rewind or self._position
        saved = {"version": VERSION, **vars(position)}
        if self._rewind is None and not self._restoring:
            saved["rng"] = {"generators": _rng.capture_generators(self._generators)}
            if self._seekable and position.index:
                saved.update(loader=to_tree(self.loader.state_dict(), "dataloader"), previous_epoch=None)
        return saved

    def load(self, saved: Mapping[str, Any], rng: Mapping[str, Any] | None) -> None:
        """Set the position to resume from. `rng` is the checkpoint's RNG state, or None after resharding."""
        fields = dict(saved)
        if (version := fields.pop("version", None)) != VERSION:
            raise FormatError(
                f"unsupported data position in the checkpoint: expected version {VERSION}, got {version!r}.",
                hint="Resume with the baftd version that wrote the checkpoint.",
            )
        if rng is None:
            fields.update(loader=None, previous_epoch=None, rng={"generators": _saved_generators(fields["rng"])})
        self._position = _Position(**fields)
        self._checkpoint_rng = {key: value for key, value in (rng or {}).items() if key != "generators"}
        self.has_position = self._restoring = True

    def estimate(self, loader: Any, steps: int, saved: Any, rng: Mapping[str, Any]) -> None:
        """Derive a position for a checkpoint written without `batches()`. `saved` is its loader state, if any."""
        length = length_of(loader)
        epoch, last = divmod(steps - 1, length) if length else (0, steps - 1)
        self.load({"version": VERSION, "epoch": epoch, "index": last + 1, "length": length, "loader": saved}, rng)
        self._warn(
            "data_position_estimated",
            f"the checkpoint was saved without ckpt.batches(). Assuming one batch per step, training continues after "
            f"batch {last + 1} of epoch {epoch}; the rest of that epoch may be shuffled differently",
        )

    def validate(self, loader: Any, epochs: int) -> None:
        """Raise UsageError if `iterate(loader, epochs)` could not be resumed."""
        if isinstance(epochs, bool) or not isinstance(epochs, int | np.integer) or epochs < 0:
            raise UsageError(f"invalid epochs for ckpt.batches(): expected an integer >= 0, got {epochs!r}.")
        iterable = isinstance(loader, Iterable) or hasattr(loader, "__getitem__")
        if not iterable or (isinstance(loader, Iterator) and not has_state(loader)):
            raise UsageError(
                f"ckpt.batches() needs a loader that can be iterated once per epoch, got {type(loader).__name__}.",
                hint="Pass the DataLoader itself, and apply enumerate() or tqdm() to the result of ckpt.batches().",
            )
        if self._iterator is not None and loader is not self.loader:
            raise UsageError(
                f"ckpt.batches() got a second loader in the middle of epoch {self.epoch}.",
                hint="Use it for the training loader only, and iterate over validation loaders directly.",
            )
        if self._yielded and epochs <= self.epoch:
            self._warn(
                "no_batches",
                f"ckpt.batches(loader, {epochs}) yields nothing: epochs is the job's total, and {self.epoch} are done",
            )
        if getattr(loader, "num_workers", 0) and not getattr(loader, "in_order", True):
            self._inexact("the loader has in_order=False, so a resume may repeat or skip batches. Set in_order=True")

    def iterate(self, loader: Any, epochs: int) -> Iterator[Any]:
        """Yield the remaining batches of the first `epochs` epochs."""
        self.loader, self.has_position = loader, True
        self._generators = generators_of(loader)
        prepared = prepared_loader(loader)
        prefetches = prepared is not None  # Accelerate reads one batch ahead
        self._seekable = has_state(loader) and not prefetches and unsaved_sampler(loader) is None
        if self._restoring and self.epoch + bool(self._position.index) <= epochs:
            self._restore()
        while self.epoch < epochs:
            position, trained = self._position, self._rewind is None
            rng = _rng.capture(self._generators)
            if trained:
                self._rewind = replace(position, rng=rng)
            if self._iterator is None:
                # Replacing Accelerate's iterator would draw a seed that a plain loop does not draw.
                position.initial_iterator = has_initial_iterator(prepared)
                if not position.initial_iterator:
                    drop_initial_iterator(loader)  # it was created from an RNG state that was not recorded
                position.epoch_rng, position.length = rng, length_of(loader)
                position.workers_running = has_running_workers(loader)
                self._set_epoch(position.epoch)
                self._iterator = iter(loader)
            batch = next(self._iterator, _END)
            if batch is _END:
                self._iterator = None
                previous = to_tree(loader.state_dict(), "dataloader") if self._seekable else None
                self._position = _Position(position.epoch + 1, previous_epoch=previous)
                if trained:
                    self._rewind = None
                continue
            if not position.index:
                position.first_batch = batch_digest(batch)
            position.index += 1
            position.prefetch_rng = rng if prefetches else None
            self._yielded = True
            self.saved_rng = None
            yield batch
            self._check_rng_unused()

    def _check_rng_unused(self) -> None:
        """Warn if the rest of the loop body, which a resumed run skips, drew random numbers after a snapshot."""
        if self.saved_rng is not None and self.saved_rng["torch"] != _rng.capture_cpu():
            self._warn(
                "rng_used_after_step",
                "code after ckpt.step() drew random numbers (iterating over a validation DataLoader does), so a run "
                "that resumes from this step gets different dropout and shuffling. Move that code before ckpt.step(), "
                "or run it inside torch.random.fork_rng()",
            )

    def _set_epoch(self, epoch: int) -> None:
        for part in components(self.loader).values():
            if callable(getattr(part, "set_epoch", None)):
                part.set_epoch(epoch)

    def _set_rng(self, state: Mapping[str, Any]) -> None:
        generators = {name: each for name, each in _saved_generators(state).items() if name in self._generators}
        for message in _rng.restore({**state, "generators": generators}, self._generators):
            self._warn("random_numbers", message)

    def _restore(self) -> None:
        """Restore the loader and the RNGs to the saved position."""
        position, loader = self._position, self.loader
        rng = {**_rng.capture(self._generators), **(self._checkpoint_rng if position.index else {})}
        rng.update(position.rng or {})
        if not position.initial_iterator:
            prepared = prepared_loader(loader)
            drop_initial_iterator(loader if prepared is None else prepared)
        if hasattr(loader, "next_iter_state"):
            base_loader(loader).next_iter_state = None  # left by attach(dataloader=) for an estimated position
        self._rescale()
        if stream_is_stateless(loader, (position.loader, position.previous_epoch)):
            position.loader = position.previous_epoch = None  # torchdata would replay it without restoring RNGs
        seek = self._seekable and position.loader is not None
        if seek:
            self._set_epoch(position.epoch)
            self._iterator = self._seek(position.loader)
        else:
            if self._seekable and position.previous_epoch is not None:
                self._set_epoch(position.epoch - 1)
                if isinstance(loader, DataLoader):
                    next(self._seek(position.previous_epoch), None)
                else:
                    loader.load_state_dict(from_tree(position.previous_epoch))
            elif is_persistent(loader) and (position.workers_running if position.index else position.epoch):
                iter(base_loader(loader))  # starting workers draws a seed, reusing them does not
            if position.index:
                self._replay(rng)
        workers = getattr(loader, "num_workers", 0)
        if (seek and workers) or (is_persistent(loader) and position.epoch):
            self._inexact(
                "the batch order is restored, but the RNG state inside the loader's workers is not, so random "
                "transforms, if any, differ from an uninterrupted run"
            )
        self._set_rng(rng)
        position.loader = position.rng = None
        self._restoring = False

    def _rescale(self) -> None:
        """Keep the completed fraction of the epoch if the number of batches has changed."""
        position, length = self._position, length_of(self.loader)
        if position.index and position.length and length is not None and length != position.length:
            index = position.index * length // position.length
            self._inexact(
                f"the loader had {position.length} batches and now has {length}. Epoch {position.epoch} continues "
                f"after batch {index} instead of {position.index}, so some samples may be repeated or skipped"
            )
            position.index, position.length = index, length
            position.loader = position.first_batch = position.prefetch_rng = position.previous_epoch = None

    def _seek(self, saved: Any) -> Iterator[Any]:
        state = from_tree(saved)
        if isinstance(state, dict) and state.get("_iterator_finished"):
            state["_iterator_finished"] = False  # otherwise iter() would start the next epoch
        self.loader.load_state_dict(state)
        return iter(self.loader)

    def _replay(self, final_rng: Mapping[str, Any]) -> None:
        position = self._position
        position.epoch_rng = position.epoch_rng or _rng.capture(self._generators)
        self._set_rng(position.epoch_rng)
        self._set_epoch(position.epoch)
        self._iterator = iter(self.loader)
        after_first: dict[str, Any] = {}
        after_last: dict[str, Any] = {}
        for index in range(position.index):
            if position.prefetch_rng and 0 < index == position.index - 1:
                after_last = _rng.capture({})
                self._set_rng(position.prefetch_rng)
            batch = next(self._iterator, _END)
            if batch is _END:
                self._inexact(f"epoch {position.epoch} now has {index} batches, but {position.index} were trained")
                return
            if index == 0 and position.first_batch not in (None, batch_digest(batch)):
                self._inexact(
                    f"the loader did not reproduce the first batch of epoch {position.epoch}: the data has changed, or "
                    "the sampler or dataset has state that is not saved. Derive such state from set_epoch()"
                )
            if index == 0:
                after_first = _rng.capture({})
        if isinstance(self.loader, DataLoader) and not isinstance(self.loader.dataset, IterableDataset):
            return
        for name, state in (after_last or _rng.capture({})).items():
            if encode(state) not in (encode(after_first.get(name)), encode(final_rng.get(name))):
                self._inexact(
                    f"the data stream and the training step both draw from the global {name} RNG, so the rest of this "
                    "epoch may differ. Give the dataset its own generator, seeded in set_epoch()"
                )

    def _inexact(self, message: str) -> None:
        self._warn("dataloader_inexact", message)


def _saved_generators(rng: Mapping[str, Any] | None) -> dict[str, bytes]:
    return dict((rng or {}).get("generators", {}))


def batch_digest(batch: object) -> int | None:
    """Hash the tensors, arrays and scalars in a batch. Return None if one of them cannot be serialized."""
    kinds = (torch.Tensor, np.ndarray, int, float, str, bytes)
    leaves = [item for _, item in walk_values(batch) if isinstance(item, kinds)]
    try:
        data = encode(to_tree([item.cpu() if isinstance(item, torch.Tensor) else item for item in leaves]))
    except (StateTreeError, UnsupportedTensor):
        return None
    return int(xxhash.xxh3_64_intdigest(data))
