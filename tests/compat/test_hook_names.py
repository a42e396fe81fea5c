"""Subclasses of `LoopCheckpointer` that use the hook names of 0.1.0 and 0.2.0 keep working."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

from baft_client.adapter.overflows import OverflowTracker
from baft_client.loop import LoopCheckpointer

REASONS = ("scheduled", "unscheduled", "pin")


class Base(LoopCheckpointer):
    _collect = _identities = _load = _detach = Mock(return_value=[])

    def __init__(self) -> None:
        self.session, self.calls = Mock(), Mock()
        self.session._state.overflows = OverflowTracker()
        super().__init__(self.session, Mock(updates=0, inside=False), framework="test")
        self._step = 0


def test_released_adapter_is_called_at_a_step() -> None:
    def record(name: str, result: object = None) -> Any:
        return lambda self: (getattr(self.calls, name)(), result)[1]

    hooks = {"_passing": None, "_unready": "", "_small": {"seed": 1}, "_marks_now": 7}
    adapter = type("Released", (Base,), {name: record(name, result) for name, result in hooks.items()})()
    adapter.step()
    assert [call[0] for call in adapter.calls.mock_calls] == list(hooks)
    assert adapter.session.boundary.call_args.args[3] == {"seed": 1}
    assert [adapter._capture_aux_state(reason) for reason in REASONS] == [{"seed": 1}] * 3
    with pytest.raises(TypeError, match="_capture_aux_state"):
        type("Incomplete", (Base,), {"_marks_now": record("_marks_now")})()


def test_old_and_new_overrides_chain_through_super() -> None:
    class Current(Base):
        def _state_fingerprint(self) -> object:
            return 7

        def _capture_aux_state(self, reason: str) -> dict[str, object]:
            return {"reason": reason}

    class Mixin:
        def _pass(self, step: int) -> None:
            super()._pass(step + 10)  # type: ignore[misc]

    class Released(Mixin, Current):
        def _small(self) -> Any:
            return {**super()._small(), "marks": self._marks_now()}  # type: ignore[attr-defined]

        def _small_in_between(self) -> Any:
            return {**super()._small_in_between(), "between": True}

    class Newer(Released):
        def _end_step(self, step: int) -> None:
            super()._end_step(2 * step)

        def _capture_aux_state(self, reason: Any) -> dict[str, object]:
            return {**super()._capture_aux_state(reason), "newer": True}

    adapter = Newer()
    adapter.step()
    assert adapter.steps == 12
    for reason in REASONS:
        between = {} if reason == "scheduled" else {"between": True}
        assert adapter._capture_aux_state(reason) == {"reason": reason, "marks": 7, "newer": True, **between}
