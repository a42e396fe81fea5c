"""Open a saved pass again, at a mark or at its start. `resume` decides which, and reports the result."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any, NamedTuple

from baft_torch._data.digest import quick_digest
from baft_torch._data.holdings import Backup
from baft_torch._data.loader import inner_loader, is_persistent, loading_roots, prepared_loader, workers_of
from baft_torch._data.loader_pass import LoaderPass
from baft_torch._data.position import Mark, Position
from baft_torch._data.replay import END

__all__ = ["SeekResult", "Seeker"]


class SeekResult(NamedTuple):
    """The outcome of a seek."""

    has_arrived: bool
    problem: str = ""
    """What went wrong, as the end of a sentence about the seek."""
    changed_early: frozenset[str] = frozenset()
    """The paths of the state that changed in the batches before the verified ones, which are read to no end."""


class Seeker(ExitStack):
    """Opens the pass of one resume, if necessary several times, each time from the same state."""

    def __init__(self, tracker: LoaderPass, saved: Position, prepare: Callable[[], None]) -> None:
        super().__init__()
        self._tracker = tracker
        self._saved = saved
        self._prepare = prepare
        self._first_fetch_rng = saved.first_fetch_rng
        self._backup: Backup | None = None

    def skippable(self, batches: int) -> int:
        """Return how many of `batches` can be skipped while each later batch stays with its worker."""
        workers = workers_of(self._tracker.loader) or 1
        return max(batches, 0) // workers * workers

    def skipped_for(self, mark: Mark) -> int:
        """Return the number of batches that a seek to `mark` does not read."""
        # The first fetch runs the sampler and fills a wrapper's queue, so it cannot repeat a saved fetch.
        return self.skippable(min(mark["first"], mark["index"] - 1 - len(mark["rngs"])))

    def restart(self, *, skip: int = 0, may_retry: bool = False) -> Iterator[Any]:
        """Return the batches after the first `skip`, from the workers as they began the pass."""
        self._open(self._saved.seek.get("start"), skip, first_valid=0, may_retry=may_retry)
        return self._tracker.batches()

    def seek(self, mark: Mark) -> SeekResult:
        """Leave the tracker's iterator at `mark`, and compare the batches that it covers."""
        tracker = self._tracker
        rngs = dict(enumerate(mark["rngs"], mark["index"] - len(mark["rngs"])))
        skip = self.skipped_for(mark)
        batch = END
        try:
            self._open(mark["workers"], skip, first_valid=mark["first"], may_retry=True)
            for index in range(skip, mark["index"]):
                if index in rngs:
                    tracker.set_rng(rngs[index])
                batch = next(tracker.batches(), END)
        except Exception as error:  # noqa: BLE001  the replay raises it again, unless skipping was its cause
            return SeekResult(False, f"raised {type(error).__name__} ({error})")
        if batch is END:
            return SeekResult(False, "reached the end of the epoch")
        assert tracker.recorder is not None
        early = [record for index, record in tracker.recorder.recent.items() if index < mark["first"]]
        changed_early = frozenset(path for record in early for path in record.findings)
        tracker.recorder.complete_seek()
        has_output = mark["output"] is None or mark["output"] == quick_digest(batch, may_synchronize=True)
        problem = "" if has_output and self.has_batches_of(mark) else "did not reproduce a recent batch"
        return SeekResult(True, problem, changed_early)

    def has_batches_of(self, mark: Mark) -> bool:
        """Return True if the workers' latest batches are those that `mark` covers."""
        recorder = self._tracker.recorder
        return recorder is not None and recorder.digests_from(mark["first"]) == list(mark["digests"])

    def _open(self, workers: Any, skip: int, *, first_valid: int, may_retry: bool) -> None:
        """Create the iterator. The states of the `workers` apply from batch `first_valid`."""
        tracker, recorder = self._tracker, self._tracker.recorder
        tracker.expect_iterator(skip)
        if self._backup is not None:
            _end_prepared_pass(tracker.loader)
            self._backup.restore()
        elif may_retry:
            self._backup = _back_up(tracker.loader)
        if recorder is not None:
            has_states = recorder.restart_from(workers, skip, first_valid)
            if self._saved.workers_running and is_persistent(tracker.loader):
                if not has_states:
                    tracker.replay.report_worker_rng()
                recorder.start_workers()
        self._prepare()
        if self._backup is not None:
            self._synchronize_once()
        if recorder is not None:
            recorder.skip_in_next_pass()
        tracker.open()
        if self._first_fetch_rng:
            tracker.set_rng(self._first_fetch_rng)

    def _synchronize_once(self) -> None:
        """Run the collective with which Accelerate begins a pass only once: other ranks may need fewer attempts."""
        prepared = prepared_loader(self._tracker.loader)
        if rng_types := getattr(prepared, "rng_types", None):
            from accelerate.utils import synchronize_rng_states

            synchronize_rng_states(rng_types, prepared.synchronized_generator)
            self._first_fetch_rng = self._tracker.capture_rng()
            prepared.rng_types = None
            self.callback(setattr, prepared, "rng_types", rng_types)


def _end_prepared_pass(loader: Any) -> None:
    prepared = prepared_loader(loader)
    if prepared is not None and any(active is prepared for active in prepared.gradient_state.dataloader_references):
        prepared.end()


def _back_up(loader: Any) -> Backup:
    """Copy the state that a pass changes in the training process."""
    inner, backup = inner_loader(loader), Backup()
    loading = loading_roots(inner)
    samplers = {"sampler": inner.sampler, "batch_sampler": inner.batch_sampler}
    backup.add(samplers, [inner, *loading.values()], large_arrays=True)
    backup.add(loading, [inner])  # even with workers, the sampler may change the dataset
    if prepared_loader(loader) is None:
        backup.add({"loader": loader}, [inner, *loading.values(), *samplers.values()])
    return backup
