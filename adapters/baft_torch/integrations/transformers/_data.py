"""Track Trainer's position in the training data, and return to it on resume.

The order of an epoch depends on the RNG state at its start, and Accelerate's loaders read one batch ahead. A resume
therefore reopens the epoch with its initial RNG state, and repeats the last fetch with the RNG state that it had.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import DataLoader
from transformers import Trainer

from baft_torch._data.loader import generators_of, is_map_style, is_persistent, workers_of
from baft_torch._data.replay import END, LoaderReplay, SavedPass, batch_digest, start_workers
from baft_torch._state import rng as _rng
from baft_torch._state.extra import generators_in

__all__ = ["DataPosition"]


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
        self._replay = LoaderReplay(loader, warn, self._restore_rng)
        self._replay_workers = replay
        self._fixed_generators = generators_of(loader) | generators_in(extra)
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
        if getattr(collator, "seed", None) and hasattr(collator, "create_rng") and not workers_of(self._loader):
            collator.create_rng()
        for message in _rng.restore(state, self._generators()):
            self._warn("random_numbers", message)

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
            first_batch = self._first_batch if self._to_replay == self.batches else None
            saved = SavedPass(self._to_replay, first_batch, self._resume_rng, last_fetch_rng=self._fetch_rng)
            self._replay.replay_pass(iterator, saved, may_end_early=self._fetch_rng is None)
            self._restore_rng(self._resume_rng)
            self._resume_rng = None
        while True:
            rng = _rng.capture_host(self._generators())
            if (batch := next(iterator, END)) is END:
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
            start_workers(self._trainer.get_eval_dataloader(None if key == "eval" else key))
        self._epoch_rng = saved["epoch_rng"]
        if same_batches:
            self._fetch_rng, self._first_batch = saved["fetch_rng"], saved["first_batch"]
        self._restore_rng(saved["rng"])

    def skip_epoch(self) -> None:
        """Leave the loader as if the rest of this epoch had been read."""
        if is_persistent(self._loader):
            with _rng.preserved(self._generators()):
                start_workers(self._loader)
            self._replay.report_worker_rng()

    def reopen(self, skip_batches: Callable[[Any, int], Any]) -> Any:
        """Return the loader for the rest of this epoch. `track()` discards the trained batches that it still yields."""
        assert self._epoch_rng is not None
        self._resume_rng = self._capture_rng()
        loader = self._loader
        inherited = getattr(Trainer, "get_resumed_dataloader", None)  # added in transformers 5.26
        custom = inherited is not None and type(self._trainer).get_resumed_dataloader is not inherited
        indexed = isinstance(loader, DataLoader) and is_map_style(loader)
        if custom:
            skipped = self.batches
        elif indexed and not (workers_of(self._loader) and self._replay_workers):
            skipped = max(self.batches - 2, 0)  # the first fetch runs the sampler, and the second reads ahead
        else:
            skipped = 0
        if self.epoch or skipped:
            self.skip_epoch()
        self._replay.check_order()
        if skipped and not custom and self._first_batch is not None:
            self._restore_rng(self._epoch_rng)
            self._replay.check_first_batch(next(iter(loader), None), self._first_batch)
        self._to_replay = self.batches - skipped
        self._set_epoch()
        self._restore_rng(self._epoch_rng)
        if skipped:
            loader = skip_batches(loader, skipped)
            if hasattr(loader, "set_epoch"):  # an older Accelerate's new loader would move the sampler back to epoch 0
                loader.set_epoch(self.epoch)
        return loader
