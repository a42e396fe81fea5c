"""Compare the `client_state` of `engine.save_checkpoint()` with what snapshots hold."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from baft_client.adapter.overrides import saved_names

__all__ = ["unsaved_keys"]


def unsaved_keys(client_state: Mapping[Any, Any], extra: Mapping[str, Any], counters: Collection[int]) -> list[str]:
    """Return the keys of `client_state` whose values a resume would not restore.

    A value is restored if `extra` or one of its dicts has the same key, or if it equals one of the restored `counters`,
    counted from 0 or from 1.
    """
    known = saved_names(extra)
    positions = {counter + offset for counter in counters for offset in (-1, 0, 1)}
    return [
        str(key)
        for key, value in client_state.items()
        if key not in known and not (type(value) is int and value in positions)
    ]
