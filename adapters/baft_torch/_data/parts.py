"""Let `batches()` and `iterate()` resume a loader whose sampler or stream is also saved in `extra`.

Such a part has its position once `extra` is loaded, and a replay of the epoch would advance it a second time. The data
position therefore has the part's state at the start of the pass. The replay begins from that, and ends at the state
that `extra` has loaded, which also has what the script changed during the pass.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from baft_torch._data.loader import components, has_state
from baft_torch._state import rng
from baft_torch._state.aux_state import check_data, from_tree, to_tree
from baft_torch._state.comparison import is_same_state
from baftd.errors import StateTreeError, UnsupportedTensor

__all__ = ["DataParts"]


class DataParts:
    """The samplers and streams that the values of `extra` are or refer to."""

    def __init__(self) -> None:
        self.find: Callable[[], Iterable[object]] = tuple
        self.loaded: Mapping[int, Any] = {}
        """The state that each has received at the resume, by its `id()`."""

    def _parts_of(self, loader: Any) -> dict[str, Any]:
        if has_state(loader):  # it restores its parts itself
            return {}
        parts = {path: part for path, part in components(loader).items() if isinstance(part, Iterable)}
        parts = {path: part for path, part in parts.items() if has_state(part)}
        known = set(map(id, self.find())) if parts else ()
        return {path: part for path, part in parts.items() if id(part) in known}

    def read(self, loader: Any) -> dict[str, Any] | None:
        """Return the states of a loader's parts, if it has any. Call it before a pass begins."""
        states = {}
        for path, part in self._parts_of(loader).items():
            with rng.preserved({}):
                state = part.state_dict()
            try:
                check_data(state)
            except (StateTreeError, UnsupportedTensor):  # then `extra` only refers to it, or else has refused it
                continue
            states[path] = to_tree(state, path)
        return states or None

    def rewind(self, loader: Any, states: Mapping[str, Any] | None) -> None:
        """Return the parts that `extra` has loaded to a result of `read`."""
        for path, part in self._parts_of(loader).items():
            if states and path in states and id(part) in self.loaded:
                _load_if_other(part, from_tree(states[path]))

    def complete(self, loader: Any, states: Mapping[str, Any] | None) -> None:
        """Give the parts that `rewind` has changed whatever the replay has not rebuilt."""
        for path, part in self._parts_of(loader).items():
            if states and path in states and id(part) in self.loaded:
                _load_if_other(part, self.loaded[id(part)])


def _load_if_other(part: Any, state: Any) -> None:
    if not is_same_state(part.state_dict(), state):
        part.load_state_dict(state)
