"""Tell what a script has added to a library's stream from the library's own state.

These libraries begin each pass from a seed and a count. What they change while reading is only their position.
"""

from __future__ import annotations

import dis
from collections import deque
from collections.abc import Iterable, Iterator
from functools import lru_cache, partial
from itertools import takewhile
from types import CodeType, FunctionType
from typing import Any

from torch.utils.data import IterableDataset

from baft_client.introspect import instance_dict, package_of
from baft_torch._data.changes.code import names_in
from baft_torch._data.holdings import MAX_ITEMS, MAX_SLOTS

__all__ = ["PACKAGES", "added_attributes", "held_transforms", "is_library_stream"]

PACKAGES = frozenset(("datasets", "litdata", "streaming", "webdataset"))


def is_library_stream(kind: type) -> bool:
    """Return True for a stream class of these libraries, or for a subclass of one."""
    return IterableDataset in kind.__mro__ and not PACKAGES.isdisjoint(map(package_of, kind.__mro__))


@lru_cache(maxsize=256)
def added_attributes(kind: type) -> list[str]:
    """Return the attributes that a subclass names, and that the library's classes never assign."""
    subclasses = list(takewhile(lambda base: package_of(base) not in PACKAGES, kind.__mro__))
    library_classes = [base for base in kind.__mro__ if package_of(base) in PACKAGES]
    names = {name for code in _methods_of(subclasses) for name in names_in(code).attributes}
    for code in _methods_of(library_classes) if names else ():
        names -= {step.argval for step in dis.get_instructions(code) if step.opname == "STORE_ATTR"}
    return sorted(names)


def held_transforms(stream: object) -> Iterator[tuple[str, object]]:
    """Yield the path and the value of each callable or stream within the library's objects."""
    queue = deque(instance_dict(stream).items())
    visited = {id(stream)}
    while queue and len(visited) < MAX_SLOTS:
        path, value = queue.popleft()
        if id(value) in visited:
            continue
        visited.add(id(value))
        if IterableDataset in type(value).__mro__:
            yield path, value
        elif (members := _members_of(value)) is not None:
            queue.extend((f"{path}.{name}", member) for name, member in members)
        elif callable(value) and package_of(type(getattr(value, "__self__", None))) not in PACKAGES:
            yield path, value


def _members_of(value: Any) -> Iterable[tuple[object, object]] | None:
    """Return what a container or an object of the libraries holds, or None for any other value."""
    kind = type(value)
    if kind in (list, tuple, dict):
        if len(value) > MAX_ITEMS:
            return ()
        return list(value.items() if kind is dict else enumerate(value))
    if kind is partial and isinstance(value.func, FunctionType) and package_of(value.func) in PACKAGES:
        return [("args", value.args), ("keywords", value.keywords)]
    return list(instance_dict(value).items()) if package_of(kind) in PACKAGES else None


def _methods_of(classes: Iterable[type]) -> Iterator[CodeType]:
    for kind in classes:
        yield from (member.__code__ for member in vars(kind).values() if isinstance(member, FunctionType))
