"""Find the differences between a golden file and today's result that can break a script. Additions pass."""

from __future__ import annotations

from collections.abc import Container, Iterator
from typing import Any


def differences(old: Any, new: Any, path: str, *, values: bool = True, ignore: Container = ()) -> Iterator[str]:
    """Yield each key of `old` that `new` lacks or changes. Without `values`, and under `ignore` keys, compare types."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old:
            if key in new:
                exact = values and key not in ignore
                yield from differences(old[key], new[key], f"{path}.{key}", values=exact, ignore=ignore)
            else:
                yield f"{path}.{key} is missing"
    elif isinstance(old, list) and isinstance(new, list):
        if (values and len(old) != len(new)) or (old and not new):
            yield f"{path} had {len(old)} items, now {len(new)}"
        for index, pair in enumerate(zip(old, new, strict=False)):
            yield from differences(*pair, f"{path}[{index}]", values=values, ignore=ignore)
    elif old != new and (values or (old is not None and _json_type(old) is not _json_type(new))):
        yield f"{path} was {old!r}, now {new!r}"


def _json_type(value: Any) -> type:
    return float if type(value) is int else type(value)


def api_breaks(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    """Yield the changes to one entry of an interface that can break a caller."""
    for key, before in old.items():
        after = new.get(key, type(before)())
        if key == "required":
            compatible = set(after) <= set(before) <= {*after, *new.get("optional", ())}
        elif key == "positional":
            compatible = after[: len(before)] == before
        elif key == "choices":  # empty: any value is accepted
            compatible = not after or (bool(before) and set(before) <= set(after))
        elif isinstance(before, list):
            compatible = set(before) <= set(after)
        else:
            compatible = not any(differences(before, after, key))
        if not compatible:
            yield f"{key} was {before!r}, now {after!r}"
