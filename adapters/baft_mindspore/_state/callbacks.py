"""Save and restore the attributes that training changes in the other callbacks of a `Model.train` call.

Whatever a callback holds after `on_train_begin` is its baseline: a restart creates that again, possibly with edited
options, so only later changes are saved. A script's callback is restored completely or not at all, because a flag such
as `self.is_open` must not come back without its file. Of the attributes that MindSpore and MindFormers define, only
counters and metrics are saved; the rest describes the process.
"""

from __future__ import annotations

import dis
import inspect
import sys
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

import numpy as np
from mindspore import Parameter, Tensor
from mindspore.train import Callback, History

from baft_client.adapter._unsaved.search import SavedObjects, has_state_dict
from baft_client.adapter.attribute_code import DECLARATIONS, class_code
from baft_client.adapter.overrides import is_own
from baft_client.introspect import is_installed, package_of
from baft_client.policy import Finding, subject_of
from baft_mindspore._state._stop import handler_attributes
from baft_mindspore._state.attributes import SAVE_BUDGET, Packer, Unpacker, Unsupported, assign_attribute
from baft_mindspore._util.values import from_tree, to_tree
from baftd.checkpoint.serialization.state_tree import encode, validate
from baftd.errors import StateTreeError
from baftd.telemetry import Logger

__all__ = ["CallbackState"]

_FRAMEWORKS = ("mindspore", "mindformers")
_REFERENCES = ("network", "train_network", "optimizer", "loss_fn", "train_dataset")
"""The callback parameters that a callback may keep. They are restored as references to the new run's objects."""
_COMPARE_BUDGET = 2_000
"""A larger baseline is more likely a table than state. It counts as changed only if it is replaced or resized."""
_MAX_HELPER_DEPTH = 3
_STATE_DICT = "state_dict()"
"""The only path of a callback that has `state_dict()` and `load_state_dict()`."""
_CONTAINERS = (list, dict, set, deque)


class CallbackState:
    """The state of the callbacks of the current call, as items of the auxiliary state.

    The item "Name#0" holds the changed attributes of the first callback of class Name. An attribute that a framework
    defines is an item of its own, such as "Name#0.wait", so that resharding keeps it if the others differ by rank.

    Args:
        log: Receives the warnings.
    """

    def __init__(self, log: Logger) -> None:
        self._log = log
        self._trackers: dict[str, _Tracker] = {}
        self._loaded: Mapping[str, Any] | None = None
        """A checkpoint's items until `begin()` applies them."""
        self._unrestored: set[str] = set()
        self._dataset: object = None

    def load(self, saved: Mapping[str, Any] | None) -> None:
        """Keep a checkpoint's items for `begin()`. None drops them."""
        self._loaded = saved

    def begin(
        self, run_context: Any, callbacks: Sequence[Any], *, saved: Collection[Any] = (), ignored: Collection[str] = ()
    ) -> None:
        """Take the baseline of `callbacks` after their `on_train_begin`, and restore what was loaded.

        Args:
            run_context: The call's `RunContext`.
            callbacks: The call's callbacks.
            saved: Objects that are saved in another way.
            ignored: Names of a framework's counters that describe the process.
        """
        context = _Context(run_context, frozenset(map(id, (*saved, *callbacks))), ignored)
        self._dataset = context.objects["train_dataset"]
        earlier = {id(tracker.callback): tracker for tracker in self._trackers.values()}
        self._trackers, numbers = {}, Counter[str]()
        for callback in callbacks:
            kind = type(callback).__name__
            name = f"{kind}#{numbers[kind]}"
            numbers[kind] += 1
            if not is_own(type(callback)) and not any(callback is one for one in saved):
                self._trackers[name] = earlier.get(id(callback)) or _Tracker(callback)
                self._trackers[name].take_baseline(context)
        loaded, self._loaded = self._loaded, None
        self._unrestored = set()
        if loaded is not None:
            flags = handler_attributes()
            for name, tracker in self._trackers.items():
                own = {key.partition(".")[2]: data for key, data in loaded.items() if key.startswith(f"{name}.")}
                own |= loaded.get(name, {})
                tracker.write({path: data for path, data in own.items() if path.rpartition(".")[2] not in flags})
            self._unrestored = self._trackers.keys() - loaded.keys()

    def state(self) -> dict[str, object]:
        """Return the changed attributes as plain data."""
        if self._loaded is not None:
            return dict(self._loaded)
        items: dict[str, object] = {}
        for name, tracker in self._trackers.items():
            kind = type(tracker.callback).__name__
            counters, changes = tracker.read_changes()
            items |= {f"{name}.{path}": data for path, data in counters.items()}
            if not tracker.problem and not _is_framework(type(tracker.callback)):
                items[name] = changes
            if changes and name in self._unrestored:
                self._unrestored.remove(name)
                note = f"the checkpoint has no state for the callback {kind}, which began with its initial values"
                self._log.warning("begins_anew", names=name, note=note)
        return items

    def findings(self) -> Iterator[Finding]:
        """Yield a finding for each callback that the latest `state()` could not save."""
        for tracker in self._trackers.values():
            if tracker.problem:
                kind = type(tracker.callback).__name__
                yield Finding(
                    "unsaved_state",
                    subject_of(kind),
                    f"the state of the callback {kind} is not saved, so a restart resets it: {tracker.problem}",
                    "Give it state_dict() and load_state_dict() methods that cover what a restart needs, or name the "
                    f'attributes that a restart can do without, as in {DECLARATIONS} = {{"name": "cache"}}',
                    is_evidence=tracker.loses_progress(),
                )

    def add_saved_objects(self, saved: SavedObjects) -> None:
        """Exempt the call's dataset, and whatever `state()` saves or reports, from the search for unsaved state."""
        saved.holders.append(self._dataset)
        for tracker in self._trackers.values():
            tracker.add_saved_objects(saved)

    def remember(self) -> Callable[[], None]:
        """Return a function that reverts later changes to the callbacks, except those that had no state to restore."""
        captured = [
            (tracker, tracker.read_all(only_counters=name in self._unrestored))
            for name, tracker in self._trackers.items()
        ]

        def revert() -> None:
            for tracker, before in captured:
                now = tracker.read_all()
                tracker.write({path: data for path, data in before.items() if encode(now.get(path)) != encode(data)})

        return revert


class _Context:
    """What the callbacks of one call have in common."""

    def __init__(self, run_context: Any, saved: frozenset[int], ignored: Collection[str]) -> None:
        params = run_context.original_args()
        self.saved = saved
        self.ignored = ignored
        self._params = params
        self.objects = {"run_context": run_context, "params": params} | {key: params.get(key) for key in _REFERENCES}
        self._names = {id(value): key for key, value in self.objects.items()}

    def pack(self, value: Any, budget: int) -> Any:
        # In sink mode MindSpore replaces train_network with a wrapper.
        names = self._names | {id(self._params.get("train_network")): "train_network"}
        try:
            return Packer(names, budget).pack(value)
        except (RuntimeError, ReferenceError) as error:  # a released tensor, or a container that a thread is changing
            raise Unsupported(f"cannot be read ({type(error).__name__})") from error


class _Attribute(NamedTuple):
    path: str
    owner: Any
    name: str
    value: Any
    is_counter: bool
    """True if a framework defines it."""


class _Baseline(NamedTuple):
    value: Any
    length: int
    encoded: bytes | None
    """None if the value is not data, or too large to compare."""


class _Tracker:
    """Finds the changed attributes of one callback, including those of its helper objects, such as a loss meter."""

    def __init__(self, callback: Any) -> None:
        self.callback = callback
        self.problem = ""
        """Why the callback's own attributes are no longer saved."""
        self._has_state_dict = all(
            callable(getattr(type(callback), name, None)) for name in ("state_dict", "load_state_dict")
        )
        self._changed: set[str] = set()
        self._context: _Context
        self._helpers: dict[str, type] = {}
        self._baseline: dict[str, _Baseline] = {}

    def take_baseline(self, context: _Context) -> None:
        """Record the current values. Attributes that changed in an earlier call stay changed."""
        self._context, self._helpers, self._baseline = context, {}, {}
        for one in self._walk(self.callback, "", {id(self.callback)}, discover=True):
            self._baseline[one.path] = _Baseline(one.value, _length(one.value), self._encode(one.value))

    def _comparable(self) -> Iterator[_Attribute]:
        """Yield the attributes in which any change is noticed."""
        for one in self._attributes():
            if one.path in self._changed or one.path not in self._baseline or self._baseline[one.path].encoded:
                yield one

    def add_saved_objects(self, saved: SavedObjects) -> None:
        """See `CallbackState`."""
        references = set(map(id, self._context.objects.values()))
        for one in self._comparable():
            saved.direct.append(one.owner)
            saved.holders += [] if id(one.value) in references else [one.value]
        if has_state_dict(self.callback):
            saved.holders.append(self.callback)

    def read_changes(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the framework's changed counters and the other changed attributes, by path. May set `problem`."""
        counters: dict[str, Any] = {}
        changes: dict[str, Any] = {}
        for one in self._attributes():
            if (one.is_counter or not self.problem) and (one.path in self._changed or self._differs(one)):
                self._changed.add(one.path)
                try:
                    (counters if one.is_counter else changes)[one.path] = self._context.pack(one.value, SAVE_BUDGET)
                except Unsupported as reason:
                    self.problem = f"its attribute {one.path} {reason}"
        changes |= self._read_state_dict()
        return counters, {} if self.problem else changes

    def loses_progress(self) -> bool:
        """Return whether the callback computes an unsaved attribute from itself, unlike a file, a timer or a log.

        A helper object proves nothing, because it may be a client with bookkeeping of its own.
        """
        kind: type = type(self.callback)
        names = class_code(kind).carried & class_code(kind).counters
        return any(
            attribute.path in names and not attribute.is_counter and self._differs(attribute)
            for attribute in self._attributes()
        )

    def read_all(self, *, only_counters: bool = False) -> dict[str, Any]:
        """Return everything that can be restored, changed or not."""
        values = {} if only_counters else self._read_state_dict()
        for one in self._comparable():
            if one.is_counter or not (only_counters or self.problem):
                try:
                    values[one.path] = self._context.pack(one.value, SAVE_BUDGET)
                except Unsupported:
                    continue  # read_changes() reports it
        return values

    def write(self, values: Mapping[str, Any]) -> None:
        """Restore values by path. Those of a helper object that the callback no longer has are skipped."""
        for path, data in values.items():
            if path == _STATE_DICT:
                if self._has_state_dict:
                    self.callback.load_state_dict(from_tree(data))
                continue
            parent, _, name = path.rpartition(".")
            if parent and parent not in self._helpers:
                continue
            owner = self.callback
            for step in filter(None, parent.split(".")):
                owner = getattr(owner, step)
            assign_attribute(owner, name, Unpacker(self._context.objects).unpack(data))
            self._changed.add(path)

    def _read_state_dict(self) -> dict[str, Any]:
        if not self._has_state_dict or self.problem:
            return {}
        try:
            state = to_tree(self.callback.state_dict())
            validate(state, _STATE_DICT)
        except StateTreeError as error:
            self.problem = str(error).splitlines()[0].rstrip(".")
            return {}
        except Exception as error:  # noqa: BLE001  reported: the script did not ask baftd to call it
            self.problem = f"state_dict() raised {error!r}"
            return {}
        return {_STATE_DICT: state}

    def _differs(self, one: _Attribute) -> bool:
        if (old := self._baseline.get(one.path)) is None:
            return True
        if old.encoded is None:  # setting a resource to None releases it, and a restart acquires it again
            return one.value is not None and (one.value is not old.value or _length(one.value) != old.length)
        if one.value is old.value and not isinstance(one.value, (*_CONTAINERS, tuple, np.ndarray, Tensor)):
            return False
        return self._encode(one.value) != old.encoded

    def _encode(self, value: Any) -> bytes | None:
        try:
            return encode(self._context.pack(value, _COMPARE_BUDGET))
        except Unsupported:
            return None

    def _attributes(self) -> Iterator[_Attribute]:
        return self._walk(self.callback, "", {id(self.callback)}, discover=False)

    def _walk(self, owner: Any, prefix: str, seen: set[int], *, discover: bool) -> Iterator[_Attribute]:
        """Yield the attributes of `owner`. A helper object is entered only if the baseline has one of its class."""
        kind: type = type(owner)
        counters = _framework_attributes(kind)
        shared = {name: getattr(kind, name) for name in _class_containers(kind)}
        declared = getattr(kind, DECLARATIONS, {})
        for name, value in (shared | vars(owner)).items():
            path = prefix + name
            if name == DECLARATIONS or declared.get(name) == "cache":
                continue
            if name in counters:
                if _is_counter(name, value) and name not in self._context.ignored:
                    yield _Attribute(path, owner, name, value, not prefix)
            elif not self._has_state_dict and id(value) not in self._context.saved and id(value) not in seen:
                if discover and prefix.count(".") < _MAX_HELPER_DEPTH and _is_helper(value, self.callback):
                    self._helpers[path] = type(value)
                if self._helpers.get(path) is type(value):
                    yield from self._walk(value, f"{path}.", seen | {id(value)}, discover=discover)
                else:
                    yield _Attribute(path, owner, name, value, is_counter=False)


def _length(value: Any) -> int:
    return len(value) if isinstance(value, _CONTAINERS) else 0


def _is_counter(name: str, value: Any) -> bool:
    """Return True for a number that is neither a flag nor the reading of a clock."""
    if isinstance(value, float):
        return "time" not in name
    if isinstance(value, np.ndarray | np.number | Tensor):
        return value.size == 1 and not isinstance(value, Parameter)
    return type(value) is int


def _is_framework(kind: type) -> bool:
    """Return True for a framework's class. `History` holds nothing but results, so it is treated like a script's."""
    return package_of(kind) in _FRAMEWORKS and kind is not History


@cache
def _framework_attributes(kind: type) -> frozenset[str]:
    """Return the attributes that the framework's classes among the bases of `kind` assign."""
    members = (member for base in filter(_is_framework, kind.__mro__) for member in vars(base).values())
    methods = (inspect.unwrap(member) for member in members if inspect.isfunction(member))
    return frozenset(
        instruction.argval
        for method in methods
        for instruction in dis.get_instructions(method)
        if instruction.opname == "STORE_ATTR"
    )


@cache
def _class_containers(kind: type) -> tuple[str, ...]:
    """Return the names of the lists and dicts in the class body, which `self.losses.append()` changes in place."""
    names = {name for base in kind.__mro__ if not _is_framework(base) for name in vars(base) if name[:1] != "_"}
    return tuple(sorted(name for name in names if isinstance(inspect.getattr_static(kind, name), _CONTAINERS)))


def _is_helper(value: Any, callback: Any) -> bool:
    """Return True for a wrapped callback, or a plain object from the script or from the callback's own package."""
    kind = type(value)
    if is_own(kind) or issubclass(kind, type) or not kind.__dictoffset__:
        return False
    if issubclass(kind, Callback):
        return True
    if any(package_of(base) in (*_FRAMEWORKS, "baftd", "threading", "enum") for base in kind.__mro__):
        return False
    if any(hasattr(kind, name) for name in ("__getitem__", "__iter__", "__enter__")):  # a data source or a resource
        return False
    path = str(getattr(sys.modules.get(kind.__module__), "__file__", ""))
    return package_of(kind) in ("__main__", package_of(type(callback))) or not is_installed(package_of(kind), path)
