"""Walk the objects that a training script can reach, and name them, without running any of their code.

Attributes are read from `__dict__` and `__slots__`, and containers through the built-in types' methods, so no property,
`__getattr__` or overridden `__iter__` runs. The walk starts from the call stack instead of scanning the heap, which
would be slow, find garbage and other threads' objects, and copy every page that is shared with forked loader workers.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from inspect import CO_OPTIMIZED
from itertools import islice
from types import CodeType, FrameType, FunctionType, GeneratorType, MethodType, ModuleType
from typing import Any, NamedTuple

from baft_client.introspect import (
    MAIN_MODULES,
    OWN_PACKAGES,
    class_attribute,
    closure_variables,
    is_user_code,
    package_of_globals,
    select_variables,
    static_attributes,
    top_package,
)

__all__ = [
    "ATOMS", "MAX_ITEMS", "CallStack", "Callers", "Edge", "Item", "Member", "Node", "ObjectGraph", "user_frames",
    "visible_variables",
]  # fmt: skip

MAX_DEPTH = 6
MAX_NODES = 20_000
MAX_ITEMS = 100
"""Number of items that are visited in a container, which may be a whole dataset."""

ATOMS = frozenset({type(None), bool, int, float, complex, str, bytes})
_NAMESPACES = (("types", "SimpleNamespace"), ("argparse", "Namespace"))
_SEQUENCES: tuple[Any, ...] = (list, tuple, deque)


class Item(NamedTuple):
    """An edge to an item of a container. An edge to an attribute is a plain string."""

    key: object


class Member(NamedTuple):
    """An edge to a part of the same object, such as a submodule. It does not count towards the depth."""

    name: str


class _Variable(NamedTuple):
    name: str
    scope: str


Edge = tuple[Any, Any]
"""The key under which an object holds a value, and that value."""


@dataclass(slots=True)
class Node:
    """An object and the shortest path to it."""

    value: Any
    key: Any
    parent: Node | None = None
    depth: int = 0

    @property
    def name(self) -> str:
        """Return an expression for the object, such as "trainer.callbacks[0].ema", or "" if none is known."""
        key = self.key
        if isinstance(key, _Variable):
            return key.name
        base = self.parent.name if self.parent is not None else ""
        if not base or key is None:
            return ""
        if isinstance(key, Item):
            return f"{base}[{key.key!r}]" if type(key.key) in (str, int) else ""
        name = key.name if isinstance(key, Member) else key
        return f"{base}[{name}]" if name.isdigit() else f"{base}.{name}"

    @property
    def scope(self) -> str:
        """Return the function or module in which `name` is valid, or "" for the main script's globals."""
        if isinstance(self.key, _Variable):
            return self.key.scope
        return self.parent.scope if self.parent is not None else ""

    @property
    def description(self) -> str:
        """Return a phrase for the object, such as "the EMAModel `ema` in main()"."""
        kind = type(self.value).__name__
        if name := self.name:
            return f"the {kind} `{name}`" + (f" in {self.scope}" if self.scope else "")
        if self.parent is not None and type(self.key) is str:
            return f"the {kind} in the attribute `{self.key}` of {type(self.parent.value).__name__}"
        return f"an object of type {kind}"

    def ancestors(self) -> Iterator[Node]:
        """Yield the nodes on the path to this one, nearest first."""
        node = self.parent
        while node is not None:
            yield node
            node = node.parent


class Callers(NamedTuple):
    """What outlives the frames of a call stack. Keeping their other variables would keep a step's outputs alive."""

    objects: list[object]
    """The objects that have a method on the stack."""
    namespaces: list[dict[str, Any]]
    """The globals of the user's frames."""


@dataclass
class CallStack:
    """What the calling thread's frames refer to."""

    variables: list[Edge]
    """The variables of the user's frames, followed by those of the library whose loop calls baftd."""
    running: set[int]
    """The `id()` of each object that has a method on the stack, such as a trainer."""
    callers: Callers

    @classmethod
    def read(cls) -> CallStack:
        """Read the current stack."""
        user: list[Edge] = []
        library: list[Edge] = []
        objects: list[object] = []
        namespaces: dict[int, dict[str, Any]] = {}
        caller = ""
        frame: FrameType | None = sys._getframe(1)
        while frame is not None:
            package, variables = package_of_globals(frame.f_globals), _local_variables(frame)
            objects += (value for key, value in variables if key.name == "self")
            if package not in OWN_PACKAGES:
                caller = caller or package
                if is_user_code(frame.f_globals):
                    user[:0] = variables  # outer frames first: attach() is usually called there
                    namespaces[id(frame.f_globals)] = frame.f_globals
                elif package == caller:
                    library += variables
            frame = frame.f_back
        found = [edge for namespace in namespaces.values() for edge in _global_variables(namespace)]
        return cls([*found, *user, *library], set(map(id, objects)), Callers(objects, list(namespaces.values())))

    def add(self, callers: Callers) -> None:
        """Include the frames of an earlier stack, which may have returned since."""
        self.running.update(map(id, callers.objects))
        for namespace in callers.namespaces:
            if not any(namespace is known for known in self.callers.namespaces):
                self.variables += _global_variables(namespace)


def user_frames() -> Iterator[FrameType]:
    """Yield the calling thread's frames that run the user's code, innermost first."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if is_user_code(frame.f_globals):
            yield frame
        frame = frame.f_back


def visible_variables(frame: FrameType) -> dict[str, Any]:
    """Return a frame's global and local variables by name."""
    return {**frame.f_globals, **{key.name: value for key, value in _local_variables(frame)}}


class ObjectGraph:
    """The references between objects."""

    def __init__(self, children: Callable[[Any], Iterable[Edge] | None]) -> None:
        """Initialize the graph. `children` returns the edges of a framework's object, and None for other objects."""
        self._framework_children = children

    def walk(
        self, roots: Iterable[Edge], *, enter: Callable[[Node], bool] | None = None, own: bool = False
    ) -> Iterator[Node]:
        """Yield each object that is reachable from `roots` once, nearest first.

        Args:
            roots: The starting points.
            enter: Returns False for a node that is to be left out, with whatever only it leads to.
            own: Also look into the attributes of baftd's objects. Their callbacks are never followed.
        """
        queue = deque(Node(value, key) for key, value in roots if type(value) not in ATOMS)
        seen: dict[int, object] = {}  # keeps the objects alive, so that no id is reused
        while queue and len(seen) < MAX_NODES:
            node = queue.popleft()
            if id(node.value) in seen or (enter is not None and node.parent is not None and not enter(node)):
                continue
            seen[id(node.value)] = node.value
            yield node
            if node.depth < MAX_DEPTH and len(queue) < MAX_NODES:
                for key, child in self.children(node.value, own=own):
                    if type(child) not in ATOMS:
                        queue.append(Node(child, key, node, node.depth + (type(key) is not Member)))

    def children(self, value: Any, *, own: bool = False) -> Iterable[Edge]:
        """Return what `value` refers to. The internals of the standard library are left out."""
        kind = type(value)
        if kind is FunctionType:
            return _function_variables(value)
        if kind is MethodType:
            function = value.__func__
            is_own = type(function) is FunctionType and package_of_globals(function.__globals__) in OWN_PACKAGES
            return () if is_own else [("__self__", value.__self__), (None, function)]
        if kind is partial:
            return [("func", value.func), ("args", value.args), ("keywords", value.keywords)]
        if kind is GeneratorType:
            frame = value.gi_frame
            return _local_variables(frame) if frame is not None and is_user_code(frame.f_globals) else ()
        if kind is ModuleType:
            return _global_variables(vars(value)) if is_user_code(vars(value)) else ()
        if issubclass(kind, type):
            return ()
        if (edges := self._framework_children(value)) is not None:
            return edges
        edges = _items(value)
        package = top_package(class_attribute(kind, "__module__") or "builtins")
        is_internal = package in sys.stdlib_module_names or (package in OWN_PACKAGES and not own)
        if not is_internal or (kind.__module__, kind.__name__) in _NAMESPACES:
            edges += static_attributes(value).items()
        return edges


def _items(value: Any) -> list[Edge]:
    kind = type(value)
    if issubclass(kind, dict):
        return [(Item(key), item) for key, item in list(islice(dict.items(value), MAX_ITEMS))]
    for base in _SEQUENCES:
        if issubclass(kind, base):
            return [(Item(index), item) for index, item in enumerate(list(islice(base.__iter__(value), MAX_ITEMS)))]
    return []


def _global_variables(namespace: dict[str, Any], names: Iterable[str] | None = None) -> list[Edge]:
    module = str(namespace.get("__name__", ""))
    scope = "" if module in MAIN_MODULES else module
    found = dict(namespace) if names is None else select_variables(namespace, names)
    return [(_Variable(name, scope), value) for name, value in found.items() if not str(name).startswith("__")]


def _local_variables(frame: FrameType) -> list[Edge]:
    code = frame.f_code
    if not code.co_flags & CO_OPTIMIZED:  # a module's locals are its globals
        return []
    variables = frame.f_locals
    names = [name for name in _local_names(code) if name in variables]
    found: list[Edge] = [(_Variable(name, f"{code.co_name}()"), variables[name]) for name in names]
    # Before Python 3.13, the frame keeps this copy, which would keep the step's batch and outputs alive. The other two
    # references are `variables` and the argument. A further one belongs to a caller of locals().
    if type(variables) is dict and sys.getrefcount(variables) <= 3:
        for name in names:
            variables.pop(name, None)
    return found


def _local_names(code: CodeType) -> Iterable[str]:
    return dict.fromkeys((*code.co_varnames, *code.co_cellvars, *code.co_freevars))


def _function_variables(function: FunctionType) -> list[Edge]:
    """Return the globals that one of the user's functions uses, and the variables that it captures."""
    if not is_user_code(function.__globals__):
        return []
    code = function.__code__
    found = _global_variables(function.__globals__, code.co_names)
    captured = closure_variables(function)
    return found + [(_Variable(name, f"{code.co_name}()"), value) for name, value in captured.items()]
