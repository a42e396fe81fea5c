"""Tell from an optimizer's own tensors whether it has updated. This module reads no tensor itself."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import numpy.typing as npt

__all__ = ["SMALL_PARAMETER_BYTES", "Reader", "UpdateWitness", "witnesses_of"]

Reader = Callable[[Any], npt.NDArray[Any]]
"""Returns the value of a parameter."""

SAMPLES = 2
"""Number of weights, and of state tensors, that are compared while an optimizer has no known counter."""
MAX_SAMPLE_BYTES = 1 << 20
MAX_INCREMENT = 1 << 23
"""Every float32 from here on is a whole number, so a larger increment does not indicate a counter."""
SMALL_PARAMETER_BYTES = 256
"""Parameters of at most this many bytes are copied at the step boundary.

The optimizer writes counters, learning rates and Adam's beta powers without waiting for gradients, so a gate may fire
too late for them.
"""


class _Evidence(NamedTuple):
    counter: int | None
    """Index of the candidate that moved furthest, if one moved like a counter."""
    counted: int
    changed: bool
    """True if a sample has changed."""


class UpdateWitness:
    """Counts the updates of one optimizer since the last `advance`.

    Its counter is whichever scalar of its state goes up in whole numbers, whatever its name, type and first value. An
    optimizer may have none, or inherit one that it never increments. Until a counter has kept pace with the updates, a
    few small weights and state tensors are therefore compared too, which shows that there was at least one.
    """

    def __init__(self, scalars: Sequence[Any], samples: Sequence[Any], *, builtin: bool) -> None:
        """Watch these parameters. `builtin` is True if the update is MindSpore's own code."""
        self.setback: tuple[int, int] | None = None
        """The counter before and after it last decreased. The optimizer's state was then replaced."""
        self._scalars, self._samples = list(scalars), list(samples)
        self._builtin = builtin
        self._has_counter = False
        self._lagged = False
        """True if a sample has changed without a counter."""
        self._values: list[float] = []
        self._bytes: list[bytes] = []

    @property
    def tensors(self) -> list[Any]:
        """Return the parameters that the other methods read."""
        return [*self._scalars, *self._samples]

    @property
    def is_exact(self) -> bool:
        """Return True if a counter has been seen to count every update."""
        return self._has_counter and not self._lagged

    @property
    def is_conclusive(self) -> bool:
        """Return True if no change means no update. Samples alone can miss a sparse update."""
        return self._has_counter or (self._builtin and bool(self._scalars))

    def estimate_total(self, read: Reader) -> int:
        """Return how many updates the optimizer's state has behind it, judging by the scalars' values alone."""
        values = ((read(one).dtype.kind in "iu", _scalar(read(one))) for one in self._scalars)
        # A float of 1 is more likely a beta power or a scale.
        return max(
            (int(value) for is_integer, value in values if (0 if is_integer else 1) < value < MAX_INCREMENT), default=0
        )

    def count(self, read: Reader) -> int:
        """Return the number of updates since the last `advance` or `reset`."""
        evidence = self._compare(read)
        return max(evidence.counted, int(evidence.changed))

    def advance(self, read: Reader) -> int:
        """Return `count`, learn from it which scalar is the counter, and start counting from zero."""
        counter, counted, changed = self._compare(read)
        self._lagged |= changed and counter is None
        if counter is not None:
            before, now = self._values[counter], _scalar(read(self._scalars[counter]))
            if 0 < before - now < MAX_INCREMENT and not self._lagged:
                self.setback = int(before), int(now)
            self._scalars, self._has_counter = [self._scalars[counter]], True
            if not self._lagged:
                self._samples = []
        self.reset(read)
        return max(counted, int(changed))

    def reset(self, read: Reader) -> None:
        """Start counting from the current values."""
        values = [(one, _scalar(read(one))) for one in self._scalars]
        whole = [(one, value) for one, value in values if value.is_integer()]
        self._scalars, self._values = [one for one, _ in whole], [value for _, value in whole]
        self._has_counter &= bool(whole)
        self._bytes = [read(one).tobytes() for one in self._samples]

    def _compare(self, read: Reader) -> _Evidence:
        counter, counted = None, 0
        for index, (one, before) in enumerate(zip(self._scalars, self._values, strict=True)):
            moved = _scalar(read(one)) - before
            if not (moved.is_integer() and 0 <= moved < MAX_INCREMENT):
                moved = float(self._has_counter)  # a known counter was reset, or has wrapped around
            if moved > counted:
                counter, counted = index, int(moved)
        changed = any(read(one).tobytes() != before for one, before in zip(self._samples, self._bytes, strict=True))
        return _Evidence(counter, counted, changed)


def witnesses_of(optimizers: Sequence[Any], local: Collection[int]) -> list[UpdateWitness]:
    """Return a witness for each of `optimizers` that does not delegate to another one of them.

    `local` holds the ids of the parameters that this rank has. Reading another stage's parameter would initialize it.
    """
    found, ids = [], set(map(id, optimizers))
    for optimizer in optimizers:
        if any(id(cell) in ids for _, cell in optimizer.cells_and_names() if cell is not optimizer):
            continue
        weights = [one for one in optimizer.parameters if id(one) in local]
        rates = [getattr(optimizer, "learning_rate", None)]
        rates += [group.get("lr") for group in getattr(optimizer, "param_groups", ())]
        other_ids = set(map(id, [*optimizer.parameters, *rates]))
        state = [one for one in optimizer.get_parameters() if id(one) in local and id(one) not in other_ids]
        scalars = [one for one in state if one.size == 1]
        samples = [*_smallest(weights), *_smallest([one for one in state if one.size > 1])]
        builtin = str(type(optimizer).construct.__module__).startswith("mindspore.")
        found.append(UpdateWitness(scalars, samples, builtin=builtin))
    return found


def _smallest(parameters: Sequence[Any]) -> list[Any]:
    """Select samples. Prefer those that are copied in the background, since the step may write to the others."""
    usable = [one for one in parameters if 0 < one.nbytes <= MAX_SAMPLE_BYTES]
    stable = [one for one in usable if one.nbytes > SMALL_PARAMETER_BYTES]
    return sorted(stable or usable, key=lambda one: int(one.nbytes))[:SAMPLES]


def _scalar(value: npt.NDArray[Any]) -> float:
    return float(value.reshape(-1)[0])
