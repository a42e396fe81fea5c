"""Capture and restore, as plain data, every RNG that a training step may use.

That includes the tracker that gives random operations on DTensors their seed and offset. Older releases of torch, such
as 2.6, keep these in the tracker's `rng_states`. Later ones use the device's default generator. In both, the first
random operation creates the tracker and broadcasts rank 0's generator state. A resumed run must not repeat that, so the
tracker's existence is saved too.
"""

from __future__ import annotations

import ctypes
import importlib
import inspect
import random
import sys
from array import array
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from baft_client.adapter import rng
from baft_torch._device.devices import current_device, is_available
from baftd.checkpoint.serialization.state_tree import decode, encode
from baftd.errors import FormatError, ModelMismatch

__all__ = [
    "HostGenerator",
    "capture",
    "capture_cpu",
    "capture_generators",
    "capture_host",
    "chosen_seed",
    "find_cudnn_dropout",
    "get_generator_state",
    "preserved",
    "restore",
    "set_generator_state",
    "unwrap",
]

_BUILT_IN_DEVICE_TYPES = ("cuda", "xpu", "hpu", "mps", "mtia")
_MAX_CHOSEN_SEED = 2**32
"""PyTorch draws a larger seed if the script sets none."""
_encoded_states: rng.StateCache[bytes] = rng.StateCache()
"""A dataset's generators are read around every fetch, including those that it never uses."""
_TRACKER_MODULE = "torch.distributed.tensor._random"


class HostGenerator:
    """Gives a generator object of Python or NumPy the state methods of a `torch.Generator`."""

    def __init__(self, generator: object) -> None:
        self._generator = generator

    def get_state(self) -> torch.Tensor:
        """Return the encoded state."""
        return _tensor(encode(rng.state_of(self._generator)))

    def set_state(self, state: torch.Tensor) -> None:
        """Restore the result of `get_state`. Raise ModelMismatch if another kind of generator saved it."""
        try:
            rng.set_state(self._generator, decode(state.numpy().tobytes()))
        except (FormatError, KeyError, TypeError, ValueError) as error:
            kind = type(self._generator).__name__
            raise ModelMismatch(f"a {kind} in extra was saved as another kind of generator: {error}.") from error


def unwrap(generator: object) -> object:
    """Return the generator inside a `HostGenerator`, or else `generator` itself."""
    return generator._generator if isinstance(generator, HostGenerator) else generator


def chosen_seed() -> int | None:
    """Return the seed of PyTorch's global generator, if the script has set it."""
    seed = torch.initial_seed()
    return seed if seed < _MAX_CHOSEN_SEED else None


def get_generator_state(generator: Any) -> bytes:
    """Return the state of a generator of torch, NumPy or Python."""
    if isinstance(generator, torch._C.Generator):
        return bytes(generator.get_state().numpy().tobytes())
    return _encoded_states.read(generator, partial(_encode_state, generator))


def _encode_state(generator: Any) -> bytes:
    state = rng.state_of(generator)
    if isinstance(generator, random.Random):
        state = (state[0], array("I", state[1]).tobytes(), state[2])
    return bytes(encode(state))


def set_generator_state(generator: Any, encoded: bytes) -> None:
    """Restore the result of `get_generator_state`."""
    if isinstance(generator, torch._C.Generator):
        generator.set_state(_tensor(encoded))
        return
    state = decode(encoded)
    if isinstance(generator, random.Random):
        state = (state[0], tuple(array("I", state[1])), state[2])
    rng.set_state(generator, state)


def capture(generators: dict[str, torch.Generator]) -> dict[str, Any]:
    """Return the state of the global Python, NumPy, torch and device RNGs, and of `generators` by name.

    This does not advance any generator.
    """
    state = capture_host(generators)
    for kind in (*_BUILT_IN_DEVICE_TYPES, torch._C._get_privateuse1_backend_name()):
        module: Any = vars(torch).get(kind)
        if hasattr(module, "get_rng_state") and getattr(module, "is_initialized", module.is_available)():
            current, *others = [module.get_rng_state(each).numpy().tobytes() for each in _devices(kind)]
            state[kind] = {"current": current, "others": others, "dtensor": _capture_tracker(kind)}
    return state


def _devices(kind: str) -> list[torch.device]:
    """Return the devices of a type with the current one first, since a rank may resume on a different one."""
    if not is_available(kind):
        return []
    current = current_device(kind)
    count = torch.get_device_module(kind).device_count()
    return [current, *(torch.device(kind, index) for index in range(count) if index != current.index)]


def capture_host(generators: dict[str, torch.Generator]) -> dict[str, Any]:
    """Return the result of `capture` without the global device RNGs."""
    state = rng.capture()
    state["torch"] = capture_cpu()
    if generators:
        state["generators"] = capture_generators(generators)
    return state


def capture_cpu() -> bytes:
    """Return the state of torch's default CPU generator."""
    state = torch.default_generator.get_state()
    return ctypes.string_at(state.data_ptr(), state.numel())  # faster than `numpy()` with cold caches


def capture_generators(generators: dict[str, torch.Generator]) -> dict[str, bytes]:
    """Return the state of `generators` by name."""
    return {name: each.get_state().numpy().tobytes() for name, each in generators.items()}


def restore(state: Mapping[str, Any], generators: dict[str, torch.Generator]) -> list[str]:
    """Restore the result of `capture`. Return a message for each generator that could not be restored."""
    missed: list[str] = []
    try:
        rng.restore(state)
        if capture_cpu() != state["torch"]:
            torch.set_rng_state(_tensor(state["torch"]))
    except (KeyError, TypeError, ValueError, RuntimeError) as error:
        raise FormatError(f"cannot restore the saved RNG state: {error}.") from error
    for kind, saved in state.items():
        if kind == "cuda" and isinstance(saved, list):  # release 0.1.0 saved the states by device index
            missed += _restore_devices(kind, saved, sorted(_devices(kind), key=lambda device: device.index))
        elif isinstance(saved, dict) and kind != "generators" and saved.keys() >= {"current", "others"}:
            devices = _devices(kind)
            missed += _restore_devices(kind, [saved["current"], *saved["others"]], devices)
            missed += _restore_tracker(saved, devices[0]) if devices else []
    for name, saved in state.get("generators", {}).items():
        if name in generators:
            if generators[name].get_state().numpy().tobytes() != saved:  # it may be a device's default generator
                generators[name].set_state(_tensor(saved))
        else:
            missed.append(
                f"the checkpoint has the state of generator {name!r}, but this run has no generator of that name"
            )
    return missed


def _restore_devices(kind: str, states: list[bytes], devices: list[torch.device]) -> list[str]:
    for saved, device in zip(states, devices, strict=False):
        module = torch.get_device_module(kind)
        # Setting even the same state makes cuDNN's next RNN call draw a new seed. An uninitialized module defers both
        # this call and earlier seeding, so its state cannot be compared.
        is_ready = getattr(module, "is_initialized", module.is_available)()
        if not is_ready or module.get_rng_state(device).numpy().tobytes() != saved:
            module.set_rng_state(_tensor(saved), device)
    # A Philox state ends with its 64-bit offset, which is zero if the generator was never used.
    return [
        f"the checkpoint has the RNG state of {kind.upper()} device {index}, but this run has no such device, "
        "so dropout and other random operations will differ from an uninterrupted run"
        for index in range(len(devices), len(states))
        if not states[index].endswith(bytes(8))
    ]


def find_cudnn_dropout(models: Iterable[torch.nn.Module]) -> Iterator[tuple[str, str]]:
    """Yield (event, message) if a model has a recurrent layer whose dropout state cuDNN keeps to itself."""
    for name, layer in (each for model in models for each in model.named_modules()):
        has_dropout = isinstance(layer, torch.nn.RNNBase) and layer.dropout and layer.num_layers > 1
        if has_dropout and torch.backends.cudnn.enabled and any(param.is_cuda for param in layer.parameters()):
            yield (
                "random_numbers",
                f"cuDNN does not expose the dropout state of {name or 'the model'} ({type(layer).__name__}), so a "
                "resumed run draws other random numbers than an uninterrupted one. For an exact resume, put "
                "nn.Dropout between single layers",
            )
            return


@contextmanager
def preserved(generators: dict[str, torch.Generator]) -> Iterator[dict[str, Any]]:
    """Undo any random draws made inside the block. Yield the result of `capture`."""
    before = capture(generators)
    try:
        yield before
    finally:
        restore(before, generators)


def _tensor(data: bytes) -> torch.Tensor:
    return torch.from_numpy(np.frombuffer(data, dtype=np.uint8).copy())


# ---------------------------------------------------------------- DTensor's tracker


def _find_tracker(kind: str) -> Any:
    tracker: Any = getattr(sys.modules.get(_TRACKER_MODULE), "_rng_tracker", None)
    if tracker is None:
        return None
    return tracker if (getattr(tracker, "_device_type", None) or tracker._device.type) == kind else None


def _capture_tracker(kind: str) -> dict[str, bytes] | None:
    """Return the tracker's own states, or None if there is no tracker for the device type."""
    if (tracker := _find_tracker(kind)) is None:
        return None
    return {name: state.cpu().numpy().tobytes() for name, state in getattr(tracker, "rng_states", {}).items()}


def _restore_tracker(saved: dict[str, Any], device: torch.device) -> list[str]:
    """Restore the result of `_capture_tracker` from `saved["dtensor"]`. Return a message if that is not possible."""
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
    module: Any = importlib.import_module(_TRACKER_MODULE)
    tracker_class = module.OffsetBasedRNGTracker
    # Since torch 2.7 it takes a mesh, which it uses only to choose the device.
    mesh = SimpleNamespace(device_type=device.type, get_rank=lambda: device.index)
    takes_mesh = "device_mesh" in inspect.signature(tracker_class).parameters
    module._rng_tracker = tracker_class(mesh if takes_mesh else device.type, run_state_sync=False)
    return module._rng_tracker
