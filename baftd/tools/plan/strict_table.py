"""Read TOML or JSON tables strictly: every value is type-checked, and an unused key is an error."""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NoReturn

from baftd.errors import UsageError
from baftd.limits import LARGEST, MAX_DIMENSIONS
from baftd.text.parsing import shorten

__all__ = ["StrictTable", "named", "nearest", "rank_numbers"]

_TYPE_NAMES = {str: "a string", int: "an integer", list: "a list", dict: "a table", bool: "true or false"}


class StrictTable:
    """A table whose keys are read one at a time. `where` locates it in errors, starting with the file name.

    Every accessor raises UsageError if the value has the wrong type, or is missing and has no default.
    """

    def __init__(self, values: Mapping[str, Any], where: str) -> None:
        self._values = values
        self._requested: dict[str, None] = {}
        self.where = where

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __contains__(self, key: object) -> bool:
        return key in self._values

    def fail(self, text: str) -> NoReturn:
        """Raise UsageError with `text`, prefixed by this table's location."""
        raise UsageError(f"{shorten(self.where)}: {shorten(text)}{'' if text.endswith('?') else '.'}")

    def value(self, key: str, *kinds: type) -> Any:
        """Return a required value of one of the types `kinds`."""
        self._requested[key] = None
        if key not in self._values:
            near = difflib.get_close_matches(key, [name for name in self._values if name not in self._requested], n=1)
            self.fail(f"`{key}` is missing" + (f"; is {near[0]!r} a misspelling of it?" if near else ""))
        value = self._values[key]
        if not isinstance(value, kinds) or (isinstance(value, bool) and bool not in kinds):
            self.fail(f"`{key}` is {_short(value)}, not {' or '.join(_TYPE_NAMES[kind] for kind in kinds)}")
        return value

    def _should_read(self, key: str, default: object) -> bool:
        """Return True to read the key, or False to use the default."""
        self._requested[key] = None
        return key in self._values or default is None

    def text(self, key: str, default: str | None = None) -> str:
        """Return a non-empty string."""
        if not self._should_read(key, default):
            return default or ""
        value: str = self.value(key, str)
        if not value:
            self.fail(f"`{key}` is empty")
        return value

    def choice(self, key: str, default: str, choices: tuple[str, ...]) -> str:
        """Return one of `choices`."""
        value = self.text(key, default)
        if value not in choices:
            self.fail(f"`{key}` is {value!r}, not {' or '.join(choices)}")
        return value

    def flag(self, key: str) -> bool:
        """Return a boolean that defaults to False."""
        return bool(self.value(key, bool)) if self._should_read(key, False) else False

    def number(self, key: str, default: int | None = None, *, least: int = 0, most: int) -> int:
        """Return an integer in [least, most]."""
        if not self._should_read(key, default):
            return default or 0
        value: int = self.value(key, int)
        if not least <= value <= most:
            self.fail(f"`{key}` is {value}, not between {least} and {most}")
        return value

    def numbers(self, key: str, default: tuple[int, ...] | None = None, *, most: int) -> tuple[int, ...]:
        """Return a list of integers. A single integer is also accepted."""
        if not self._should_read(key, default):
            return default or ()
        value = self.value(key, list, int)
        items = tuple(value) if isinstance(value, list) else (value,)
        for item in items:
            if not isinstance(item, int) or isinstance(item, bool) or not 0 <= item <= most:
                self.fail(f"`{key}` has {_short(item)}, which is not an integer between 0 and {most}")
        return items

    def shape(self, key: str) -> tuple[int, ...]:
        """Return the required sizes of a tensor's dimensions."""
        shape = self.numbers(key, most=LARGEST)
        if len(shape) > MAX_DIMENSIONS:
            self.fail(f"`{key}` has {len(shape):,} dimensions, but the limit is {MAX_DIMENSIONS}")
        return shape

    def names(self, key: str, default: tuple[str, ...] | None = None) -> tuple[str, ...]:
        """Return a list of non-empty strings. A single string is also accepted."""
        if not self._should_read(key, default):
            return default or ()
        value = self.value(key, list, str)
        items = tuple(value) if isinstance(value, list) else (value,)
        for item in items:
            if not isinstance(item, str) or not item:
                self.fail(f"`{key}` has {_short(item)}, which is not a non-empty string")
        return items

    def table(self, key: str, *, required: bool = False) -> StrictTable:
        """Return a nested table, or an empty one if it is optional and missing."""
        present = self._should_read(key, None if required else {})
        return StrictTable(self.value(key, dict) if present else {}, f"{self.where}, {key}")

    def tables(self, key: str, called: Callable[[Mapping[str, Any]], object]) -> Iterator[StrictTable]:
        """Yield each table of a list. `called` returns a table's name, if any, for error messages."""
        for number, item in enumerate(self.value(key, list)):
            if not isinstance(item, dict):
                self.fail(f"`{key}` has {_short(item)}, which is not a table")
            name = called(item)
            yield StrictTable(item, f"{self.where}, {key}[{number}]" + (f" {name!r}" if isinstance(name, str) else ""))

    def ranks(self, key: str, world: int) -> tuple[int, ...]:
        """Parse a key of this table as a list of ranks."""
        try:
            return rank_numbers(key, world)
        except ValueError as error:
            self.fail(str(error))

    def known_axes(self, key: str, axes: Iterable[str], known: Mapping[str, int]) -> None:
        """Reject unknown and duplicate axes."""
        listed = list(axes)
        for axis in listed:
            if axis not in known:
                self.fail(f"`{key}` names {axis!r}, which is not in `axes`{nearest(axis, known)}")
        if len(set(listed)) < len(listed):
            self.fail(f"`{key}` names an axis twice")

    def done(self) -> None:
        """Reject any key that was not read."""
        for key in self._values:
            if key not in self._requested:
                self.fail(f"unknown key {key!r}{nearest(key, self._requested)}")


def rank_numbers(text: str, world: int) -> tuple[int, ...]:
    """Parse ranks such as "3", "0-7" or "0,2,4-6". Raise ValueError if they are invalid."""
    ranks: list[int] = []
    for part in text.split(","):
        match = re.fullmatch(r"\s*([0-9]{1,9})\s*(?:-\s*([0-9]{1,9})\s*)?", part)
        if match is None:
            raise ValueError(f"{text!r} is not a list of ranks: write 3, 0-7 or 0,2,4-6")
        first, last = int(match[1]), int(match[2] or match[1])
        if last < first or last >= world:
            raise ValueError(f"{text!r} is outside the rank range 0 to {world - 1}")
        ranks.extend(range(first, last + 1))
        if len(ranks) > world:
            break
    if len(set(ranks)) < len(ranks):
        raise ValueError(f"{text!r} names a rank twice")
    return tuple(ranks)


def nearest(word: str, known: Iterable[str]) -> str:
    """Return an error suffix for an unknown word: the closest known word, or a list of all of them."""
    listed = list(known)
    matches = difflib.get_close_matches(word[:200], listed, n=1)
    if matches:
        return f"; did you mean {matches[0]!r}?"
    return f" (available: {named(listed)})" if listed else ""


def named(names: Iterable[str]) -> str:
    """Join names with commas, or return "none"."""
    return ", ".join(names) or "none"


def _short(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 60 else f"{text[:57]}..."
