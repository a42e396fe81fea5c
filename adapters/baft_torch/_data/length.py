"""Ask a loader for its length without changing its batches. A plain loop never asks."""

from __future__ import annotations

from typing import Any

from baft_torch._data.changes.kinds import is_custom
from baft_torch._data.holdings import Backup, find_slots, is_generator
from baft_torch._data.loader import components, inner_loader
from baft_torch._state import rng as _rng
from baftd.checkpoint.serialization.state_tree import encode

__all__ = ["length_of"]

MAX_COPIED_ITEMS = 1 << 20
"""Limit for the sampler's indices that are copied, in case counting shuffles them in place."""


def length_of(loader: Any) -> int | None:
    """Return the number of batches per epoch, or None if it is unknown.

    A bucketing sampler may shuffle its samples in order to count them. That is undone, and the length is then unknown,
    because the pass will draw other batches.
    """
    parts = components(inner_loader(loader))
    samplers = {path: part for path, part in parts.items() if path.endswith("sampler") and is_custom(part)}
    if not samplers:
        return _try_len(loader)

    others = [part for path, part in parts.items() if not path.endswith("sampler")]
    backup = Backup(max_items=MAX_COPIED_ITEMS)
    backup.add(samplers, others, large_arrays=True)
    generators = [slot.value for slot in find_slots(samplers, others).values() if is_generator(slot.value)]
    global_rng = _rng.capture_host({})
    before = _read_states(generators)
    length = _try_len(loader)
    if _read_states(generators) == before:
        return length
    backup.restore()
    _rng.restore(global_rng, {})
    return None


def _read_states(generators: list[Any]) -> list[bytes]:
    return [bytes(encode(_rng.capture_host({}))), *map(_rng.get_generator_state, generators)]


def _try_len(loader: Any) -> int | None:
    try:
        return len(loader)
    except (TypeError, NotImplementedError):
        return None
