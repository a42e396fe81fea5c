"""Return a `LoaderPass` to a saved position.

A resume takes the first of these ways that applies:

1. A loader that can restore its own position loads it, as described in `replay`.
2. An indexed dataset *seeks*. Its sampler skips to the latest *mark*, as described in `seek`.
3. Any other loader is *replayed*: the pass restarts from the RNG state that it began with.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from baft_client.process._data_restore import restoring_data
from baft_torch._data.loader import is_persistent
from baft_torch._data.loader_pass import VERSION, LoaderPass, Position
from baft_torch._data.replay import RngState, SavedPass, carry_over
from baft_torch._data.seek import Seeker
from baft_torch._state.aux_state import from_tree
from baftd.errors import FormatError

__all__ = ["resume_between_passes", "resume_pass"]

_NEW_LOADER = (
    "the next epoch continues with the saved persistent workers. If the script creates a loader for each epoch, its "
    "random numbers differ. Create the loader once, before resume()"
)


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
    seek = _checked(saved.seek)
    rngs = seek.get("rngs") or ([saved.last_fetch_rng] if saved.last_fetch_rng else [])
    fetch_rngs = dict(enumerate(rngs, saved.index - len(rngs)))
    target = SavedPass(saved.index, saved.first_batch, final_rng, saved.iter_rng, fetch_rngs, seek.get("latest"))
    tracker.replay.check_order()
    with restoring_data():
        if tracker.can_load(saved.loader):
            tracker.expect_iterator(saved.index)
            prepare()
            tracker.iterator = tracker.replay.seek(from_tree(saved.loader), target, saved.probes)
        else:
            with Seeker(tracker, saved, prepare) as seeker:
                seeker.run(replace(target, may_end_early=may_end_early), exact=exact)
            tracker.seek_failed = seeker.has_failed
    tracker.position = replace(saved, loader=None, probes=dict(saved.probes))
    if tracker.recorder is not None and "start" in seek:
        tracker.recorder.start = dict(seek["start"]["states"])
        if tracker.recorder.local and (latest := seek.get("latest")) and not latest["count"] and latest["states"][0]:
            tracker.recorder.local.load_generators(latest["states"][0])


def resume_between_passes(
    tracker: LoaderPass, seek: Mapping[str, Any], owner: Any = None, state: Any = None, *, exhausted: bool = True
) -> None:
    """Restore what the saved pass carries into the next: the workers, and the `state` of the stateful `owner`."""
    recorder, workers = tracker.recorder, _checked(seek).get("latest")
    with restoring_data():
        if recorder is not None and is_persistent(tracker.loader):
            recorder.stop_workers()
            if not recorder.continue_from(workers, with_loader_state=state is not None):
                tracker.replay.report_worker_rng()
            elif seek.get("new"):
                tracker.replay.inexact(_NEW_LOADER)
            if state is None:
                recorder.start_workers()
        if state is not None:
            carry_over(owner, state, exhausted=exhausted)
        if recorder is not None:
            recorder.continue_from(None)
            if workers and not (workers["count"] or recorder.workers) and workers["states"].get(0):
                recorder.load_local(workers["states"][0])


def _checked(seek: Mapping[str, Any]) -> Mapping[str, Any]:
    if seek and seek["version"] != VERSION:
        raise FormatError(
            f"unsupported loader state in the checkpoint: expected version {VERSION}, got {seek['version']!r}.",
            hint="Resume with the baftd version that wrote the checkpoint.",
        )
    return seek
