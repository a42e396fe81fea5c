"""The names that the hooks of `LoopCheckpointer` had in 0.1.0 and 0.2.0. Subclasses may still override or call them."""

from __future__ import annotations

from functools import partial
from typing import Any

RENAMED = {
    "_pass": "_end_step",
    "_passing": "_on_boundary",
    "_marks_now": "_state_fingerprint",
    "_unready": "_skip_reason",
}
AUX_STATE_HOOKS = {"scheduled": "_small", "unscheduled": "_small_unscheduled", "pin": "_small_in_between"}
"""The method that each reason of `_capture_aux_state` replaced."""


class LegacyHooks:
    """Binds both names of a hook to the same function in each subclass, so that `super()` works with either."""

    _aux_reason = "scheduled"
    _inherited_capture: Any = None
    """In a subclass that overrides one of `AUX_STATE_HOOKS`, the `_capture_aux_state` that it would have inherited."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        for old, new in RENAMED.items():
            if len(found := _find_nearest(cls, old, new)) == 1:
                (hook,) = found.values()
                setattr(cls, old, hook)
                setattr(cls, new, hook)
        capture = "_capture_aux_state"
        if capture not in _find_nearest(cls, capture, *AUX_STATE_HOOKS.values()):
            cls._inherited_capture = cls._inherited_capture or partial(getattr(cls, capture))  # never abstract
            setattr(cls, capture, LegacyHooks._call_aux_state_hook)

    def _call_aux_state_hook(self, reason: str) -> Any:
        self._aux_reason = reason
        return getattr(self, AUX_STATE_HOOKS[reason])()

    def _small(self: Any) -> Any:
        return (type(self)._inherited_capture or type(self)._capture_aux_state)(self, self._aux_reason)

    def _small_in_between(self) -> Any:
        return self._small()

    def _small_unscheduled(self) -> Any:
        return self._small_in_between()


def _find_nearest(cls: type, *names: str) -> dict[str, Any]:
    """Return the attributes with these names of the first class in the MRO of `cls` that defines any of them."""
    defined = ({name: vars(base)[name] for name in names if name in vars(base)} for base in cls.__mro__)
    return next(filter(None, defined))
