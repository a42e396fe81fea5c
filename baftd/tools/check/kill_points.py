"""Choose the steps after which to kill, from the epochs of the uninterrupted run.

The kills form a chain: each restart trains up to the next one, so that a further kill costs only one launch. Positions
count saved steps from 1, as `--kill-after` does.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from math import isqrt

from baftd.tools.check.trace import Trace

__all__ = ["choose_kills", "describe_gaps", "find_epoch_ends"]

_LIGHTNING = "extra.lightning.progress.state"
_LOADER = "loader.position"


def find_epoch_ends(trace: Trace) -> list[int] | None:
    """Return the positions after which a new epoch begins, or None if the checkpoints do not record epochs."""
    for rank in range(trace.world):  # a pipeline stage may have no loader
        found = [_read_position(trace.states[step][rank].values) for step in trace.steps]
        if any(found):
            pairs = enumerate(pairwise(found), 1)
            return [index for index, (old, new) in pairs if old and new and (new[0] > old[0] or new[1] < old[1])]
    return None


def _read_position(values: Mapping[str, str]) -> tuple[int, int] | None:
    """Return the epoch of a step's last batch and 0, or, for a loader that counts no epochs, 0 and its batches.

    The paths are those of the adapters' checkpoint formats.
    """
    numbers = {path: int(text) for path, text in values.items() if text.isdecimal()}
    if (epoch := numbers.get("batches.epoch")) is not None:
        return epoch - (numbers.get("batches.index") == 0), 0
    if (epoch := numbers.get("extra.trainer.state.epoch")) is not None:
        return epoch, 0
    if (begun := numbers.get(f"{_LIGHTNING}.trackers.epoch_progress.total.ready")) is not None:
        return begun - 1, 0
    if (length := numbers.get("epoch_steps")) and "data.trained" in numbers:
        return (numbers["data.trained"] + numbers.get("data.origin.init_step", 0) - 1) // length, 0
    if (batches := numbers.get(f"{_LOADER}._num_yielded")) is not None:
        return 0, batches
    if (batches := numbers.get(f"{_LOADER}._snapshot._snapshot_step")) is not None:
        return 0, batches + numbers.get(f"{_LOADER}._steps_since_snapshot", 0)
    return None


def choose_kills(steps: int, epoch_ends: Sequence[int] | None) -> list[int]:
    """Return up to three positions: an early one, a late one inside a later epoch, and the end of an epoch.

    The end of the first epoch is left out, so that one restart from the middle of an epoch trains into the next.
    """
    ends = epoch_ends or ()
    first_end, at_end = min(ends, default=steps), ends[1:][-1:]
    early = _pick(range(1, min(steps // 2 + 1, first_end))) or _pick(range(1, steps // 2 + 1))
    inside = [index for index in range(early + 1, steps) if index not in ends]
    later = [index for index in inside if index > first_end] or inside
    late = _pick([index for index in later if index < min([steps, *at_end]) - 1] or later[:1])
    return sorted({early, late, *at_end} - {0})


def _pick(positions: Sequence[int]) -> int:
    """Return the last prime, or else the last position, or 0.

    Forgotten state with a period, such as a counter, is right by accident after any multiple of that period.
    """
    primes = (n for n in reversed(positions) if n > 1 and all(n % d for d in range(2, isqrt(n) + 1)))
    return next(primes, max(positions, default=0))


def describe_gaps(reference: Trace, kill_steps: Sequence[int]) -> Iterator[tuple[str, str]]:
    """Yield a kind and a sentence for each part of the training that the kills have not reached."""
    steps, ends = reference.steps, find_epoch_ends(reference)
    if ends is None:
        text = "this job's checkpoints do not record epochs. If it has any, set --kill-after beyond the first."
        yield "later_epoch", f"Whether a kill followed the end of an epoch is unknown, because {text}"
    elif not ends:
        advice = "Raise --steps, or shorten the epoch." if reference.reached_limit else "Train for two epochs."
        yield "later_epoch", f"A kill in a later epoch: the first one lasts at least until step {steps[-1]}. {advice}"
    else:
        if max(kill_steps) <= steps[ends[0] - 1]:
            options = f"--kill-after {ends[0] + 1} --steps {max(len(steps), ends[0] + 3)}"
            yield "later_epoch", f"A kill in a later epoch. To test it, pass {options}."
        if not any(steps[index - 1] in kill_steps for index in ends):
            yield "epoch_end", f"Whether a resume from an epoch's last step is exact. Pass --kill-after {ends[0]}."
    if reference.reached_limit:
        yield "later_steps", f"Whatever first happens after step {steps[-1]}, such as an evaluation. See --steps."
