"""Return a loader to a position through its own `state_dict()`.

Some states omit data that the loader has read ahead, such as a shuffle buffer. Some fetches of each pass are therefore
recorded as *probes*. A resume loads the latest probe's state, compares the batch that follows, and *reads on* to the
saved position. That takes one load and one pass, which is all that some loaders allow. If the batch differs, the resume
reads on from the pass's first probe instead, which is a replay. The last resort is to load the saved state as it is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from itertools import islice
from math import ceil, inf
from types import GeneratorType
from typing import Any, Literal

from baft_client.process._data_restore import SLOW_REPLAY, restoring_data
from baft_client.process._pauses import pause_while, working
from baft_torch._data.changes.code import is_in_state_dict
from baft_torch._data.digest import batch_digest
from baft_torch._data.length import length_of
from baft_torch._data.libraries import library_of
from baft_torch._data.loader import (
    components,
    generators_of,
    has_state,
    inner_loader,
    is_map_style,
    is_persistent,
    is_torch_loader,
    stream_is_stateless,
    workers_of,
)
from baft_torch._data.position import Position, Probes, RngState, Target
from baft_torch._data.recorder import Recorder
from baft_torch._data.replay import END, LoaderReplay
from baft_torch._data.verdict import Finding, Verdict
from baft_torch._state import rng as _rng
from baft_torch._state.aux_state import from_tree, to_tree
from baft_torch._util.patching import wrap_method
from baftd.checkpoint.serialization.state_tree import decode, encode
from baftd.settings.isolation import check_directory
from baftd.telemetry import get_logger

__all__ = ["SHORT_REPLAY_BATCHES", "OwnState"]

PROBE_INTERVAL = 32
"""Number of batches between probes. An early one is not enough: a state may be complete until a buffer is refilled."""

SHORT_REPLAY_BATCHES = 100
"""Up to this position a stream is replayed whatever its probe says, because that is quick and needs no trust."""

MAX_REPLAY_BATCHES = 10_000
"""Beyond this position, a stream is replayed only if that is quick or declared, because its pass may take weeks."""

_LOADER_PARTS = ("dataset", "collate_fn", "wrapper")
_REGROUPED = "the loader divides the rest of this epoch into other batches, because its layout has changed"
_NOT_REPRODUCED = (
    "the loader continues from its own state, but did not reproduce a recent batch: the data has changed, or a "
    "transform or the collator has state that is not saved"
)


class OwnState:
    """Records the probes of a loader that saves its position, and resumes it."""

    def __init__(
        self, loader: Any, replay: LoaderReplay, set_rng: Callable[[RngState], object], recorder: Recorder | None
    ) -> None:
        """Wrap a loader that has not been iterated yet. `set_rng` restores the global RNGs and its generators."""
        self.is_stateless: bool | None = None
        """Whether the loader's state has nothing of its stream, once that is known."""
        self._loader = loader
        self._library = library_of(loader)
        self._replay = replay
        self._set_rng = set_rng
        self._recorder = recorder
        self._is_stream = not is_map_style(loader)
        self._restores_workers = not self._is_stream and hasattr(loader, "next_iter_state")
        """Other loaders may rely on their workers' initial RNG state to find a position, so a probe decides."""
        # Indexed datasets have no buffer to omit, and a probe would start their workers once more.
        needs_probes = self._is_stream or not workers_of(loader)
        self._can_rewind = self._library.is_known or not _holds_iterator(loader)
        self._can_probe = self._library.is_known or (needs_probes and self._can_rewind)
        # These libraries leave each batch with its worker only if all workers had delivered equally many.
        self._round = max(workers_of(loader), 1) if self._library.is_known else 1
        self._interval = ceil(PROBE_INTERVAL / self._round) * self._round
        self._first_full_round = max(workers_of(loader), 1)
        """An earlier probe tests only the initial state of a worker."""
        self.has_replayed = False
        """Whether the resume has read the pass from its start."""
        self._has_restored_workers = False
        self._has_just_loaded = False
        """Some loaders report an outdated state until their first fetch after a load."""

    def fetch(self, iterator: Iterator[Any], index: int, probes: Probes, generators: dict[str, Any]) -> Any:
        """Return batch `index` of the pass, or END. Record the fetch in `probes` if one is due."""
        is_due = index in (self._round, self._first_full_round) or index % self._interval == 0
        is_outdated = index > 0 and self._has_just_loaded
        self._has_just_loaded = False
        if self.is_stateless is None and index and hasattr(self._loader, "next_iter_state"):
            with _rng.preserved(generators):
                state = self._encoded_state()
            self.is_stateless = state is None or stream_is_stateless(self._loader, decode(state))
        can_record = self._can_probe if index else self._can_rewind
        if not (can_record and is_due) or is_outdated:
            return next(iterator, END)
        with _rng.preserved(generators):
            state = self._encoded_state()
        probe = {"index": index, "state": state, "rng": _rng.capture(generators)}
        if self._recorder and self._recorder.seed:
            probe["workers"] = self._recorder.saved_workers()
        batch = next(iterator, END)
        if state is not None and batch is not END and (digest := batch_digest(batch)) is not None:
            probes["latest" if index else "first"] = {**probe, "batch": digest}
        return batch

    def probes_after_cut(self, position: Position) -> Probes:
        """Return the probes to keep between two passes, if the script has left the first one at `position`.

        The state at that position is not enough. Some loaders apply it at their next fetch, which must not be the next
        pass's. Others begin each pass where the previous one was left, and would lose a batch to an additional fetch.
        """
        probe = position.probes.get("latest") or position.probes.get("first", {})
        if self._library.is_known or not (self._can_probe and "index" in probe):
            return {}
        return {"cut": {**probe, "remaining": position.index - probe["index"]}}

    def repeat_cut(self, probe: Mapping[str, Any]) -> None:
        """Read the last batches of a pass that the script has left early, and leave it in the same way."""
        iterator = self._load_probe(probe, None, probe.get("workers"))
        with restoring_data() as progress:
            for done, _ in enumerate(islice(iterator, probe["remaining"]), 1):
                progress.advance(done, probe["remaining"])

    def omitted(self, verdict: Verdict) -> Verdict:
        """Return the findings that the loader's state does not cover.

        A custom `state_dict()` is trusted with the dataset's iterators, and with the attributes that its code names.
        """
        dataset = getattr(inner_loader(self._loader), "dataset", None)
        owners = [owner for owner in (self._loader, dataset) if _has_custom_state(owner)]
        if not (verdict.findings and owners):
            return verdict

        def is_omitted(path: str, finding: Finding) -> bool:
            if not path.startswith("dataset") or finding.cause == "declared":
                return True
            return not (finding.cause == "iterator" or is_in_state_dict(path, map(type, owners)))

        return verdict.select(is_omitted)

    def worth_replaying(self, omitted: Verdict) -> Verdict:
        """Leave out the global variables that a stream changes, such as statistics. They are only reported.

        A stream saves its position in order to avoid a replay, and its probe shows whether that has worked.
        """
        if not self._is_stream:
            return omitted
        return omitted.select(lambda path, finding: finding.cause == "declared" or path.startswith(_LOADER_PARTS))

    def can_replay(self, position: Position, is_worth_its_time: Callable[[], bool]) -> bool:
        """Return True if a resume may read the pass again in order to rebuild omitted state."""
        if not (self._library.allows_retries and "first" in position.probes):
            return False
        return not (self._is_stream and self._why_not_replayed(position, is_worth_its_time))

    def is_quick(self, verdict: Verdict) -> bool:
        """Return True if a replay is known to take little time. `baftd check` must assume the epoch's end."""
        is_known = verdict.seconds > 0 and not (check_directory() and length_of(self._loader) is None)
        return is_known and verdict.seconds <= SLOW_REPLAY

    def is_before_probe(self, batches: int) -> bool:
        """Return True if a stream's state after this many batches is too early for any probe to have tested it."""
        return self._is_stream and self._can_probe and 0 < batches <= self._first_full_round

    def resume(self, target: Target, is_worth_its_time: Callable[[], bool], *, needs_replay: bool) -> Iterator[Any]:
        """Return an iterator at a position that has the loader's state. The function decides on a late replay."""
        position = target.position
        if self._library.regroups(position.loader):
            self._replay.inexact(_REGROUPED)
            position.probes.clear()
            return self._load_saved(position)
        if not self._library.allows_retries:
            return self._resume_in_one_pass(target)
        replays_first = self._is_short(position) or (needs_replay and self.can_replay(position, is_worth_its_time))
        if replays_first and (iterator := self._try_from("first", target)) is not None:
            return iterator
        is_approximate = self._library.is_approximate(position.loader)
        if self._is_stream and not is_approximate and (iterator := self._try_from("latest", target)) is not None:
            return iterator
        if is_approximate or not self._trusts_state(position):
            if limit := self._why_not_replayed(position, is_worth_its_time):
                self.report_incomplete(limit)
            elif not replays_first and (iterator := self._try_from("first", target)) is not None:
                return iterator
            else:
                self.report_incomplete("A replay did not reach the saved position either")
        return self._load_saved(position)

    def _is_short(self, position: Position) -> bool:
        """Return True if a replay comes first. `baftd check` kills early, but must test the way of a late resume."""
        limit = 0 if check_directory() else SHORT_REPLAY_BATCHES
        return self._is_stream and position.index <= max(limit, self._round)

    def _trusts_state(self, position: Position) -> bool:
        """Judge a state to which reading on has not led. That may only mean that it includes a time, for example."""
        if self._library.is_known and "index" in position.probes.get("latest", {}):
            return False  # its states are comparable
        return not self.fails_probe(position.probes, position.iter_rng)

    def _why_not_replayed(self, position: Position, is_worth_its_time: Callable[[], bool]) -> str:
        is_late = position.index > MAX_REPLAY_BATCHES
        may_be_late = bool(check_directory()) and (length_of(self._loader) or inf) > MAX_REPLAY_BATCHES
        if not (is_late or may_be_late) or is_worth_its_time():
            return ""
        limit = (
            f"Only the first {MAX_REPLAY_BATCHES} batches of an epoch are replayed instead, and later ones if that "
            'takes under a minute. To replay in any case, set baft_state = {"buffer": "replay"} on the dataset'
        )
        if is_late:
            return limit
        return f"{limit}. The check assumes a later batch, unless len() of the loader rules that out"

    def fails_probe(self, probes: Probes, iter_rng: RngState | None) -> bool:
        """Return True if the latest probe's state does not lead to its batch. This moves the loader."""
        if (probe := probes.get("latest")) is None or not self._library.allows_retries:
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

    def report_incomplete(self, detail: str) -> None:
        """Report that a state which failed its probe is loaded."""
        self._replay.inexact(
            "loading the loader's state_dict() does not reproduce the batch that followed it: the state omits "
            "something, such as a shuffle buffer, or the data has changed. Samples may be skipped or repeated. "
            f"{detail}"
        )

    # ------------------------------------------------------------ the ways to the position

    def _resume_in_one_pass(self, target: Target) -> Iterator[Any]:
        """Read on from the latest probe, and keep the result even if it differs."""
        position = target.position
        probe = position.probes.get("latest") or position.probes.get("first", {})
        if "index" not in probe or not (probe["index"] or self._library.can_restart_pass(position.loader)):
            return self._load_saved(position)
        iterator = self._open_at(probe, position)
        differences = list(self._read_on(iterator, probe, target))
        if any(differences):
            self._replay.inexact(_NOT_REPRODUCED)
        return iterator

    def _try_from(self, name: Literal["first", "latest"], target: Target) -> Iterator[Any] | None:
        """Read on from a probe. Return the iterator if that leads to exactly the saved state."""
        position = target.position
        if name not in position.probes:
            return None
        probe = {"index": 0 if name == "first" else _former_probe_index(position.index), **position.probes[name]}
        if probe["index"] % self._round:
            return None
        try:
            iterator = self._open_at(probe, position)
            differs = any(self._read_on(iterator, probe, target))
        except Exception as error:  # noqa: BLE001  a loader may reject some states; the last resort raises its errors
            get_logger("torch").debug("loader_probe_failed", probe=name, error=repr(error))
            return None
        if differs:
            return None
        self.has_replayed = not probe["index"]
        if probe["index"] and workers_of(self._loader) and not self._has_restored_workers:
            self._replay.report_worker_rng()
        return iterator

    def _load_saved(self, position: Position) -> Iterator[Any]:
        if not self.restore_workers(position.seek.get("latest")) and workers_of(self._loader):
            self._replay.report_worker_rng()
        self._has_just_loaded = True
        return self._load(from_tree(position.loader), position.iter_rng)

    def _read_on(self, iterator: Iterator[Any], probe: Mapping[str, Any], target: Target) -> Iterator[bool]:
        """Read from the probe to the target. Yield for each comparison whether it has found a difference."""
        if probe["index"] or self._library.is_known:  # the known libraries do not shuffle with a global RNG
            yield batch_digest(next(iterator, None)) != probe["batch"]
            remaining = target.position.index - probe["index"] - 1
            with restoring_data() as progress:
                for done, _ in enumerate(islice(iterator, remaining), 1):
                    progress.advance(done, remaining)
        else:
            yield from map(bool, self._replay.discard(iterator, target))
            yield self._replay.stream_may_differ
        yield self._encoded_state() != encode(to_tree(from_tree(target.position.loader)))

    # ------------------------------------------------------------ loading

    def _open_at(self, probe: Mapping[str, Any], position: Position) -> Iterator[Any]:
        """Return an iterator whose next batch should be the probe's."""
        workers = probe.get("workers")
        if probe["index"]:
            return self._load_probe(probe, position.iter_rng, workers)
        if workers_of(self._loader) and not is_persistent(self._loader):
            workers = None  # if the loader starts its workers at the first fetch, these are the previous pass's
        self._set_workers(workers)
        self._reset(position.iter_rng)
        with pause_while(working):
            self._library.restart_pass(from_tree(decode(probe["state"])), from_tree(position.loader))
            iterator: Iterator[Any] = iter(self._loader)
        self._set_rng(probe["rng"])
        were_running = workers is not None and is_persistent(self._loader)
        return self._hide_start(iterator, position.iter_rng) if were_running else iterator

    def _load_probe(self, probe: Mapping[str, Any], iter_rng: RngState | None, workers: Any) -> Iterator[Any]:
        self._set_workers(workers)
        iterator = self._load(from_tree(decode(probe["state"])), iter_rng)
        self._set_rng(probe["rng"])
        return iterator

    def _load(self, state: Any, iter_rng: RngState | None) -> Iterator[Any]:
        self._reset(iter_rng)
        with pause_while(working):  # a stream without a state of its own is read up to the position
            if self._library.continue_pass(state):
                return self._hide_start(iter(self._loader), iter_rng)
        return iter(())

    def _reset(self, iter_rng: RngState | None) -> None:
        if self._recorder is not None and is_persistent(self._loader):
            self._recorder.stop_workers()  # they have copied the dataset, and would not see another state
        if iter_rng:
            self._set_rng(iter_rng)

    def _hide_start(self, iterator: Iterator[Any], iter_rng: RngState | None) -> Iterator[Any]:
        """Undo the seed that a DataLoader draws at its first fetch if its `__iter__` is a generator."""
        inner = inner_loader(self._loader)
        is_lazy = isinstance(iterator, GeneratorType) and (inner is self._loader or self._library.is_known)
        if not (is_lazy and is_torch_loader(inner)):
            return iterator
        hook = ExitStack()

        def create_iterator(original: Callable[[], Any]) -> Any:
            hook.close()
            with _rng.preserved(generators_of(inner)):
                if iter_rng:
                    self._set_rng(iter_rng)
                return original()

        def batches() -> Iterator[Any]:
            with hook:
                hook.callback(wrap_method(inner, "_get_iterator", create_iterator))
                fetched = list(islice(iterator, 1))
            self._library.after_first_fetch()
            if fetched:
                yield fetched.pop()
            yield from iterator

        return batches()

    def _set_workers(self, saved: Mapping[str, Any] | None) -> bool:
        recorder = self._recorder
        self._has_restored_workers = recorder is not None and recorder.continue_from(saved, with_loader_state=True)
        return self._has_restored_workers

    def _encoded_state(self) -> bytes | None:
        try:
            return bytes(encode(to_tree(self._loader.state_dict(), "dataloader")))
        except Exception:  # noqa: BLE001  a loader may have no state before its first batch; snapshots report the rest
            return None


def _has_custom_state(owner: Any) -> bool:
    """Return False for torchdata's own `state_dict()`, which has only what the dataset gives it."""
    return has_state(owner) and not str(getattr(owner.state_dict, "__module__", "")).startswith("torchdata.")


def _former_probe_index(batches: int) -> int:
    """Return where releases up to 0.5.0 had normally taken their latest probe after this many batches."""
    return max((batches - 1) // PROBE_INTERVAL * PROBE_INTERVAL, 1)


def _holds_iterator(loader: Any) -> bool:
    """Return True if part of the loader is or has an iterator of its own, which may be unable to move backward."""
    return any(
        isinstance(value, Iterator)
        for part in components(loader).values()
        for value in (part, *getattr(part, "__dict__", {}).values())
        if not (hasattr(part, "next_iter_state") and value is part._iterator)
    )
