"""Return to a position in a pass by skipping in the sampler, and replay the pass if that cannot be verified.

A *mark* covers the latest batch of each worker, and those that a wrapper had read ahead. It has these keys:

- "index": the number of batches that the loop had received.
- "first": the first batch that is verified. "digests" has the workers' digests from there on.
- "workers": each worker's state before its first verified batch.
- "rngs": the training process's RNG states before its latest fetches, if they matter.
- "output": the digest of the last batch as the loop received it, if a wrapper may have changed it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from baft_torch._data.digest import quick_digest
from baft_torch._data.holdings import Backup
from baft_torch._data.loader import inner_loader, is_persistent, prepared_loader, workers_of
from baft_torch._data.loader_pass import STATELESS, LoaderPass, Position, find_iterator
from baft_torch._data.replay import END, SavedPass

__all__ = ["Seeker"]

_SKIPPED_ANYWAY = (
    f"the loader did not reproduce its latest batch, so later ones may differ too. To fix that, {STATELESS}"
)
_REPLAY_DIFFERS = (
    "reading the epoch again did not reproduce its latest batch, so samples may be repeated or skipped. If the sampler "
    "draws from a global RNG during the epoch, give it a generator that set_epoch() seeds"
)


class Seeker(ExitStack):
    """One resume. It may open the saved pass several times, each time from the same state."""

    def __init__(self, owner: LoaderPass, saved: Position, prepare: Callable[[], None]) -> None:
        super().__init__()
        self.has_failed = False
        self._owner, self._saved, self._prepare = owner, saved, prepare
        self._workers = workers_of(owner.loader) or 1
        self._backup: Backup | None = None
        self._failure = "did not reproduce a recent batch"

    def run(self, target: SavedPass, *, exact: bool) -> None:
        """Leave the owner's iterator at `target`. See `resume_pass` for `exact`."""
        owner, saved = self._owner, self._saved
        may_retry = owner.is_indexed and not find_iterator(owner.loader)
        may_replay = exact and owner.may_replay and owner.is_indexed
        mark = saved.seek.get("mark") if exact and may_retry else None
        if mark and mark["workers"]["count"] != workers_of(owner.loader):
            if self._seek(mark, target, else_report="num_workers has changed, so random transforms differ"):
                return
        elif mark and self._seek(mark, target, else_report="" if may_replay else _SKIPPED_ANYWAY):
            return
        # The first fetch runs the sampler, and the second one reads ahead with the saved RNG state.
        if not may_replay and owner.can_skip and (skip := self._round_down(saved.index - 2)):
            if may_retry and saved.first_batch is not None:
                self._report([next(self._replay(target, back_up=True), "")])
            self._report(self._replay(target, skip=skip))
            return
        problems = self._replay(target)
        differs = self._report([next(problems, "")])
        if differs and mark and self.has_failed:  # a replay is pointless if even its first batch differs
            del problems
            if self._seek(mark, target, else_report=_SKIPPED_ANYWAY):
                return
            problems = self._replay(target)
        if self.has_failed:
            effect = f"so all {saved.index} are read again. To avoid this, {STATELESS}"
            owner.warn("slow_replay", f"skipping the trained batches {self._failure}, {effect}")
        if not self._report(problems) and self.has_failed and mark and mark["index"] == target.batches:
            # Generators in the training process are restored afterwards, so they may differ here.
            is_comparable = mark["workers"]["count"] or not any(mark["workers"]["states"].values())
            if is_comparable and not differs and not self._has_digests(mark):
                owner.replay.inexact(_REPLAY_DIFFERS)

    def _has_digests(self, mark: Mapping[str, Any]) -> bool:
        recorder = self._owner.recorder
        assert recorder is not None
        return [recorder.digests.get(each, END) for each in range(mark["first"], recorder.count)] == [*mark["digests"]]

    def _replay(self, target: SavedPass, *, skip: int = 0, back_up: bool = False) -> Iterator[str]:
        """Open the pass after `skip` batches, with the workers as they began it. See `LoaderReplay.discard`."""
        owner, seek = self._owner, self._saved.seek
        self._open(seek.get("start"), skip=skip, back_up=back_up)
        return owner.replay.discard(owner.batches(), target, start=skip, is_indexed="mark" in seek and not skip)

    def _seek(self, mark: Mapping[str, Any], target: SavedPass, *, else_report: str) -> bool:
        """Go to `target` through `mark`, and return True if that worked.

        Batches that differ are accepted only with the warning `else_report`.
        """
        owner, first, index = self._owner, mark["first"], mark["index"]
        rngs = dict(enumerate(mark["rngs"], index - len(mark["rngs"])))
        # The first fetch runs the sampler and fills a wrapper's queue, so it cannot repeat a saved fetch.
        skip, recorder = self._round_down(min(first, index - 1 - len(rngs))), owner.recorder
        if not skip or recorder is None:
            return False
        self.has_failed, batch = True, END
        try:
            self._open(mark["workers"], skip=skip, first_valid=first, back_up=True)
            for each in range(skip, index):
                if each in rngs:
                    owner.set_rng(rngs[each])
                batch = next(owner.batches(), END)
        except Exception as error:  # noqa: BLE001  the replay raises it again, unless skipping was its cause
            self._failure = f"raised {type(error).__name__} ({error})"
            return False
        output = None if mark["output"] is None else quick_digest(batch, may_synchronize=True)
        if batch is END or output != mark["output"] or not self._has_digests(mark):
            if batch is END or not else_report:
                return False
            owner.replay.inexact(else_report)
        self.has_failed = False
        if states := recorder.restore.states:  # the next marks begin from these
            recorder.states |= {each: states[each % self._workers] for each in range(first - self._workers, first)}
        if index < target.batches:
            self._report(owner.replay.discard(owner.batches(), target, start=index, is_indexed=True))
        return True

    def _open(self, workers: Any, *, skip: int = 0, first_valid: int = 0, back_up: bool = False) -> None:
        """Create the iterator. The `workers` states apply from batch `first_valid`. `back_up` allows another call."""
        owner, count = self._owner, self._workers
        recorder, prepared = owner.recorder, prepared_loader(owner.loader)
        owner.expect_iterator(skip)
        if self._backup is not None:
            if prepared is not None and any(each is prepared for each in prepared.gradient_state.dataloader_references):
                prepared.end()
            self._backup.restore()
        elif back_up:
            self._backup = _back_up(owner.loader)
        if recorder is not None:
            recorder.stop_workers()
            recorder.local = None
            if not recorder.continue_from(workers) and self._saved.workers_running and is_persistent(owner.loader):
                owner.replay.report_worker_rng()
            recorder.restore.delays = {each: len(range(skip + each, first_valid, count)) for each in range(count)}
            if self._saved.workers_running:
                recorder.start_workers()
        self._prepare()
        if self._backup is not None:
            self._synchronize(prepared)
        if recorder is not None:
            recorder.skip, recorder.first_valid = skip, first_valid
        owner.open()
        if self._saved.first_fetch_rng:
            owner.set_rng(self._saved.first_fetch_rng)

    def _synchronize(self, prepared: Any) -> None:
        """Run the collective with which Accelerate begins a pass only once: other ranks may need fewer attempts."""
        if rng_types := getattr(prepared, "rng_types", None):
            from accelerate.utils import synchronize_rng_states

            synchronize_rng_states(rng_types, prepared.synchronized_generator)
            self._saved = replace(self._saved, first_fetch_rng=self._owner.capture_rng())
            prepared.rng_types = None
            self.callback(setattr, prepared, "rng_types", rng_types)

    def _round_down(self, batches: int) -> int:
        """Return the number of batches that can be skipped while each later batch stays with its worker."""
        return max(batches, 0) // self._workers * self._workers

    def _report(self, problems: Iterable[str]) -> bool:
        found = False
        for problem in filter(None, problems):
            self._owner.replay.inexact(problem)
            found = True
        return found


def _back_up(loader: Any) -> Backup:
    """Copy the state that a pass changes in the training process."""
    inner, backup = inner_loader(loader), Backup()
    loading = {"dataset": inner.dataset, "collate_fn": inner.collate_fn}
    samplers = {"sampler": inner.sampler, "batch_sampler": inner.batch_sampler}
    backup.add(samplers, [inner, *loading.values()], large_arrays=True)
    backup.add(loading, [inner])  # even with workers, the sampler may change the dataset
    if prepared_loader(loader) is None:
        backup.add({"loader": loader}, [inner, *loading.values(), *samplers.values()])
    return backup
