"""Recognize the extra state that Transformer Engine pickles into a byte tensor for FP8 with delayed scaling.

baftd stores these bytes like any others and never unpickles them. The module's `set_extra_state()` does, and from
Transformer Engine 2.18 it refuses unless the user has opted in.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping

from baftd.checkpoint.serialization.state_tree import TreeTensor
from baftd.errors import UsageError

__all__ = ["find_pickles", "refusal_to_load"]

_PICKLE_PROTOCOL = b"\x80"
_PACKAGE = b"transformer_engine"
_POLICY_MODULE = "transformer_engine.pytorch._extra_state"


def find_pickles(extra_states: Mapping[str, object]) -> dict[str, bytes]:
    """Return Transformer Engine's pickles by module name. `extra_states` is a part of the auxiliary state."""
    tensors = {name: bytes(each.data) for name, each in extra_states.items() if isinstance(each, TreeTensor)}
    return {name: data for name, data in tensors.items() if data.startswith(_PICKLE_PROTOCOL) and _PACKAGE in data}


def refusal_to_load(pickles: Mapping[str, bytes]) -> UsageError | None:
    """Return an error if Transformer Engine would refuse one of the pickles in this process's environment."""
    should_load = getattr(sys.modules.get(_POLICY_MODULE), "should_load_extra_state_pickle", None)
    if should_load is None:
        return None
    for name, data in pickles.items():
        try:
            should_load(data, name)  # reads the opcodes without executing them
        except RuntimeError:
            return UsageError(
                f"this job could not resume: the FP8 state of {name} is a pickle, which Transformer Engine refuses to "
                "load.",
                hint="Use a recipe without delayed scaling, or set NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE=1 on all "
                "ranks. With that variable, whoever can write the job's checkpoints can run code in it.",
            )
    return None
