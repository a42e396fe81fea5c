"""Save small helper objects by their attributes, such as the projectors in the state of a GaLore optimizer.

A checkpoint names the class, but a restore neither imports it nor runs its code. As with `torch.load`, the script must
have passed the class to `torch.serialization.add_safe_globals()`. That is checked when saving too, so that a job does
not learn of it at its first restart.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch.serialization import get_safe_globals

from baftd.errors import ModelMismatch, StateTreeError

__all__ = ["is_allowed", "is_plain_instance", "rebuild_instance", "registered_name"]

_HIDES_STATE = ("__slots__", "__getstate__", "__setstate__", "__reduce__", "__reduce_ex__", "__del__", "__call__")


def is_plain_instance(value: object) -> bool:
    """Return whether an object consists of nothing but its `__dict__`."""
    kind: Any = type(value)
    if kind.__new__ is not object.__new__ or not hasattr(value, "__dict__"):
        return False
    return not any(name in vars(base) for base in kind.__mro__[:-1] for name in _HIDES_STATE)


def is_allowed(kind: type) -> bool:
    """Return whether the script has passed a class to `add_safe_globals()`."""
    return _allowed_classes().get(_name_of(kind)) is kind


def registered_name(value: object, path: str) -> str:
    """Return the name under which a plain instance's class is stored. Raise StateTreeError if it is not allowed."""
    kind = type(value)
    if not is_allowed(kind):
        raise StateTreeError(
            f"{path or 'the value'}: {_name_of(kind)} is not plain data.",
            hint=f"To save its attributes, first call torch.serialization.add_safe_globals([{kind.__name__}]).",
        )
    return _name_of(kind)


def rebuild_instance(name: str, attributes: Mapping[str, Any]) -> object:
    """Return a new instance of the class that was stored as `name`."""
    if (kind := _allowed_classes().get(name)) is None:
        raise ModelMismatch(
            f"the checkpoint has an object of the class {name}, which this run has not allowed.",
            hint="Pass the class to torch.serialization.add_safe_globals() before resume().",
        )
    instance: object = object.__new__(kind)
    vars(instance).update(attributes)
    return instance


def _allowed_classes() -> dict[str, type]:
    allowed = (entry[0] if isinstance(entry, tuple) else entry for entry in get_safe_globals())
    return {_name_of(kind): kind for kind in allowed if isinstance(kind, type)}


def _name_of(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"
