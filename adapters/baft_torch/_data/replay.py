"""Return a loader to a position within a pass. `ckpt.batches()` and the trainer integrations share this.

There are two ways. A *replay* restarts the pass from the RNG state that it began with, and discards the batches that
were fetched. A *seek* loads the loader's own `state_dict()`. That is faster, but some states omit data that the loader
has read ahead, such as a shuffle buffer. Some fetches of each pass are therefore recorded as *probes*, and a seek is
trusted only if loading the latest probe's state reproduces the batch that followed it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import xxhash
from torch.utils.data import DataLoader

from baft_client.process._pauses import pause_while, reading, working
from baft_torch._data.loader import components, inner_loader, is_map_style, workers_of
from baft_torch._state import rng as _rng
from baft_torch._state.aux_state import from_tree, to_tree, walk_values
from baftd.checkpoint.serialization.state_tree import decode, encode
from baftd.errors import StateTreeError, UnsupportedTensor

__all__ = ["END", "LoaderReplay", "Probes", "SavedPass", "batch_digest", "carry_over", "start_workers"]

END = object()
"""Stands for the batch after the last one."""

PROBE_INTERVAL = 32
"""Number of batches between probes. An early one is not enough: a state may be complete until a buffer is refilled."""

SHORT_REPLAY_BATCHES = 100
"""Up to this position a stream is replayed whatever its probe says, because that is quick and needs no trust."""

MAX_REPLAY_BATCHES = 10_000
"""Beyond this position, a state that fails its probe is loaded anyway, because a pass over a stream may take weeks.
The limit is a count and not a time, so that ranks that read the same data make the same choice.
"""

Probes = dict[str, dict[str, Any]]
"""The "first" and the "latest" recorded fetch of a pass. Each has the loader's encoded "state" and the "rng" state
before the fetch, and the digest of its "batch".
"""

RngState = Mapping[str, Any]


@dataclass(frozen=True)
class SavedPass:
    """What a checkpoint knows about a pass over a loader. Callers store these values under their own names."""

    batches: int
    """Number of batches that were fetched."""
    first_batch: int | None
    """Digest of the first batch, if it is known."""
    final_rng: RngState
    """RNG state at the saved position."""
    iter_rng: RngState | None = None
    """RNG state before the iterator was created."""
    last_fetch_rng: RngState | None = None
    """RNG state before the latest fetch, for loaders that read one batch ahead."""


class LoaderReplay:
    """Replays or seeks one loader, and reports whatever makes the result inexact."""

    def __init__(self, loader: Any, warn: Callable[[str, str], None], set_rng: Callable[[RngState], object]) -> None:
        """Wrap a loader that has not been iterated yet. `set_rng` restores the global RNGs and its generators."""
        self._loader = loader
        self._warn = warn
        self._set_rng = set_rng
        # Random transforms in workers would fail the probe, and turn a quick seek into a replay.
        self._can_probe = not (is_map_style(loader) and workers_of(loader)) and not _holds_iterator(loader)
        self._after_seek = False
        self._discarded = 0

    def fetch(self, iterator: Iterator[Any], index: int, probes: Probes, generators: dict[str, Any]) -> Any:
        """Return batch `index` of a pass over a seekable loader, or END. Record the fetch in `probes` if one is due."""
        # Some loaders report an outdated state until their first fetch after a seek.
        due = self._can_probe and (index == 1 or index % PROBE_INTERVAL == 0) and not (index and self._after_seek)
        self._after_seek = False
        if not due:
            return next(iterator, END)
        with _rng.preserved(generators):
            state = self._encoded_state()
        rng = _rng.capture(generators)
        batch = next(iterator, END)
        if state is not None and batch is not END and (digest := batch_digest(batch)) is not None:
            probes["latest" if index else "first"] = {"state": state, "rng": rng, "batch": digest}
        return batch

    def replay_pass(self, iterator: Iterator[Any], saved: SavedPass, *, may_end_early: bool = False) -> None:
        """Discard the saved number of batches from `iterator`, which is at the start of the pass."""
        with pause_while(self._progress):
            for problem in self._discard(iterator, saved, may_end_early=may_end_early):
                self.inexact(problem)

    def _progress(self) -> float:
        return self._discarded + reading()  # the first batch may have to fill a shuffle buffer

    def seek(self, state: Any, saved: SavedPass, probes: Probes) -> Iterator[Any]:
        """Return an iterator at the position of the loader's `state`. Replay instead if that may lose samples."""
        is_short = saved.batches <= SHORT_REPLAY_BATCHES and not is_map_style(self._loader)
        if is_short or self.fails_probe(probes, saved.iter_rng):
            if (iterator := self._replay_to(state, saved, probes)) is not None:
                return iterator
            if not is_short or self.fails_probe(probes, saved.iter_rng):
                too_far = saved.batches > MAX_REPLAY_BATCHES
                self.report_incomplete_state(
                    f"Only the first {MAX_REPLAY_BATCHES} batches of an epoch are replayed instead"
                    if too_far
                    else "A replay did not reach the saved position either"
                )
        if workers_of(self._loader):
            self.report_worker_rng()
        self._after_seek = True
        return self._load(state, saved.iter_rng)

    def fails_probe(self, probes: Probes, iter_rng: RngState | None) -> bool:
        """Return True if the latest probe's state does not lead to its batch. This moves the loader."""
        if (probe := probes.get("latest")) is None:
            return False
        # The second try fails if load_state_dict() moves relative to the current position. Workers start from a copy.
        tries = 1 if workers_of(self._loader) else 2
        try:
            digests = [batch_digest(next(self._load_probe(probe, iter_rng), None)) for _ in range(tries)]
        except Exception:  # noqa: BLE001  a replay may still work; if not, loading the saved state raises this again
            return True
        return digests != [probe["batch"]] * tries

    def check_first_batch(self, batch: object, expected: int | None) -> None:
        """Report a first batch whose digest is not the expected one."""
        for problem in _compare_first_batch(batch, expected):
            self.inexact(problem)

    def check_order(self) -> None:
        """Report a loader that yields batches in the order in which its workers finish them."""
        if workers_of(self._loader) and not getattr(inner_loader(self._loader), "in_order", True):
            self.inexact("the loader has in_order=False, so a resume may repeat or skip batches. Set it to True")

    def report_worker_rng(self) -> None:
        """Report that the workers do not continue with the random numbers of the saved run."""
        self.inexact(
            "the RNG state inside the loader's workers is not restored, so random transforms, if any, differ from an "
            "uninterrupted run"
        )

    def report_incomplete_state(self, detail: str) -> None:
        """Report that a state which failed its probe is loaded."""
        self.inexact(
            "loading the loader's state_dict() does not reproduce the batch that followed it: the state omits "
            "something, such as a shuffle buffer, or the data has changed. Samples may be skipped or repeated. "
            f"{detail}"
        )

    def inexact(self, message: str) -> None:
        """Report a reason why the batches may differ from those of an uninterrupted run."""
        self._warn("dataloader_inexact", message)

    def _replay_to(self, state: Any, saved: SavedPass, probes: Probes) -> Iterator[Any] | None:
        """Replay from the state at the start of the pass. Return the iterator if that leads to exactly `state`."""
        if "first" not in probes or saved.batches > MAX_REPLAY_BATCHES:
            return None
        try:
            iterator = self._load_probe(probes["first"], saved.iter_rng)
            with pause_while(self._progress):
                problem = next(self._discard(iterator, saved), None)
        except Exception:  # noqa: BLE001  a loader may reject a state from before its first batch; a seek follows
            return None
        return iterator if problem is None and self._encoded_state() == encode(to_tree(state)) else None

    def _discard(self, iterator: Iterator[Any], saved: SavedPass, *, may_end_early: bool = False) -> Iterator[str]:
        """Discard the saved number of batches, and yield each problem as it is found."""
        after_first: RngState | None = None
        for index in range(saved.batches):
            if saved.last_fetch_rng and after_first and index == saved.batches - 1:
                yield from self._compare_stream_rng(after_first, saved.last_fetch_rng)
                self._set_rng(saved.last_fetch_rng)
                after_first = None
            if (batch := next(iterator, END)) is END:
                if not may_end_early:
                    yield f"the epoch now has {index} batches, but {saved.batches} were fetched before the checkpoint"
                return
            self._discarded += 1
            if index == 0:
                yield from _compare_first_batch(batch, saved.first_batch)
                after_first = _rng.capture({})
        if after_first:
            yield from self._compare_stream_rng(after_first, saved.final_rng)

    def _compare_stream_rng(self, after_first: RngState, expected: RngState) -> Iterator[str]:
        """Find the global RNGs that a replayed stream has advanced, but not to where the saved run had them."""
        # A wrapper that hides its dataset may read ahead, which makes it a stream.
        if is_map_style(self._loader) and any(path.endswith("dataset") for path in components(self._loader)):
            return
        for name, state in _rng.capture({}).items():
            if encode(state) not in (encode(after_first.get(name)), encode(expected.get(name))):
                yield (
                    f"the data stream and the training step both draw from the global {name} RNG, so the rest of this "
                    "epoch may differ. Give the dataset its own generator"
                )

    def _load(self, state: Any, iter_rng: RngState | None) -> Iterator[Any]:
        if iter_rng:
            self._set_rng(iter_rng)
        return _continue_pass(self._loader, state)

    def _load_probe(self, probe: Mapping[str, Any], iter_rng: RngState | None) -> Iterator[Any]:
        iterator = self._load(from_tree(decode(probe["state"])), iter_rng)
        self._set_rng(probe["rng"])
        return iterator

    def _encoded_state(self) -> bytes | None:
        try:
            return bytes(encode(to_tree(self._loader.state_dict(), "dataloader")))
        except Exception:  # noqa: BLE001  a loader may have no state before its first batch; snapshots report the rest
            return None


def carry_over(loader: Any, state: Any, *, exhausted: bool) -> None:
    """Load a state from the end of a pass, so that the next pass begins as it did in the saved run."""
    if not isinstance(loader, DataLoader):
        loader.load_state_dict(state)
        return
    iterator = _continue_pass(loader, state)
    # Samplers and datasets may apply a loaded state at their first fetch, which must not be the next pass's.
    if exhausted or is_map_style(loader):
        next(iterator, None)


def start_workers(loader: Any) -> None:
    """Start persistent workers ahead of use: starting them draws a seed, but reusing them does not."""
    iter(inner_loader(loader))


def batch_digest(batch: object) -> int | None:
    """Hash the tensors, arrays and scalars in a batch. Return None if one of them cannot be serialized."""
    kinds = (torch.Tensor, np.ndarray, int, float, str, bytes)
    leaves = [item for _, item in walk_values(batch) if isinstance(item, kinds)]
    try:
        data = encode(to_tree([item.cpu() if isinstance(item, torch.Tensor) else item for item in leaves]))
    except (StateTreeError, UnsupportedTensor):
        return None
    return int(xxhash.xxh3_64_intdigest(data))


def _compare_first_batch(batch: object, expected: int | None) -> Iterator[str]:
    if expected is not None and expected != batch_digest(batch):
        yield (
            "the loader did not reproduce the first batch of the epoch: the data has changed, or the dataset, sampler "
            "or collator has state that is not saved. Derive such state from set_epoch()"
        )


def _continue_pass(loader: Any, state: Any) -> Iterator[Any]:
    if isinstance(state, dict) and state.get("_iterator_finished"):
        state = {**state, "_iterator_finished": False}  # otherwise a StatefulDataLoader would start the next pass
    with pause_while(working):  # a stream without a state of its own is read up to the position
        loader.load_state_dict(state)
        return iter(loader)


def _holds_iterator(loader: Any) -> bool:
    """Return True if part of the loader is or has an iterator of its own, which may be unable to move backward."""
    return any(
        isinstance(value, Iterator)
        for part in components(loader).values()
        for value in (part, *getattr(part, "__dict__", {}).values())
        if not (hasattr(part, "next_iter_state") and value is part._iterator)
    )
