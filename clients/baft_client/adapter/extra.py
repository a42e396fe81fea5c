"""User objects that are saved with a checkpoint, such as schedulers, scalers and counters."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from typing import Any

from baftd.checkpoint.serialization.state_tree import validate
from baftd.errors import ModelMismatch, UsageError

__all__ = ["TRAINING_RECORD", "ExtraState", "is_iterable"]

TRAINING_RECORD = "baftd.training"
"""The value that auto-attach adds. It may be missing on either side, so a job can switch to or from auto-attach."""
_PURE_MODULES = ("torch.optim.lr_scheduler", "torch.amp.", "baft_mindspore._state.generators", "baft_jax._extra")
"""The `state_dict()` methods of these modules only read local values."""


class ExtraState:
    """Values of `attach(extra={name: value})`.

    A value is an object with state_dict() and load_state_dict(), or a dict of plain data, which is read at each
    boundary and updated in place on resume.
    """

    def __init__(
        self,
        values: Mapping[str, Any],
        *,
        to_tree: Callable[[object, str], object],
        from_tree: Callable[[object], Any],
    ) -> None:
        """Read every value once to check that it can be saved.

        Args:
            values: The objects, by name.
            to_tree: Called as `to_tree(value, path)` to convert framework types to plain data.
            from_tree: The inverse of `to_tree`.

        Raises:
            UsageError, StateTreeError: A value cannot be saved. The message gives its path.
        """
        self._values = dict(values)
        self._to_tree = to_tree
        self._from_tree = from_tree
        for name, value in self._values.items():
            if not isinstance(name, str):
                raise UsageError(f"extra has the key {name!r}, which is not a string.")
            if not isinstance(value, dict) and not _has_state(value):
                raise UsageError(
                    f"extra[{name!r}] is a {type(value).__name__}, which has no state_dict() and load_state_dict().",
                    hint="A plain value would not be read again at the next step: keep it in a dict.",
                )
        validate(self.state())

    def state(self) -> dict[str, object]:
        """Return all values as plain data."""
        return {
            name: self._to_tree(value if isinstance(value, dict) else value.state_dict(), f"extra.{name}")
            for name, value in self._values.items()
        }

    @property
    def names(self) -> set[str]:
        """Names of all values."""
        return set(self._values)

    @property
    def dicts(self) -> list[object]:
        """The values that are plain data."""
        return [value for value in self._values.values() if isinstance(value, dict)]

    @cached_property
    def iterators(self) -> list[str]:
        """Names of the values that can be iterated over, whose state is a position in the data."""
        return [name for name, each in self._values.items() if is_iterable(each) and _has_state(each)]

    @cached_property
    def has_custom_objects(self) -> bool:
        """Whether a value other than an iterator has a `state_dict()` that might communicate or have side effects."""
        objects = (each for each in self._values.values() if not is_iterable(each))
        return not all(str(getattr(each.state_dict, "__module__", "")).startswith(_PURE_MODULES) for each in objects)

    def load(self, saved: Mapping[str, Any], *, allow_missing: bool = False) -> None:
        """Load the saved state into every object.

        Args:
            saved: The saved state, by name.
            allow_missing: Allow names to be missing from `saved`. Those objects keep their current state.

        Raises:
            ModelMismatch: The attached names differ from the saved ones.
        """
        attached = self.names
        if (TRAINING_RECORD in saved) != (TRAINING_RECORD in attached):
            saved = {name: state for name, state in saved.items() if name != TRAINING_RECORD}
            attached.discard(TRAINING_RECORD)
        if set(saved) - attached or (attached - set(saved) and not allow_missing):
            missing = [f"{name} was saved and is not attached" for name in sorted(set(saved) - attached)]
            added = [f"{name} is attached and was not saved" for name in sorted(attached - set(saved))]
            raise ModelMismatch(f"extra differs from the checkpoint's: {'; '.join(missing + added)}.")
        for name, state in saved.items():
            value, loaded = self._values[name], self._from_tree(state)
            if isinstance(value, dict):
                value.clear()
                value.update(loaded)
            else:
                value.load_state_dict(loaded)


def is_iterable(value: object) -> bool:
    """Return whether a loop can fetch from `value` with `for` or `next()`."""
    return isinstance(value, Iterable) or hasattr(type(value), "__next__")


def _has_state(value: object) -> bool:
    return callable(getattr(value, "state_dict", None)) and callable(getattr(value, "load_state_dict", None))
