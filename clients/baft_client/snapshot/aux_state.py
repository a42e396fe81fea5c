"""The encoded auxiliary state of one snapshot."""

from __future__ import annotations

from baft_client.source import DeferredAuxState
from baftd.checkpoint.serialization import state_tree
from baftd.errors import Degraded

try:
    from baft_client._engine import encode_tree
except ImportError:  # `engine.native` records the reason
    encode_tree = None  # type: ignore[assignment]

__all__ = ["AuxState"]


class AuxState:
    """Encodes a state tree. A `DeferredAuxState` has placeholders until `complete`."""

    def __init__(self, small: object) -> None:
        self.deferred = small if isinstance(small, DeferredAuxState) else None
        self.encoded = state_tree.encode(small if self.deferred is None else self.deferred.tree, shortcut=encode_tree)

    def complete(self, *, wait: bool = False) -> None:
        """Replace the placeholders, if any. Unless `wait` is set, the device must have passed the step boundary."""
        if self.deferred is None:
            return
        if wait:
            self.deferred.wait()
        encoded = state_tree.transform(self.encoded, self.deferred.complete)
        if len(encoded) > len(self.encoded):
            raise Degraded(f"the auxiliary state grew from {len(self.encoded)} to {len(encoded)} bytes on the device.")
        self.encoded, self.deferred = encoded, None
