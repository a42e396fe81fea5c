"""Report the state of a dataset or a collator that a resume has lost, or cannot confirm."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import Any

from baft_torch._data.changes.code import is_in_state_dict
from baft_torch._data.loader import inner_loader, is_persistent, workers_of
from baft_torch._data.loader_pass import LoaderPass
from baft_torch._data.recorder import local_paths
from baft_torch._data.saved_verdict import declarations_of, read_verdict
from baft_torch._data.verdict import STATELESS, Verdict, format_declaration, format_paths

__all__ = [
    "report_copied", "report_forced_seek", "report_lost", "report_omitted", "report_unrestored", "report_unverified",
]  # fmt: skip


def report_forced_seek(tracker: LoaderPass, verdict: Verdict) -> None:
    """Report that batches are skipped although the `verdict` asks for a replay."""
    loss = f"{verdict.format_cause()}, and that state is lost, so later batches may differ"
    tracker.replay.inexact(f"the trained batches are skipped, because replay_data is False. However, {loss}")


def report_unverified(tracker: LoaderPass, paths: list[str]) -> None:
    """Report state that may not be as it was in the saved run, if there is any."""
    if not paths:
        return
    if is_persistent(tracker.loader):
        advice = "turn off persistent_workers, so that each epoch begins without it"
    elif workers_of(tracker.loader):
        advice = STATELESS
    else:
        advice = "reset it in the dataset's set_epoch(), and let it draw only from generators of its own"
    declared = declarations_of(tracker.loader).replayed.values()
    if undeclared := [path for path in paths if path not in declared]:
        advice = f"{format_declaration(undeclared)}. Otherwise, {advice}"
    else:
        advice = f"To avoid this, {advice}"
    tracker.replay.unverified(f"checkpoints omit {format_paths(paths)}, which loading may have changed. {advice}")


def report_lost(tracker: LoaderPass, lost: Verdict) -> None:
    """Report state that a resume does not rebuild. What was only set up is compared at each worker's first batch."""
    report_unverified(tracker, lost.unsaved)
    set_up = dict(lost.select(lambda _, finding: finding.cause == "set_up").findings)
    reference = weakref.ref(tracker)  # the recorder would keep the loader and its workers alive

    def compare_set_up(worker: int) -> None:
        expected = set_up.pop(worker, None)
        if expected and (resumed := reference()):
            report_unverified(resumed, Verdict({worker: expected}).unconfirmed(resumed.verdict(), is_repeatable=False))

    if tracker.recorder is not None:
        tracker.recorder.batch_listener = compare_set_up


def report_copied(tracker: LoaderPass, workers: Mapping[str, Any] | None) -> None:
    """Report it if the persistent workers have started with another dataset than the saved `workers`."""
    if tracker.recorder is None or not workers:
        return
    copied = tracker.recorder.copied
    paths = [path for path, digest in workers.get("copied", {}).items() if copied.get(path, digest) != digest]
    dataset_type = type(inner_loader(tracker.loader).dataset)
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
    verdict = tracker.own_state.omitted(read_verdict(tracker.loader, saved))
    report_lost(tracker, verdict.select(lambda _, finding: finding.outlives_pass or not has_ended))
