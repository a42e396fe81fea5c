"""Convert a user's values to state trees and back. Each adapter subclasses `Walker` for its framework's types."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Container, Mapping
from enum import Enum
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from baft_client.adapter import rng
from baft_client.adapter._large_tensors import LiveTensor, as_live_tensor
from baftd.checkpoint.serialization.state_tree import TreeTensor
from baftd.errors import FormatError, ModelMismatch, StateTreeError
from baftd.formats.extra_tensors import ATOMS, KIND, OBJECT, REFERENCE

__all__ = ["DICTS", "Accessors", "Walker", "accessors", "restore_in_place"]

DICTS = (dict, OrderedDict, Counter, defaultdict)


class Accessors(NamedTuple):
    """The functions that read and restore the state of an object."""

    read: Callable[[], Any]
    write: Callable[[Any], object]


def accessors(value: Any) -> Accessors | None:
    """Return how to save a stateful object, or None for any other value."""
    if found := _methods(value, "state_dict", "load_state_dict"):
        return found
    if rng.is_generator(value):
        return Accessors(partial(rng.state_of, value), partial(_set_generator, value))
    return _methods(value, "get_state", "set_state")


def _methods(value: Any, read: str, write: str) -> Accessors | None:
    if callable(getattr(value, read, None)) and callable(getattr(value, write, None)):
        return Accessors(getattr(value, read), getattr(value, write))
    return None


def _set_generator(generator: Any, state: Any) -> None:
    try:
        rng.set_state(generator, state)
    except (KeyError, TypeError, ValueError) as error:
        raise ModelMismatch(f"a {type(generator).__name__} was saved as another kind of object: {error}.") from error


def restore_in_place(live: Any, loaded: Any) -> bool:
    """Refill a container, which the script may also hold elsewhere. Return False if the two are of different kinds."""
    for kinds, refill in ((dict, "update"), (set, "update"), (list | deque, "extend")):
        if isinstance(live, kinds) and isinstance(loaded, kinds):
            if live is not loaded:
                live.clear()
                getattr(live, refill)(loaded)
            return True
    return False


def _dict_like(original: Any, items: dict[Any, Any]) -> Any:
    if isinstance(original, defaultdict):
        return defaultdict(original.default_factory, items)
    return type(original)(items)


class Walker:
    """One conversion of a value. It enters containers and stateful objects, and leaves the rest to the leaf hooks."""

    nested: dict[str, Any] | None = None
    """The stateful objects by path, which `pack` adds and `unpack` loads. None refuses such objects."""
    restorable: Container[str] | None = None
    """The paths at which a restart has a stateful object. None accepts all."""
    loaded: dict[int, object] | None = None
    """The objects that `load_state` has restored and does not restore again, by `id()`. None keeps no record."""
    attached: Container[int] = ()
    """The `id()` of the dicts that are loaded under names of their own, and stay the items of other dicts."""
    borrows = False
    """Whether `pack` returns a `LiveTensor` in place of the copy of a large tensor."""
    borrowed_bytes = 0
    read_reference: Callable[[Mapping[str, Any]], object] | None = None

    # ------------------------------------------------------------ to a state tree

    def pack(self, value: Any, path: str = "") -> Any:
        """Return `value` as plain data that shares no memory with it. `path` names it in errors.

        Unknown types pass through, and the state tree rejects them with their path.
        """
        kind = type(value)
        if kind in ATOMS:
            return value
        if kind in DICTS:
            items = {k: item if type(item) in ATOMS else self.pack(item, f"{path}.{k}") for k, item in value.items()}
            if kind is dict:
                return items
            return self.pack_collection(_dict_like(value, items))
        if kind in (list, tuple, deque):
            is_flat = ATOMS.issuperset(map(type, value))  # for example, a long history of losses
            parts = value if is_flat else [self.pack(item, f"{path}[{i}]") for i, item in enumerate(value)]
            return self.pack_collection(deque(parts, value.maxlen)) if kind is deque else kind(parts)
        return self.pack_leaf(value, path)

    def pack_collection(self, packed: Any) -> Any:
        """Return the stored form of a container from `collections`, whose items are already packed."""
        if type(packed) is deque:
            return {KIND: "deque", "maxlen": packed.maxlen, "value": list(packed)}
        if type(packed) is Counter:
            return {KIND: "counter", "value": [[self.pack(key), count] for key, count in packed.items()]}
        return packed

    def pack_leaf(self, value: Any, path: str) -> Any:
        """Return the stored form of a value that is neither an atom nor a container that `pack` enters."""
        kind = type(value)
        if kind in (np.ndarray, TreeTensor, LiveTensor):
            if self.borrows and (live := as_live_tensor(value)):
                self.borrowed_bytes += live.nbytes
                return live
            if kind is not LiveTensor:
                return value if kind is TreeTensor else value.copy("A")
        if kind in (set, bytearray, LiveTensor):
            return value.copy()
        return value if isinstance(value, type) or not self.accessors(value) else self._pack_nested(value, path)

    def pack_state(self, value: Any, path: str) -> Any:
        """Pack the state of a dict or of a stateful object."""
        found = None if type(value) in DICTS else self.accessors(value)
        return self.pack(value if found is None else found.read(), path)

    def accessors(self, value: Any) -> Accessors | None:
        """Return how this adapter saves a stateful object, or None for any other value."""
        return accessors(value)

    def can_nest(self, path: str) -> bool:
        """Return whether a stateful object at `path` can be saved."""
        return self.nested is not None and (self.restorable is None or path in self.restorable)

    def _pack_nested(self, value: Any, path: str) -> Any:
        what = f"{path or 'the value'} is a {type(value).__name__}"
        if self.nested is None:
            raise StateTreeError(f"{what}, not data.", hint="Return its state instead, or pass it in attach(extra=).")
        if not self.can_nest(path):
            raise StateTreeError(
                f"{what} that was not there at attach(), so a restart would have no object to load its state into.",
                hint="Create it before attach(), or store its state_dict() instead.",
            )
        if self.nested.setdefault(path, value) is not value:
            raise StateTreeError(f"two objects have the path {path}.", hint="Rename one of their keys.")
        return {KIND: OBJECT, "path": path, "value": self.pack_state(value, path)}

    # ------------------------------------------------------------ from a state tree

    def unpack(self, tree: Any) -> Any:
        """Invert `pack`, using new memory. Stateful objects are loaded in place."""
        kind = type(tree)
        if kind in ATOMS:
            return tree
        if kind in DICTS:
            if KIND in tree:
                return self.unpack_tagged(tree[KIND], tree)
            items = {key: self.unpack(item) for key, item in tree.items()}
            return _dict_like(tree, items)
        if kind in (list, tuple):
            return kind(map(self.unpack, tree))
        if kind is TreeTensor:
            return self.unpack_tensor(tree)
        if kind is np.ndarray:
            return tree.copy("A")
        return tree.copy() if kind in (set, bytearray) else tree

    def unpack_tensor(self, tensor: TreeTensor) -> Any:
        """Return a new tensor of the framework."""
        return tensor

    def unpack_tagged(self, kind: str, tree: Mapping[str, Any]) -> Any:
        """Return the value that a dict with the key `KIND` stands for. Raise FormatError for an unknown kind."""
        if kind == "deque":
            return deque(self.unpack(tree["value"]), tree["maxlen"])
        if kind == "counter":
            return Counter(dict(self.unpack(tree["value"])))
        if kind == REFERENCE and self.read_reference is not None:
            found = self.read_reference(tree)
            return self.unpack_tensor(found) if isinstance(found, TreeTensor) else found
        if kind == OBJECT:
            if (live := (self.nested or {}).get(tree["path"])) is None:
                raise ModelMismatch(
                    f"{tree['path']} was saved from a stateful object, but this run has none there.",
                    hint="Create the object before attach().",
                )
            self.load_state(live, tree["value"])
            return live
        raise FormatError(f"the auxiliary state has a value of kind {kind!r}, which this version does not support.")

    def load_state(self, value: Any, tree: Any) -> None:
        """Load the result of `pack_state` into a dict or a stateful object."""
        if self.loaded is not None:
            if id(value) in self.loaded:
                return
            self.loaded[id(value)] = value
        loaded = self.unpack(tree)
        if found := self.accessors(value):
            found.write(loaded)
        elif isinstance(value, dict) and isinstance(loaded, dict):
            restore_in_place(value, self._restore_items(value, loaded))
        else:
            raise ModelMismatch(f"a dict in extra was saved as a {type(loaded).__name__}.")

    def _restore_items(self, live: dict[Any, Any], loaded: dict[Any, Any]) -> dict[Any, Any]:
        factory = live.default_factory if isinstance(live, defaultdict) else None
        for key, item in loaded.items():
            if key in live:
                loaded[key] = self.restore_like(live[key], item)
            elif factory is not None and type(item) is dict:
                loaded[key] = self.restore_like(factory(), item)
        return loaded

    def restore_like(self, live: Any, loaded: Any) -> Any:
        """Return a loaded item of a dict with what the tree does not store, taken from the item that it replaces."""
        if isinstance(live, Enum):
            similar = (member for member in type(live) if type(member.value) is type(loaded))
            return next((member for member in similar if member.value == loaded), loaded)
        if type(live) in (list, tuple) and type(loaded) is type(live):
            return type(live)([*map(self.restore_like, live, loaded), *loaded[len(live) :]])
        if live is loaded or not (isinstance(live, dict) and isinstance(loaded, dict)):
            return loaded
        if id(live) in self.attached:
            return live
        items = self._restore_items(live, loaded)
        return _dict_like(live, items) if type(live) is defaultdict and type(items) is dict else items
