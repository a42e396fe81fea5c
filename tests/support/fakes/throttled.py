"""Throttling of the copy engine, for test programs that attach through an adapter."""

from __future__ import annotations

from types import ModuleType
from typing import Any

from baft_client.engine.base import EngineHooks
from baft_client.session import Session

__all__ = ["throttle"]


def throttle(adapter: ModuleType, rate: int, **more: Any) -> None:
    """Limit the sessions that `adapter` attaches from now on to `rate` bytes per second.

    Args:
        adapter: The module that calls `Session.attach`.
        rate: Maximum copy rate.
        **more: Additional arguments for `Session.attach`.
    """

    class Throttled(Session):
        """A session with a throttled engine."""

        @classmethod
        def attach(cls, *args: Any, **kwargs: Any) -> Session:
            """Attach with the throttle hook."""
            return super().attach(*args, **kwargs, engine_hooks=EngineHooks(throttle=rate), **more)

    adapter.Session = Throttled  # type: ignore[attr-defined]
