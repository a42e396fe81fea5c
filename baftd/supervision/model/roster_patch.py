"""Encode one version of a roster as its difference from another, whose size does not depend on the number of nodes.

Lists and dicts keep their order. Fields that the reader does not know are ignored, as they are in a whole roster.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from itertools import chain, islice
from typing import Any, TypeVar, get_origin

from msgspec import Raw, Struct, msgpack, structs

from baftd.supervision.model.roster import Roster

S = TypeVar("S", bound=Struct)


class _Splices(Struct, array_like=True):
    """A changed list or dict."""

    runs: list[tuple[int, int, int]]
    """Each takes the old items from a start to a stop, and then so many of `added`."""
    added: Raw


class _Patch(Struct, array_like=True):
    """The changed fields of a struct."""

    values: dict[str, Raw]
    tables: dict[str, _Splices]
    records: dict[str, _Patch]


def make_patch(old: Roster, new: Roster) -> bytes:
    """Return what turns `old` into `new`."""
    return msgpack.encode(_compare(old, new))


def apply_patch(old: Roster, patch: bytes) -> Roster:
    """Return the new roster, which shares its unchanged parts with `old`. Raises `msgspec.DecodeError`."""
    return _apply(old, msgpack.decode(patch, type=_Patch))


@functools.cache
def _field_types(record: type[Struct]) -> Mapping[str, Any]:
    return {field.name: field.type for field in structs.fields(record)}


def _compare(old: S, new: S) -> _Patch:
    patch = _Patch({}, {}, {})
    for name, kind in _field_types(type(new)).items():
        before, after = getattr(old, name), getattr(new, name)
        if before is after:
            continue
        if get_origin(kind) in (list, dict):
            if _items(before) != _items(after):
                patch.tables[name] = _splice(before, after)
        elif kind is type(after) and isinstance(after, Struct):
            changes = _compare(before, after)
            if changes.values or changes.tables or changes.records:
                patch.records[name] = changes
        elif before != after:
            patch.values[name] = Raw(msgpack.encode(after))
    return patch


def _items(table: list[Any] | dict[Any, Any]) -> list[Any]:
    return list(table.items()) if isinstance(table, dict) else table


def _splice(old: Any, new: Any) -> _Splices:
    known = [msgpack.encode(item) for item in _items(old)]
    positions = {packed: index for index, packed in enumerate(known)}
    runs: list[tuple[int, int, int]] = []
    added = []
    start = stop = count = 0
    for item in _items(new):
        packed = msgpack.encode(item)
        continues_run = not count and stop < len(known) and known[stop] == packed
        if continues_run:
            stop += 1
        elif packed in positions:
            runs.append((start, stop, count))
            start = positions[packed]
            stop = start + 1
            count = 0
        else:
            added.append(item)
            count += 1
    runs.append((start, stop, count))
    return _Splices(runs, Raw(msgpack.encode(type(new)(added))))


def _apply(old: S, patch: _Patch) -> S:
    changes: dict[str, Any] = {}
    for name, kind in _field_types(type(old)).items():
        if name in patch.values:
            changes[name] = msgpack.decode(patch.values[name], type=kind)
        elif name in patch.records:
            changes[name] = _apply(getattr(old, name), patch.records[name])
        elif name in patch.tables:
            changes[name] = _rebuild(getattr(old, name), patch.tables[name], kind)
    return structs.replace(old, **changes)


def _rebuild(old: Any, splices: _Splices, kind: Any) -> Any:
    known = _items(old)
    added = iter(_items(msgpack.decode(splices.added, type=kind)))
    runs = (chain(known[start:stop], islice(added, count)) for start, stop, count in splices.runs)
    return type(old)(chain.from_iterable(runs))
