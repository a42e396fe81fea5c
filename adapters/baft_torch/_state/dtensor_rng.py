"""Save and restore the tracker that gives random operations on DTensors their seed and offset.

Older releases of torch, such as 2.6, keep these in the tracker's `rng_states`. Later ones use the device's default
generator. In both, the first random operation creates the tracker and broadcasts rank 0's generator state. A resumed
run must not repeat that, so the tracker's existence is saved too.
"""

from __future__ import annotations

import importlib
import inspect
import sys
from types import SimpleNamespace
from typing import Any

import torch

__all__ = ["capture", "restore"]

_MODULE = "torch.distributed.tensor._random"


def _find_tracker(kind: str) -> Any:
    tracker: Any = getattr(sys.modules.get(_MODULE), "_rng_tracker", None)
    if tracker is None:
        return None
    return tracker if (getattr(tracker, "_device_type", None) or tracker._device.type) == kind else None


def capture(kind: str) -> dict[str, bytes] | None:
    """Return the tracker's own states, or None if there is no tracker for the device type."""
    if (tracker := _find_tracker(kind)) is None:
        return None
    return {name: state.cpu().numpy().tobytes() for name, state in getattr(tracker, "rng_states", {}).items()}


def restore(saved: dict[str, Any], device: torch.device) -> list[str]:
    """Restore the result of `capture` from `saved["dtensor"]`. Return a message if that is not possible."""
    tracker, states = _find_tracker(device.type), saved.get("dtensor", {})  # release 0.2.0 did not save it
    if states is None or (tracker is None and "dtensor" not in saved):
        return []
    tracker = tracker or _create_tracker(device)
    if bool(states) != hasattr(tracker, "rng_states"):
        return [
            "the checkpoint was saved by a release of torch or baftd that keeps DTensor's RNG state differently, so "
            "dropout and other random operations on DTensors will differ from an uninterrupted run"
        ]
    for name, state in states.items():
        tracker.rng_states[name] = torch.frombuffer(bytearray(state), dtype=torch.uint8)
    return []


def _create_tracker(device: torch.device) -> Any:
    module: Any = importlib.import_module(_MODULE)
    tracker_class = module.OffsetBasedRNGTracker
    # Since torch 2.7 it takes a mesh, which it uses only to choose the device.
    mesh = SimpleNamespace(device_type=device.type, get_rank=lambda: device.index)
    takes_mesh = "device_mesh" in inspect.signature(tracker_class).parameters
    module._rng_tracker = tracker_class(mesh if takes_mesh else device.type, run_state_sync=False)
    return module._rng_tracker
