"""Track Trainer's position in the training data, and return to it on resume.

The order of an epoch depends on the RNG state at its start, and Accelerate's loaders read one batch ahead. A resume
therefore reopens the epoch with its initial RNG state, and repeats the last fetch with the RNG state that it had.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset
from transformers import Trainer

from baft_torch._data.batches import batch_digest
from baft_torch._data.loader import base_loader, generators_of
from baft_torch._state import rng as _rng
from baftd.checkpoint.serialization.state_tree import encode

__all__ = ["DataPosition"]

_END = object()


class DataPosition:
    """The position of this rank's training loader within an epoch, and the RNG states that reproduce it."""

    def __init__(
        self, trainer: Any, loader: Any, extra: Mapping[str, Any], warn: Callable[[str, str], None], *, replay: bool
    ) -> None:
        self.epoch = 0
        self.batches = 0
        """Number of batches of this epoch that Trainer has fetched."""
        self._trainer = trainer
        self._loader = loader
        self._warn = warn
        self._replay_workers = replay
        self._fixed_generators = generators_of(loader) | {
            f"extra.{name}": value for name, value in extra.items() if isinstance(value, torch.Generator)
        }
        self._epoch_rng: Mapping[str, Any] | None = None
        self._fetch_rng: Mapping[str, Any] | None = None
        self._first_batch: int | None = None
        self._to_replay = 0
        self._resume_rng: Mapping[str, Any] | None = None
        """RNG state to continue with. It is set between `reopen()` and the first fetch."""

    def _generators(self) -> dict[str, torch.Generator]:
        generator = getattr(self._trainer.data_collator, "generator", None)  # a seeded collator creates it lazily
        return self._fixed_generators | ({"collator": generator} if isinstance(generator, torch.Generator) else {})

    def _capture_rng(self) -> dict[str, Any]:
        return _rng.capture(self._generators())

    def _restore_rng(self, state: Mapping[str, Any]) -> None:
        collator = self._trainer.data_collator
        if getattr(collator, "seed", None) and hasattr(collator, "create_rng") and not self._workers:
            collator.create_rng()
        for message in _rng.restore(dict(state), self._generators()):
            self._warn("random_numbers", message)

    @property
    def _workers(self) -> int:
        return getattr(self._loader, "num_workers", 0)

    def state(self) -> dict[str, Any]:
        """Return the RNG states and loader details as plain data."""
        return {
            "rng": self._capture_rng(),
            "epoch_rng": self._epoch_rng,
            "fetch_rng": self._fetch_rng,
            "first_batch": self._first_batch,
            "eval_loaders": list(getattr(self._trainer, "_eval_dataloaders", ())),
        }

    def begin_epoch(self, epoch: int, batches: int = 0) -> None:
        """Record the start of an epoch, of which Trainer skips `batches`."""
        self.epoch, self.batches = epoch, batches
        self._set_epoch()
        self._epoch_rng, self._fetch_rng, self._first_batch = self._capture_rng(), None, None

    def _set_epoch(self) -> None:
        """Set the epoch before skipping, since a loader that skips batches does not forward it to every sampler."""
        for part in (self._loader, getattr(getattr(self._loader, "batch_sampler", None), "batch_sampler", None)):
            if part is not None and hasattr(part, "set_epoch"):
                part.set_epoch(self.epoch)

    def track(self, iterator: Iterator[Any]) -> Iterator[Any]:
        """Yield from the epoch's iterator and count the batches."""
        if self._resume_rng is not None:
            self._replay(iterator)
            self._restore_rng(self._resume_rng)
            self._resume_rng = None
        while True:
            rng = _rng.capture_host(self._generators())
            if (batch := next(iterator, _END)) is _END:
                return
            if not self.batches:
                self._first_batch = batch_digest(batch)
            self.batches += 1
            self._fetch_rng = rng
            yield batch

    # ------------------------------------------------------------ resume

    def load(self, saved: Mapping[str, Any] | None, epoch: int, batches: int, *, same_batches: bool) -> None:
        """Restore the result of `state()`, or only the position if `saved` is None.

        `same_batches` is False if the samples are now divided differently among batches or ranks.
        """
        self.begin_epoch(epoch, batches)
        if saved is None:
            return
        for key in saved["eval_loaders"]:
            _start_workers(self._trainer.get_eval_dataloader(None if key == "eval" else key))
        self._epoch_rng = saved["epoch_rng"]
        if same_batches:
            self._fetch_rng, self._first_batch = saved["fetch_rng"], saved["first_batch"]
        self._restore_rng(saved["rng"])

    def skip_epoch(self) -> None:
        """Leave the loader as if the rest of this epoch had been read."""
        if getattr(self._loader, "persistent_workers", False):
            with _rng.preserved(self._generators()):
                _start_workers(self._loader)
            self._inexact("the RNG state of persistent workers is not restored, so random transforms may differ")

    def reopen(self, skip_batches: Callable[[Any, int], Any]) -> Any:
        """Return the loader for the rest of this epoch. `track()` discards the trained batches that it still yields."""
        assert self._epoch_rng is not None
        self._resume_rng = self._capture_rng()
        loader = self._loader
        inherited = getattr(Trainer, "get_resumed_dataloader", None)  # added in transformers 5.26
        custom = inherited is not None and type(self._trainer).get_resumed_dataloader is not inherited
        indexed = isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)
        if custom:
            skipped = self.batches
        elif indexed and not (self._workers and self._replay_workers):
            skipped = max(self.batches - 2, 0)  # the first fetch runs the sampler, and the second reads ahead
        else:
            skipped = 0
        if self.epoch or skipped:
            self.skip_epoch()
        if self._workers and not getattr(loader, "in_order", True):
            self._inexact("dataloader_in_order is False, so batches may be repeated or skipped")
        if skipped and not custom and self._first_batch is not None:
            self._restore_rng(self._epoch_rng)
            self._check_first_batch(next(iter(loader), None))
        self._to_replay = self.batches - skipped
        self._set_epoch()
        self._restore_rng(self._epoch_rng)
        return skip_batches(loader, skipped) if skipped else loader

    def _replay(self, iterator: Iterator[Any]) -> None:
        after_first: dict[str, Any] = {}
        for index in range(self._to_replay):
            if self._fetch_rng is not None and 0 < index == self._to_replay - 1:
                self._check_stream_rng(after_first, self._fetch_rng)
                self._restore_rng(self._fetch_rng)
            if (batch := next(iterator, _END)) is _END:
                if self._fetch_rng is not None:
                    self._inexact(f"epoch {self.epoch} ended before the {self.batches} batches that were trained")
                return
            if index == 0:
                after_first = _rng.capture_host({})
                if self._to_replay == self.batches:
                    self._check_first_batch(batch)

    def _check_first_batch(self, batch: Any) -> None:
        if self._first_batch not in (None, batch_digest(batch)):
            self._inexact(
                f"the first batch of epoch {self.epoch} was not reproduced: the data has changed, or the dataset, "
                "sampler or collator has state that is not saved. Derive such state from set_epoch()"
            )

    def _check_stream_rng(self, after_first: Mapping[str, Any], expected: Mapping[str, Any]) -> None:
        """Warn if the replay of an iterable dataset drew other random numbers than the original pass."""
        if isinstance(getattr(self._loader, "dataset", None), IterableDataset):
            for name, state in _rng.capture_host({}).items():
                if encode(state) not in (encode(after_first[name]), encode(expected[name])):
                    self._inexact(
                        f"the data stream and the training step both draw from the global {name} RNG, so a stream "
                        "that shuffles with it continues in another order. Give the dataset its own generator"
                    )

    def _inexact(self, message: str) -> None:
        self._warn("dataloader_inexact", message)


def _start_workers(loader: Any) -> None:
    """Start persistent workers ahead of use: starting them draws a seed, but reusing them does not."""
    iter(base_loader(loader))
