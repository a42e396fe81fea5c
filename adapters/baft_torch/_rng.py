"""Capture and restore, as plain data, every RNG that a training step may use."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from baft_client.adapter import rng
from baftd.errors import FormatError

__all__ = ["capture", "capture_cpu", "capture_generators", "capture_host", "preserved", "restore"]


def capture(generators: dict[str, torch.Generator]) -> dict[str, Any]:
    """Return the state of the global Python, NumPy, torch and CUDA RNGs, and of `generators` by name.

    This does not advance any generator.
    """
    state = capture_host(generators)
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        state["cuda"] = [each.numpy().tobytes() for each in torch.cuda.get_rng_state_all()]
    return state


def capture_host(generators: dict[str, torch.Generator]) -> dict[str, Any]:
    """Return the result of `capture` without the global CUDA RNGs."""
    state = rng.capture()
    state["torch"] = capture_cpu()
    if generators:
        state["generators"] = capture_generators(generators)
    return state


def capture_cpu() -> bytes:
    """Return the state of torch's default CPU generator."""
    return torch.get_rng_state().numpy().tobytes()


def capture_generators(generators: dict[str, torch.Generator]) -> dict[str, bytes]:
    """Return the state of `generators` by name."""
    return {name: each.get_state().numpy().tobytes() for name, each in generators.items()}


def restore(state: dict[str, Any], generators: dict[str, torch.Generator]) -> list[str]:
    """Restore the result of `capture`. Return a message for each generator that could not be restored."""
    missed: list[str] = []
    try:
        rng.restore(state)
        torch.set_rng_state(_tensor(state["torch"]))
    except (KeyError, TypeError, ValueError, RuntimeError) as error:
        raise FormatError(f"cannot restore the saved RNG state: {error}.") from error
    devices = state.get("cuda", [])
    present = torch.cuda.device_count() if devices and torch.cuda.is_available() else 0
    for index, saved in enumerate(devices):
        if index < present:
            torch.cuda.set_rng_state(_tensor(saved), index)
        else:
            missed.append(f"the checkpoint has the RNG state of CUDA device {index}, but this run has no such device")
    for name, saved in state.get("generators", {}).items():
        if name in generators:
            generators[name].set_state(_tensor(saved))
        else:
            missed.append(
                f"the checkpoint has the state of generator {name!r}, but this run has no generator of that name"
            )
    return missed


@contextmanager
def preserved(generators: dict[str, torch.Generator]) -> Iterator[None]:
    """Undo any random draws made inside the block."""
    before = capture(generators)
    try:
        yield
    finally:
        restore(before, generators)


def _tensor(data: bytes) -> torch.Tensor:
    return torch.from_numpy(np.frombuffer(data, dtype=np.uint8).copy())
