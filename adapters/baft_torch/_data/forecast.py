"""Explain during training why a resume would read the pass again. The `slow_replay` warning quotes this."""

from __future__ import annotations

from typing import TYPE_CHECKING

from baft_torch._data.loader import is_map_style, prepared_loader
from baft_torch._data.verdict import STATELESS, Verdict, Way

if TYPE_CHECKING:
    from baft_torch._data.loader_pass import LoaderPass

__all__ = ["why_replayed"]

_STREAM = (
    "the loader has neither an indexed dataset nor a saved position. Give it state_dict() and load_state_dict(), or "
    "give them to its stream and use torchdata's StatefulDataLoader"
)
_PREPARED_STREAM = (
    "a stream that Accelerate has prepared cannot skip batches. Use an indexed dataset, or shorter epochs"
)
_UNRECORDED = (
    "the loader's iterator was created before baftd could follow it. Do not start it before resume(), and turn off "
    "Accelerate's use_stateful_dataloader"
)


def why_replayed(tracker: LoaderPass, verdict: Verdict) -> str:
    """Return why a resume would read this pass again and what to do about it, or "" if it would not."""
    if tracker.loads_position and not tracker.own_state.is_stateless:
        omitted = tracker.own_state.worth_replaying(tracker.own_state.omitted(verdict))
        may_replay = tracker.may_replay and tracker.own_state.can_replay(tracker.position)
        is_replayed = omitted.way(None, may_replay=may_replay) is Way.REPLAY
        return omitted.format_forecast(tracker.timeout) if is_replayed else ""
    if tracker.can_skip and not (tracker.may_replay and tracker.is_indexed):
        return ""
    if obstacle := _why_unmarked(tracker):
        return obstacle
    if verdict.way(None, may_replay=tracker.may_replay) is Way.REPLAY:  # the text covers the timeout
        return verdict.format_forecast(tracker.timeout)
    return f"the last resume could not skip them. {STATELESS.capitalize()}" if tracker.seek_failed else ""


def _why_unmarked(tracker: LoaderPass) -> str:
    """Return why no position in this pass has a mark that a resume could use, or ""."""
    recorder, position = tracker.recorder, tracker.position
    if recorder is None or not is_map_style(tracker.loader):
        return _STREAM if prepared_loader(tracker.loader) is None else _PREPARED_STREAM
    if tracker.wrapper.problem or tracker.wrapper.name == "DataLoaderDispatcher":
        problem = tracker.wrapper.problem or "gets its batches from another rank"
        return f"{tracker.wrapper.name} {problem}. Use the DataLoader without it, or give it a state_dict()"
    if not recorder.recent:
        return _UNRECORDED if position.first_fetch_rng else ""
    if tracker.sampler_iterator:
        return f"{tracker.sampler_iterator} is an iterator, whose position cannot be saved. {STATELESS.capitalize()}"
    if tracker.is_mark_overdue:
        return "the batches cannot be compared. Return dense tensors, arrays, numbers or strings from collate_fn"
    return ""
