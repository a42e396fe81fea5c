"""Determine from a checkpoint's auxiliary state which adapter can resume it."""

from __future__ import annotations

from typing import NamedTuple

from baftd.checkpoint.serialization import state_tree
from baftd.formats.dcp_state import is_stored_state_dict

_SAME_SCRIPT = "Use the script that saved it, with the new job name."


class Adapter(NamedTuple):
    """An adapter's module, and what a script must do to resume the checkpoint with it."""

    module: str
    usage: str


def find_adapter(aux_state: bytes) -> Adapter:
    """Return the adapter for a rank's serialized auxiliary state. Raise FormatError if that is malformed."""
    state = state_tree.decode(aux_state)
    if is_stored_state_dict(state):
        return Adapter("baft_torch.integrations.dcp", "The job's next CheckpointStore opens it.")
    match state:
        case {"format": _, "framework": "mindspore", "imported": True}:
            return Adapter("baft_mindspore", "Call resume(), or resume(reshard=True) with a different number of ranks.")
        case {"format": _, "framework": "mindspore" | "jax" as framework}:
            return Adapter(f"baft_{framework}", _SAME_SCRIPT)
        case {"format": _, "optimizers": _, "imported": True}:
            return Adapter(
                "baft_torch",
                "Use attach() itself, not a trainer's integration. Call resume(reshard=True) with any number of ranks.",
            )
        case {"format": _, "optimizers": _}:
            return Adapter("baft_torch", _SAME_SCRIPT)
    return Adapter("baft_client", _SAME_SCRIPT)
