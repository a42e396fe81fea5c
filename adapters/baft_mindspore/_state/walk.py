"""Walk cells, optimizers and schedulers for their state, including what `get_parameters()` omits.

`get_parameters()` skips buffers, and parameters or cells that are stored in a plain list, tuple or dict. Some of
MindSpore's own optimizers (ASGD, NAdam) keep state that way.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import cache
from itertools import chain
from operator import is_
from typing import Any

from mindspore import Parameter, nn
from mindspore.common.generator import default_generator

from baft_mindspore._gate import GatedOptimizer
from baft_mindspore._util.framework import SCHEDULERS
from baft_mindspore._util.values import is_generator

__all__ = ["StateWalk", "cell_internals"]

_CONTAINERS = (list, tuple, dict)
_VISITED = (Parameter, nn.Cell, *SCHEDULERS, *_CONTAINERS)


class StateWalk:
    """The parameters, cells and random generators reachable from some named roots, by attribute path."""

    def __init__(self, roots: Mapping[str, Any]) -> None:
        self.parameters: dict[str, Any] = {}
        self.cells: dict[str, Any] = {}
        self.generators: dict[str, Any] = {}
        self.schedulers: list[Any] = []
        self.visited: dict[int, bool] = {}
        """For the id of each visited object, whether it can hold state."""
        self._containers: list[Collection[Any]] = []
        self._namespaces: list[dict[str, Any]] = []
        self._attributes: list[tuple[dict[str, Any], str]] = []
        self._empty: list[tuple[dict[str, Any], str]] = []
        """Attributes that hold an empty container. MindSpore replaces one of those at every call of a compiled cell."""
        for name, root in roots.items():
            self._visit(name, root)
        self._sizes, self._members = self._fingerprint()

    def changed(self) -> bool:
        """Return True if a parameter, buffer or cell may have been added, removed or replaced since the walk."""
        if not all(_is_empty(namespace.get(name)) for namespace, name in self._empty):
            return True
        sizes, members = self._fingerprint()
        return sizes != self._sizes or len(members) != len(self._members) or not all(map(is_, members, self._members))

    def _fingerprint(self) -> tuple[list[int], list[Any]]:
        members = [namespace.get(name) for namespace, name in self._attributes]
        members.extend(chain.from_iterable(self._containers))
        return list(map(len, self._namespaces)), members

    def _visit(self, path: str, value: Any) -> bool:
        """Record the state in `value`. Return True if it holds state or is an empty container that may get some."""
        if not isinstance(value, _VISITED):
            if value is default_generator or not is_generator(value):
                return False
            if id(value) not in self.visited:
                self.visited[id(value)], self.generators[path] = True, value
            return True
        if isinstance(value, GatedOptimizer):
            value = value.optimizer
        elif isinstance(value, Parameter) and value.inited_param is not None:
            value = value.inited_param
        if id(value) in self.visited:
            return self.visited[id(value)]
        self.visited[id(value)] = True
        if isinstance(value, Parameter):
            self.parameters[path] = value
        elif isinstance(value, _CONTAINERS):
            self.visited[id(value)] = self._visit_container(path, value)
        else:
            self._visit_object(path, value)
        return self.visited[id(value)]

    def _visit_container(self, path: str, container: Any) -> bool:
        members = container.values() if isinstance(container, dict) else container
        holds_state = not container
        for index, (key, member) in enumerate(zip(container, members, strict=True)):
            # Other keys, such as id(parameter), differ between processes.
            holds_state |= self._visit(f"{path}.{key if isinstance(key, str) else index}", member)
        if holds_state and not isinstance(container, tuple):
            self._containers.append(members)
        return holds_state

    def _visit_object(self, path: str, value: Any) -> None:
        namespace = vars(value)
        self._namespaces.append(namespace)
        if isinstance(value, nn.Cell):
            self.cells[path] = value
            self._namespaces.append(value._buffers)
            for registered in (value._params, value._cells):
                self._containers.append(registered.values())
                for name, member in registered.items():
                    self._visit(f"{path}.{name}", member)
        else:
            self.schedulers.append(value)
        for name in sorted(namespace.keys() - cell_internals()):
            if _is_empty(namespace[name]):
                self._empty.append((namespace, name))
            elif namespace[name] is None or self._visit(f"{path}.{name}", namespace[name]):
                self._attributes.append((namespace, name))


def _is_empty(value: Any) -> bool:
    return isinstance(value, _CONTAINERS) and not value


@cache
def cell_internals() -> frozenset[str]:
    """Return the names of the attributes that every cell has."""
    return frozenset(vars(nn.Cell()))
