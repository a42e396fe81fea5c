"""Return a loader to a position by discarding batches, or by loading its own state.

A *replay* restarts the pass from the RNG state that it began with, and discards the batches that were fetched. Loading
the loader's `state_dict()` is faster, but some states omit data that the loader has read ahead, such as a shuffle
buffer. Some fetches of each pass are therefore recorded as *probes*, and a state is trusted only if loading the latest
probe's state reproduces the batch that followed it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torch.utils.data import DataLoader

from baft_client.process._data_restore import restoring_data
from baft_client.process._pauses import pause_while, working
from baft_torch._data.digest import batch_digest
from baft_torch._data.loader import components, inner_loader, is_map_style, stream_is_stateless, workers_of
from baft_torch._data.position import Probes, RngState, Target
from baft_torch._data.recorder import Recorder
from baft_torch._state import rng as _rng
from baft_torch._state.aux_state import from_tree, to_tree
from baftd.checkpoint.serialization.state_tree import decode, encode

__all__ = ["END", "PROBE_INTERVAL", "LoaderReplay", "Probes", "carry_over"]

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

_FIRST_BATCH_DIFFERS = (
    "the loader did not reproduce the first batch of the epoch: the data has changed, or the dataset, sampler or "
    "collator has state that is not saved. Derive such state from set_epoch()"
)


class LoaderReplay:
    """Replays one loader or loads its state, and reports whatever makes the result inexact."""

    def __init__(
        self,
        loader: Any,
        warn: Callable[[str, str], None],
        set_rng: Callable[[RngState], object],
        recorder: Recorder | None,
    ) -> None:
        """Wrap a loader that has not been iterated yet. `set_rng` restores the global RNGs and its generators."""
        self.is_stateless: bool | None = None
        """Whether the loader's state has nothing of its stream, once that is known."""
        self.shared_rngs: list[str] = []
        """The global RNGs from which both the training step and the latest replay's batches draw."""
        self._recorder = recorder
        self._restores_workers = is_map_style(loader) and hasattr(loader, "next_iter_state")
        """Other loaders may rely on their workers' initial RNG state to find a position, so a probe decides."""
        self._loader = loader
        self._warn = warn
        self._set_rng = set_rng
        # Indexed datasets have no buffer to omit, and a probe would start their workers once more.
        self._can_probe = not (is_map_style(loader) and workers_of(loader)) and not _holds_iterator(loader)
        self._after_seek = False

    def fetch(self, iterator: Iterator[Any], index: int, probes: Probes, generators: dict[str, Any]) -> Any:
        """Return batch `index` of a pass over a seekable loader, or END. Record the fetch in `probes` if one is due."""
        # Some loaders report an outdated state until their first fetch after a seek.
        due = self._can_probe and (index == 1 or index % PROBE_INTERVAL == 0) and not (index and self._after_seek)
        self._after_seek = False
        if self.is_stateless is None and index and hasattr(self._loader, "next_iter_state"):
            with _rng.preserved(generators):
                state = self._encoded_state()
            self.is_stateless = state is None or stream_is_stateless(self._loader, decode(state))
        if not due:
            return next(iterator, END)
        with _rng.preserved(generators):
            state = self._encoded_state()
        rng = _rng.capture(generators)
        workers = {"workers": self._recorder.saved_workers()} if self._recorder and self._recorder.seed else {}
        batch = next(iterator, END)
        if state is not None and batch is not END and (digest := batch_digest(batch)) is not None:
            probes["latest" if index else "first"] = {"state": state, "rng": rng, "batch": digest, **workers}
        return batch

    def seek(self, state: Any, saved: Target, probes: Probes) -> Iterator[Any]:
        """Return an iterator at the position of the loader's `state`. Replay instead if that may lose samples."""
        is_short = saved.position.index <= SHORT_REPLAY_BATCHES and not is_map_style(self._loader)
        if is_short or self.fails_probe(probes, saved.position.iter_rng):
            if (iterator := self._replay_to(state, saved, probes)) is not None:
                return iterator
            if not is_short or self.fails_probe(probes, saved.position.iter_rng):
                too_far = saved.position.index > MAX_REPLAY_BATCHES
                self.report_incomplete_state(
                    f"Only the first {MAX_REPLAY_BATCHES} batches of an epoch are replayed instead"
                    if too_far
                    else "A replay did not reach the saved position either"
                )
        if not self.restore_workers(saved.position.seek.get("latest")) and workers_of(self._loader):
            self.report_worker_rng()
        self._after_seek = True
        return self._load(state, saved.position.iter_rng)

    def fails_probe(self, probes: Probes, iter_rng: RngState | None) -> bool:
        """Return True if the latest probe's state does not lead to its batch. This moves the loader."""
        if (probe := probes.get("latest")) is None:
            return False
        # The second try fails if load_state_dict() moves relative to the current position. Workers start from a copy.
        tries = 1 if workers_of(self._loader) else 2
        workers = probe.get("workers")
        for saved in [workers, None] if workers and len(workers["states"]) >= workers["count"] else [None]:
            try:
                digests = [batch_digest(next(self._load_probe(probe, iter_rng, saved), None)) for _ in range(tries)]
            except Exception:  # noqa: BLE001  a replay may still work; if not, loading the state raises this again
                return True
            if digests == [probe["batch"]] * tries:
                self._restores_workers |= saved is not None
                return False
        return True

    def restore_workers(self, saved: Mapping[str, Any] | None) -> bool:
        """Make the workers of a loader that loads its state continue from `saved`. Return False if they cannot."""
        return self._set_workers(saved if self._restores_workers else None)

    def _set_workers(self, saved: Mapping[str, Any] | None) -> bool:
        return self._recorder is not None and self._recorder.continue_from(saved, with_loader_state=True)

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

    def _replay_to(self, state: Any, saved: Target, probes: Probes) -> Iterator[Any] | None:
        """Replay from the state at the start of the pass. Return the iterator if that leads to exactly `state`."""
        if "first" not in probes or saved.position.index > MAX_REPLAY_BATCHES:
            return None
        try:
            iterator = self._load_probe(probes["first"], saved.position.iter_rng, probes["first"].get("workers"))
            problem = next(filter(None, self.discard(iterator, saved)), None)
        except Exception:  # noqa: BLE001  a loader may reject a state from before its first batch; a seek follows
            return None
        return iterator if problem is None and self._encoded_state() == encode(to_tree(state)) else None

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
        if not (is_indexed or (shows_dataset and is_map_style(self._loader))):
            for name in self.shared_rngs:
                yield (
                    f"the data stream and the training step both draw from the global {name} RNG, so the rest of this "
                    "epoch may differ. Give the dataset its own generator"
                )

    def _load(self, state: Any, iter_rng: RngState | None) -> Iterator[Any]:
        if iter_rng:
            self._set_rng(iter_rng)
        return _continue_pass(self._loader, state)

    def _load_probe(self, probe: Mapping[str, Any], iter_rng: RngState | None, workers: Any) -> Iterator[Any]:
        self._set_workers(workers)
        iterator = self._load(from_tree(decode(probe["state"])), iter_rng)
        self._set_rng(probe["rng"])
        return iterator

    def _encoded_state(self) -> bytes | None:
        try:
            return bytes(encode(to_tree(self._loader.state_dict(), "dataloader")))
        except Exception:  # noqa: BLE001  a loader may have no state before its first batch; snapshots report the rest
            return None


def _diverged_rngs(after_first: RngState | None, expected: RngState) -> list[str]:
    """Return the global RNGs that a replay has advanced since its first batch, but not to the `expected` state."""
    if after_first is None:
        return []
    return [
        name
        for name, state in _rng.capture({}).items()
        if encode(state) not in (encode(after_first.get(name)), encode(expected.get(name)))
    ]


def carry_over(loader: Any, state: Any, *, exhausted: bool) -> None:
    """Load a state from the end of a pass, so that the next pass begins as it did in the saved run."""
    if not isinstance(loader, DataLoader):
        loader.load_state_dict(state)
        return
    iterator = _continue_pass(loader, state)
    # Samplers and datasets may apply a loaded state at their first fetch, which must not be the next pass's.
    if exhausted or is_map_style(loader):
        next(iterator, None)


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
