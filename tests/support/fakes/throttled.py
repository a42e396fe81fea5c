"""Sessions whose engine copies slowly, for programs that attach through an adapter."""

from __future__ import annotations

from types import ModuleType
from typing import Any

from baft_client.engine.base import EngineHooks
from baft_client.session import Session

__all__ = ["throttle"]


def throttle(adapter: ModuleType, rate: int, **more: Any) -> None:
    """Sessions that `adapter` attaches from now on have an engine that copies so many bytes a second at most.

    adapter: the module that calls `Session.attach`. more: further arguments of it.
    """

    class Throttled(Session):
        """With such an engine."""

        @classmethod
        def attach(cls, *args: Any, **kwargs: Any) -> Session:
            """See there."""
            return super().attach(*args, **kwargs, engine_hooks=EngineHooks(throttle=rate), **more)

    adapter.Session = Throttled  # type: ignore[attr-defined]
