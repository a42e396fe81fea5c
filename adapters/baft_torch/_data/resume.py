"""Return a `LoaderPass` to a saved position.

A loader that can restore its own position loads it. Any other one is *replayed*: the pass restarts from the RNG state
that it began with. The exception is an indexed dataset whose position has a mark. There, `Verdict.way` says whether
to *seek*, which skips the trained batches in the sampler.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from time import monotonic
from typing import Any

from baft_client.process._data_restore import restoring_data
from baft_torch._data.changes.code import is_in_state_dict
from baft_torch._data.changes.inventory import Inventory
from baft_torch._data.late_resume import report_to_check, verdict_for_check
from baft_torch._data.libraries import library_of
from baft_torch._data.loader import is_persistent, workers_of
from baft_torch._data.loader_pass import STATELESS, LoaderPass
from baft_torch._data.own_state import SHORT_REPLAY_BATCHES
from baft_torch._data.pass_counts import load_pass_counts
from baft_torch._data.position import Mark, Position, RngState, Target, check_version
from baft_torch._data.recorder import local_paths
from baft_torch._data.seek import Seeker
from baft_torch._data.verdict import Finding, Verdict, Way, format_paths

__all__ = ["report_copied", "report_omitted", "report_unrestored", "resume_between_passes", "resume_pass"]

TIMED_SHARE = 0.1
"""A replay of unknown length runs for this share of the collectives' timeout before its total time is estimated."""

_NEW_LOADER = (
    "the next epoch continues with the saved persistent workers. If the script creates a loader for each epoch, its "
    "random numbers differ. Create the loader once, before resume()"
)
_SEEK_DIFFERS = f"the loader did not reproduce its latest batch, so later ones may differ too. To fix that, {STATELESS}"
_REPLAY_DIFFERS = (
    "reading the epoch again did not reproduce its latest batch, so samples may be repeated or skipped. If the sampler "
    "or a transform with a memory draws from a global RNG, give it a generator that set_epoch() seeds"
)
_UNJUDGED = {"the dataset or the collator": Finding("uncomparable", None, outlives_pass=False, is_carried=False)}
"""Stands for whatever loading may have changed before a checkpoint of release 0.5.0."""


def resume_pass(
    tracker: LoaderPass,
    saved: Position,
    final_rng: RngState,
    prepare: Callable[[], None],
    *,
    exact: bool = True,
    may_end_early: bool = False,
) -> None:
    """Continue a saved pass. The caller restores `final_rng`, the RNG state at that position, afterwards.

    Args:
        tracker: Receives the iterator and the position.
        saved: The position.
        final_rng: Reveals a stream that shares an RNG with training.
        prepare: Sets `iter_rng`, the epoch and whatever else the pass begins from. It precedes each attempt.
        exact: False if a replay would be no closer to the saved run than skipping, as after resharding.
        may_end_early: Whether the pass may have fewer batches than the position says.
    """
    check_version(saved.seek)
    tracker.replay.check_order()
    with restoring_data():
        verdict = _verdict_of(tracker, saved.seek)
        if tracker.can_load(saved.loader):
            tracker.expect_iterator(saved.index)
            prepare()
            _resume_from_own_state(tracker, Target(saved, final_rng), verdict if "verdict" in saved.seek else Verdict())
        else:
            load_pass_counts(tracker.loader, saved.seek.get("start_counts", {}))
            with Seeker(tracker, saved, prepare) as seeker:
                _Resume(tracker, seeker, Target(saved, final_rng, may_end_early), verdict, exact=exact).run()
            tracker.replay.report_shared_rngs()
    report_copied(tracker, saved.seek.get("latest"))
    tracker.continue_at(saved, verdict)


def resume_between_passes(
    tracker: LoaderPass,
    seek: Mapping[str, Any],
    owner: Any = None,
    state: Any = None,
    *,
    exhausted: bool = True,
    may_be_reseeded: bool = False,
) -> None:
    """Restore what the saved pass carries into the next: the workers, and the `state` of the stateful `owner`.

    `may_be_reseeded` says that the script may already have prepared the dataset for the next pass.
    """
    check_version(seek)
    recorder, workers = tracker.recorder, seek.get("latest")
    with restoring_data():
        carried = _verdict_of(tracker, seek).select(lambda _, finding: finding.outlives_pass)
        tracker.report_lost(carried if state is None else tracker.own_state.omitted(carried))
        if recorder is not None and is_persistent(tracker.loader):
            recorder.stop_workers()
            if not recorder.continue_from(workers, with_loader_state=state is not None):
                tracker.replay.report_worker_rng()
            elif seek.get("new"):
                tracker.replay.inexact(_NEW_LOADER)
        if state is not None:
            library_of(owner).end_pass(state, exhausted=exhausted)
        load_pass_counts(tracker.loader, seek.get("next_counts", {}))
        if recorder is not None:
            recorder.start_workers()
            recorder.continue_from(None)
            report_copied(tracker, workers)
            if may_be_reseeded:
                report_unrestored(tracker, workers)
            else:
                recorder.load_local(workers)


def report_copied(tracker: LoaderPass, workers: Mapping[str, Any] | None) -> None:
    """Report it if the persistent workers have started with another dataset than the saved `workers`."""
    if tracker.recorder is None or not workers:
        return
    copied = tracker.recorder.copied
    paths = [path for path, digest in workers.get("copied", {}).items() if copied.get(path, digest) != digest]
    dataset_type = type(tracker.loading_roots()["dataset"])
    if paths := [path for path in paths if not is_in_state_dict(path, [dataset_type])]:
        tracker.replay.unverified(
            f"the saved run's persistent workers had started with other values of {format_paths(paths)}. Such workers "
            "miss the changes that a script makes between epochs, so turn off persistent_workers if it makes any"
        )


def report_unrestored(tracker: LoaderPass, workers: Mapping[str, Any] | None) -> None:
    """Report the generators and counters of a loader without workers, which are left as the script has set them."""
    if paths := local_paths(workers):
        tracker.replay.unverified(
            f"a resume between two epochs does not restore {format_paths(paths)}. Unless the script resets that state "
            "for each epoch, pass it in extra"
        )


def report_omitted(tracker: LoaderPass, saved: Mapping[str, Any], *, has_ended: bool) -> None:
    """Report the state in `saved["verdict"]` that is lost if the loader only loads its own."""
    verdict = tracker.own_state.omitted(_verdict_of(tracker, saved))
    tracker.report_lost(verdict.select(lambda _, finding: finding.outlives_pass or not has_ended))


def _verdict_of(tracker: LoaderPass, seek: Mapping[str, Any]) -> Verdict:
    """Return the saved verdict under the script's present declarations, which a user may add after a failure."""
    if tracker.recorder is None or not ("verdict" in seek or seek.get("mark")):
        return Verdict()
    inventory = Inventory(tracker.loading_roots(), lists_data=False)
    if "verdict" in seek:
        verdict = Verdict.from_state(seek["verdict"])
    else:
        verdict = Verdict().adding(_UNJUDGED if inventory.is_writable else {})
    declarations = inventory.declarations
    verdict = verdict.select(lambda path, _: not declarations.is_cache(path))
    if verdict.insists:
        return verdict
    declared = Finding("declared", None, outlives_pass=False, is_carried=False)
    saved = verdict.findings.get(0, {})
    paths = declarations.replayed.values()
    return verdict.adding({path: saved.get(path, declared)._replace(cause="declared") for path in paths})


def _resume_from_own_state(tracker: LoaderPass, target: Target, verdict: Verdict) -> None:
    """Load the loader's state, which takes the place of a seek."""
    omitted = verdict_for_check(tracker.own_state.omitted(verdict), target.position, tracker.loader)
    if target.position.index <= SHORT_REPLAY_BATCHES:  # a load cannot be undone if the set-up turns out to differ
        omitted = omitted.distrusting_set_up()
    way = tracker.own_state.worth_replaying(omitted).way(tracker.timeout, may_replay=tracker.may_replay)
    tracker.iterator = tracker.own_state.resume(target, needs_replay=way is Way.REPLAY)
    if tracker.own_state.has_replayed:
        tracker.report_unverified(omitted.unconfirmed(tracker.verdict(), is_repeatable=not tracker.replay.shared_rngs))
    elif way is Way.FORCED_SEEK and omitted.unsaved:
        tracker.replay.inexact(_format_loss(omitted, tracker.timeout, may_replay=tracker.may_replay))
    else:
        tracker.report_lost(omitted)


def _format_loss(verdict: Verdict, timeout: float | None, *, may_replay: bool) -> str:
    loss = f"{verdict.format_cause()}, and that state is lost, so later batches may differ"
    if not may_replay:
        return f"the trained batches are skipped, because replay_data is False. However, {loss}"
    return (
        f"the trained batches are skipped, because reading them again would take {verdict.seconds:.0f} s, "
        f"and collectives time out after {timeout:g} s. However, {loss}. Raise that timeout, or "
        'declare the state as "cache" or "replay" in baft_state'
    )


class _SlowReplay(Exception):
    pass


class _Resume:
    """One resume of a loader that does not restore its own position."""

    def __init__(self, tracker: LoaderPass, seeker: Seeker, target: Target, verdict: Verdict, *, exact: bool) -> None:
        self._tracker = tracker
        self._seeker = seeker
        self._target = target
        self._saved = target.position
        self._verdict = verdict
        self._may_replay = exact and tracker.may_replay and tracker.is_indexed
        self._mark: Mark | None = self._saved.seek.get("mark") if exact and tracker.can_restart else None

    def run(self) -> None:
        """Leave the tracker's iterator at the target."""
        mark = self._mark
        is_too_early = mark is None or not self._seeker.skipped_for(mark)
        self._verdict = verdict_for_check(self._verdict, self._saved, self._tracker.loader)
        way = self._verdict.way(self._tracker.timeout, may_replay=self._may_replay)
        if "mark" in self._saved.seek and self._tracker.can_restart and way is not Way.REPLAY:
            report_to_check(is_too_early=is_too_early)
        if mark is None or is_too_early:
            if self._may_replay:
                self._replay()
            else:
                self._skip_unverified()
            return
        if way is Way.SEEK:
            self._seek_or_replay(mark)
        elif way is Way.FORCED_SEEK:
            self._force_seek(mark)
        elif "verdict" in self._saved.seek:
            self._replay()
        else:
            self._replay_while_timing(mark)

    # ------------------------------------------------------------ seeking

    def _seek_or_replay(self, mark: Mark) -> None:
        tracker = self._tracker
        if not self._has_same_workers(mark):  # a replay would draw other random numbers too
            self._force_seek(mark)
            return
        result = self._seeker.seek(mark)
        problem = result.problem or self._find_changed_state(result.changed_early)
        if not problem:
            self._read_on_from(mark)
            return
        if not workers_of(tracker.loader):  # the backup cannot undo what the seek has written to large state
            tracker.report_unverified(tracker.verdict().paths(lambda finding: finding.digest is None))
        problems = self._discard(self._seeker.restart())
        if self._report([next(problems, "")]):  # a replay is pointless if even its first batch differs
            del problems
            self._force_seek(mark)
            return
        tracker.seek_failed = True
        effect = f"so all {self._saved.index} are read again. To avoid this, {STATELESS}"
        tracker.warn("slow_replay", f"skipping the trained batches {problem}, {effect}")
        self._finish_replay(problems)

    def _find_changed_state(self, changed_early: frozenset[str]) -> str:
        """Compare what the seek's own fetches have changed with what the saved run's first fetch had set up.

        A verified batch may change large state, as it did in the saved run before that was compared.
        """
        if "verdict" not in self._saved.seek:
            return ""
        resumed = self._tracker.verdict()
        expected = self._verdict.paths(lambda _: True)
        unexpected = [path for path in resumed.paths(lambda _: True) if path in changed_early and path not in expected]
        paths = self._verdict.unconfirmed(resumed, is_repeatable=False) + unexpected
        return f"did not reproduce {format_paths(paths)}" if paths else ""

    def _force_seek(self, mark: Mark) -> None:
        result = self._seeker.seek(mark)
        if not result.has_arrived:
            if self._may_replay:
                self._replay()
            else:
                self._skip_unverified()
            return
        if self._verdict.unsaved:
            self._report([_format_loss(self._verdict, self._tracker.timeout, may_replay=self._may_replay)])
        elif not self._has_same_workers(mark):
            self._report(["num_workers has changed, so random transforms differ" if result.problem else ""])
        elif result.problem:
            self._report([_SEEK_DIFFERS])
        else:
            self._tracker.report_unverified(self._verdict.unconfirmed(self._tracker.verdict(), is_repeatable=False))
        self._read_on_from(mark)

    def _read_on_from(self, mark: Mark) -> None:
        tracker = self._tracker
        if mark["index"] < self._saved.index:
            self._report(tracker.replay.discard(tracker.batches(), self._target, start=mark["index"], is_indexed=True))

    def _skip_unverified(self) -> None:
        """Keep only the order of the samples. A loader that cannot skip is replayed after all."""
        # The first fetch runs the sampler, and the second one reads ahead with the saved RNG state.
        skip = self._seeker.skippable(self._saved.index - 2)
        if not (skip and self._tracker.can_skip):
            self._replay()
            return
        if self._tracker.can_restart and self._saved.first_batch is not None:
            self._report([next(self._discard(self._seeker.restart(may_retry=True)), "")])
        self._report(self._tracker.replay.discard(self._seeker.restart(skip=skip), self._target, start=skip))
        self._tracker.report_unverified(self._verdict.unsaved)

    def _has_same_workers(self, mark: Mark) -> bool:
        return bool(mark["workers"]["count"] == workers_of(self._tracker.loader))

    # ------------------------------------------------------------ replaying

    def _replay(self) -> None:
        self._finish_replay(self._discard(self._seeker.restart()))

    def _replay_while_timing(self, mark: Mark) -> None:
        """Replay to a position of release 0.5.0, which does not say how long that takes."""
        try:
            self._report(self._discard(self._timed(self._seeker.restart(may_retry=True))))
        except _SlowReplay:
            self._force_seek(mark)
            return
        if self._tracker.replay.shared_rngs:
            self._tracker.report_unverified(self._tracker.verdict().unsaved)

    def _timed(self, batches: Iterator[Any]) -> Iterator[Any]:
        timeout = self._tracker.timeout
        began = None
        for count, batch in enumerate(batches):
            began = monotonic() if began is None else began  # the first batch waits for the workers to start
            elapsed = monotonic() - began
            if count and timeout is not None and elapsed > TIMED_SHARE * timeout:
                self._verdict = replace(self._verdict, seconds=elapsed / count * self._saved.index)
                if self._verdict.way(timeout, may_replay=True) is Way.FORCED_SEEK:
                    raise _SlowReplay
            yield batch

    def _discard(self, batches: Iterator[Any]) -> Iterator[str]:
        return self._tracker.replay.discard(batches, self._target, is_indexed="mark" in self._saved.seek)

    def _finish_replay(self, problems: Iterator[str]) -> None:
        """Run a replay to its end, and verify its latest batches and the state that it has rebuilt."""
        tracker = self._tracker
        if not self._report(problems) and self._latest_batches_differ():
            self._report([_REPLAY_DIFFERS])
        if "verdict" in self._saved.seek:
            is_repeatable = not tracker.replay.shared_rngs
            tracker.report_unverified(self._verdict.unconfirmed(tracker.verdict(), is_repeatable=is_repeatable))

    def _latest_batches_differ(self) -> bool:
        mark = self._mark
        if mark is None or mark["index"] != self._saved.index:
            return False
        if "verdict" not in self._saved.seek and self._verdict.unsaved:  # 0.5.0 hashed counters with the batches
            return False
        # Generators in the training process are restored afterwards, so they may differ here.
        has_local_state = not mark["workers"]["count"] and any(mark["workers"]["states"].values())
        return not (has_local_state or self._seeker.has_batches_of(mark))

    def _report(self, problems: Iterable[str]) -> bool:
        """Report each of `problems` that is not empty. Return True if there was one."""
        found = False
        for problem in filter(None, problems):
            self._tracker.replay.inexact(problem)
            found = True
        return found
