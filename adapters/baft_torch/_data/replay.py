"""Replay a pass: restart it from the RNG state that it began with, and discard the batches that were fetched."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from baft_client.process._data_restore import restoring_data
from baft_torch._data.digest import batch_digest
from baft_torch._data.loader import components, is_map_style
from baft_torch._data.position import RngState, Target
from baft_torch._state import rng as _rng
from baftd.checkpoint.serialization.state_tree import encode

__all__ = ["END", "LoaderReplay"]

END = object()
"""Stands for the batch after the last one."""

_FIRST_BATCH_DIFFERS = (
    "the loader did not reproduce the first batch of the epoch: the data has changed, or the dataset, sampler or "
    "collator has state that is not saved. Derive such state from the set_epoch() of the sampler or, without "
    "persistent workers, of the dataset"
)


class LoaderReplay:
    """Replays one loader, and reports whatever makes the result inexact."""

    def __init__(self, loader: Any, warn: Callable[[str, str], None], set_rng: Callable[[RngState], object]) -> None:
        """Wrap a loader that has not been iterated yet. `set_rng` restores the global RNGs and its generators."""
        self.shared_rngs: list[str] = []
        """The global RNGs from which both the training step and the latest replay's batches draw."""
        self.stream_may_differ = False
        """Whether those draws may have an effect that no verdict covers."""
        self._loader = loader
        self._warn = warn
        self._set_rng = set_rng

    def report_worker_rng(self) -> None:
        """Report that the workers do not continue with the random numbers of the saved run."""
        self.unverified(
            "the RNG state inside the loader's workers is not restored, so random transforms, if any, differ from an "
            "uninterrupted run"
        )

    def inexact(self, message: str) -> None:
        """Report a reason why the batches may differ from those of an uninterrupted run."""
        self._warn("dataloader_inexact", message)

    def unverified(self, message: str) -> None:
        """Report why baftd cannot tell whether the batches differ."""
        self._warn("dataloader_unverified", f"this resume cannot be verified: {message}")

    def report_shared_rngs(self) -> None:
        """Report it if the latest replay of a stream has drawn other numbers than the saved run."""
        for name in self.shared_rngs if self.stream_may_differ else ():
            self.unverified(
                f"the data stream and the training step both draw from the global {name} RNG, so the rest of this "
                "epoch may differ. Give the dataset its own generator"
            )

    def discard(
        self, iterator: Iterator[Any], target: Target, *, start: int = 0, is_indexed: bool = False
    ) -> Iterator[str]:
        """Discard the batches from `start` to the target, and yield each problem as it is found.

        The first item is about the pass's first batch, and is "" if that is as expected. `is_indexed` says that a
        verdict covers any effect of the random numbers that earlier batches drew.
        """
        position = target.position
        fetch_rngs = position.fetch_rngs
        after_first: RngState | None = None
        self.shared_rngs = []
        self.stream_may_differ = False
        with restoring_data() as progress:
            for index in range(start, position.index):
                if index in fetch_rngs and (index > start or (start and is_indexed)):
                    self.shared_rngs += _diverged_rngs(after_first, fetch_rngs[index])
                    self._set_rng(fetch_rngs[index])
                    after_first = None
                if (batch := next(iterator, END)) is END:
                    if not target.may_end_early:
                        yield f"the epoch now has {index} batches, but the checkpoint is after {position.index}"
                    return
                progress.advance(index + 1 - start, position.index - start)
                if index == 0:
                    yield "" if position.first_batch in (None, batch_digest(batch)) else _FIRST_BATCH_DIFFERS
                    after_first = _rng.capture({})
        self.shared_rngs += _diverged_rngs(after_first, target.final_rng)
        # A wrapper that hides its dataset may read ahead, which makes it a stream.
        shows_dataset = any(path.endswith("dataset") for path in components(self._loader))
        is_stream = not (is_indexed or (shows_dataset and is_map_style(self._loader)))
        self.stream_may_differ = is_stream and bool(self.shared_rngs)


def _diverged_rngs(after_first: RngState | None, expected: RngState) -> list[str]:
    """Return the global RNGs that a replay has advanced since its first batch, but not to the `expected` state."""
    if after_first is None:
        return []
    return [
        name
        for name, state in _rng.capture({}).items()
        if encode(state) not in (encode(after_first.get(name)), encode(expected.get(name)))
    ]
