"""The current faults of the directories and servers that the daemon depends on. This module does no I/O."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, get_args

from msgspec import structs

from baftd.wire.messages import HostFault

__all__ = ["DEPENDENCIES", "FAULT_KINDS", "Dependency", "FaultKind", "FaultTable"]

Dependency = Literal["run_dir", "state_dir", "shm_dir", "durable", "redis"]
DEPENDENCIES: tuple[Dependency, ...] = get_args(Dependency)
FaultKind = Literal["missing", "replaced", "full", "read_only", "hung", "failing", "shared", "unshared"]
FAULT_KINDS: tuple[FaultKind, ...] = get_args(FaultKind)


class FaultTable:
    """Holds at most one fault per dependency. Use only on the event loop."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._faults: dict[str, tuple[HostFault, float]] = {}

    def update(self, dependency: Dependency, fault: HostFault | None) -> bool:
        """Record a dependency's fault, or None if it works. Return whether the kind of its fault has changed."""
        known, since = self._faults.pop(dependency, (None, self._clock()))
        if fault is not None:
            self._faults[dependency] = (fault, since)
        return (known and known.kind) != (fault and fault.kind)

    def get(self, dependency: Dependency) -> HostFault | None:
        """Return a dependency's fault, or None if none is known."""
        fault, since = self._faults.get(dependency, (None, 0.0))
        return fault and structs.replace(fault, seconds=self._clock() - since)

    def current(self) -> list[HostFault]:
        """Return all faults, in the order of `DEPENDENCIES`."""
        return [fault for dependency in DEPENDENCIES if (fault := self.get(dependency)) is not None]
