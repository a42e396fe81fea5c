"""User objects that are saved with a checkpoint, such as schedulers, scalers and counters."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cached_property, partial
from typing import Any

from baft_client.adapter import rng
from baft_client.adapter._counters import ScriptCounters
from baft_client.adapter._large_tensors import MAX_KEPT_BYTES, LiveState, LiveTensor
from baft_client.adapter._saved_tensors import SavedTensors
from baft_client.adapter._values import Walker, accessors
from baftd.checkpoint.serialization.state_tree import check_size, validate
from baftd.errors import ModelMismatch, StateTreeError, UsageError
from baftd.formats.extra_tensors import map_leaves

__all__ = ["TRAINING_RECORD", "ExtraState", "Walker", "is_iterable"]

TRAINING_RECORD = "baftd.training"
"""The value that auto-attach adds. It may be missing on either side, so a job can switch to or from auto-attach."""
_PURE_MODULES = ("torch.optim.lr_scheduler", "torch.amp.")
"""The `state_dict()` methods of these modules only read local values."""


class ExtraState:
    """Values of `attach(extra={name: value})`.

    A value is a stateful object or a dict. It is read at each boundary and updated in place on resume. The dict, or
    the object's state, may hold further stateful objects. A name with the value None counts as absent.
    """

    def __init__(
        self,
        values: Mapping[str, Any],
        *,
        to_tree: Callable[[object, str], object] | None = None,
        from_tree: Callable[[object], Any] | None = None,
        walker: Callable[[], Walker] = Walker,
    ) -> None:
        """Read every value once to check that it can be saved.

        Args:
            values: The objects, by name.
            to_tree: Called as `to_tree(value, path)` to convert framework types to plain data, instead of `walker`.
            from_tree: The inverse of `to_tree`. Pass both or neither.
            walker: Creates the adapter's `Walker`.

        Raises:
            UsageError, StateTreeError: A value cannot be saved. The message gives its path.
        """
        self._values = {name: value for name, value in values.items() if value is not None}
        self._walker = partial(_FunctionWalker, to_tree, from_tree) if to_tree and from_tree else walker
        self._nested: dict[str, dict[str, Any]] = {}
        """The stateful objects inside each value, by path."""
        self.saved_tensors = SavedTensors()
        """Reads the large tensors for `load`. The checkpointer replaces it with its own."""
        for name, value in self._values.items():
            if not isinstance(name, str):
                raise UsageError(f"extra has the key {name!r}, which is not a string.")
            if not isinstance(value, dict) and not accessors(value):
                raise UsageError(
                    f"extra[{name!r}] is a {type(value).__name__}, which has no state_dict() and load_state_dict().",
                    hint="A plain value would not be read again at the next step: keep it in a dict.",
                )
        check_size(self._values, "extra")
        validate(state := _replace_live(self.borrow(), lambda _: None))
        self._counters = ScriptCounters()
        self._counters.start(state)

    def state(self) -> dict[str, object]:
        """Return a copy of all values as plain data."""
        walker = self._walker()
        return {name: self._read(name, walker) for name in self._values}

    def borrow(self, walker: Walker | None = None, only: Iterable[str] | None = None) -> dict[str, object]:
        """Like `state`, but leave the large tensors uncopied, for `LoopCheckpointer` to save as sources."""
        walker = walker or self._walker()
        walker.borrows = True
        state, sizes = {}, {}
        for name in self._values if only is None else only:
            walker.borrowed_bytes = 0
            state[name] = self._read(name, walker)
            if walker.borrowed_bytes:
                sizes[name] = walker.borrowed_bytes
        return LiveState(state, sizes) if sizes else state

    def small_values(self) -> dict[str, object]:
        """Like `state`, without the values that are too large to copy at every step."""
        state = self.borrow()
        sizes = state.sizes if isinstance(state, LiveState) else {}
        small = {name: tree for name, tree in state.items() if sizes.get(name, 0) <= MAX_KEPT_BYTES}
        return _replace_live(LiveState(small, sizes), lambda tensor: tensor.copy())

    def summary(self, only: Iterable[str] | None = None) -> dict[str, object]:
        """Return all values, or `only` the named ones, with a digest in place of each large tensor."""
        return _replace_live(self.borrow(only=only), LiveTensor.digest)

    def _read(self, name: str, walker: Walker) -> object:
        walker.nested, walker.restorable = {}, self._nested.get(name)
        try:
            tree = walker.pack_state(self._values[name], f"extra.{name}")
        except RecursionError:
            raise StateTreeError(f"extra.{name} contains itself.", hint="Remove the circular reference.") from None
        self._nested.setdefault(name, {}).update(walker.nested)
        return tree

    @property
    def objects(self) -> Mapping[str, Any]:
        """The values by name."""
        return self._values

    @property
    def nested(self) -> dict[str, Any]:
        """The stateful objects inside the values, by path."""
        return {path: each for objects in self._nested.values() for path, each in objects.items()}

    def names_with(self, matches: Callable[[Any], bool]) -> list[str]:
        """Return the names of the values that are, or hold, a stateful object that `matches`."""
        return [
            name
            for name, value in self._values.items()
            if any(accessors(each) and matches(each) for each in (value, *self._nested[name].values()))
        ]

    @property
    def names(self) -> set[str]:
        """Names of all values."""
        return set(self._values)

    @property
    def dicts(self) -> list[object]:
        """The values that are plain data."""
        return [value for value in self._values.values() if isinstance(value, dict)]

    @cached_property
    def iterators(self) -> list[str]:
        """Names of the values that can be iterated over, whose state is a position in the data."""
        return self.names_with(self._is_iterator)

    def _is_iterator(self, value: object) -> bool:
        return is_iterable(value)

    @cached_property
    def has_custom_objects(self) -> bool:
        """Whether a value other than an iterator has a `state_dict()` that might communicate or have side effects."""
        return bool(self.names_with(lambda each: not (self._is_iterator(each) or _is_pure(each))))

    def load(self, saved: Mapping[str, Any], *, allow_missing: bool = False) -> None:
        """Load the saved state into every object.

        Args:
            saved: The saved state, by name.
            allow_missing: Allow names to be missing from `saved`. Those objects keep their current state.

        Raises:
            ModelMismatch: The attached names differ from the saved ones.
        """
        attached = self.names
        if (TRAINING_RECORD in saved) != (TRAINING_RECORD in attached):
            saved = {name: state for name, state in saved.items() if name != TRAINING_RECORD}
            attached.discard(TRAINING_RECORD)
        if set(saved) - attached or (attached - set(saved) and not allow_missing):
            missing = [f"{name} was saved and is not attached" for name in sorted(set(saved) - attached)]
            added = [f"{name} is attached and was not saved" for name in sorted(attached - set(saved))]
            raise ModelMismatch(f"extra differs from the checkpoint's: {'; '.join(missing + added)}.")
        self._find_nested([name for name in saved if self._nested[name]])
        loaded: dict[int, object] = {}
        dicts = {id(value) for name, value in self._values.items() if name in saved and isinstance(value, dict)}
        for name, state in saved.items():
            walker = self._loader(name)
            walker.loaded, walker.attached = loaded, dicts
            walker.load_state(self._values[name], state)
        self._counters.start(saved)

    def _find_nested(self, names: Iterable[str]) -> None:
        """Look up the stateful objects inside some values again, because the script may have replaced one."""
        self.borrow(only=names)

    def _loader(self, name: str) -> Walker:
        walker = self._walker()
        walker.nested, walker.read_reference = self._nested.get(name), self.saved_tensors.read
        return walker


class _FunctionWalker(Walker):
    """Converts values with the functions of an adapter that has no walker."""

    def __init__(self, to_tree: Callable[[object, str], object], from_tree: Callable[[object], Any]) -> None:
        self._to_tree, self._from_tree = to_tree, from_tree

    def pack(self, value: Any, path: str = "") -> Any:
        return self._to_tree(value, path)

    def unpack(self, tree: Any) -> Any:
        return self._from_tree(tree)


def is_iterable(value: object) -> bool:
    """Return whether a loop can fetch from `value` with `for` or `next()`."""
    return isinstance(value, Iterable) or hasattr(type(value), "__next__")


def _is_pure(value: Any) -> bool:
    if hasattr(value, "state_dict"):
        return str(getattr(value.state_dict, "__module__", "")).startswith(_PURE_MODULES)
    return rng.is_generator(value) or type(value).__module__.startswith(("torch.", "mindspore."))


def _replace_live(state: dict[str, object], change: Callable[[LiveTensor], object]) -> dict[str, object]:
    def replace(_: str, leaf: object) -> object:
        return change(leaf) if isinstance(leaf, LiveTensor) else leaf

    names = state.sizes if isinstance(state, LiveState) else ()
    return {name: map_leaves(tree, name, replace) if name in names else tree for name, tree in state.items()}
