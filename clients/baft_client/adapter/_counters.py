"""Tell a script's epoch counter from its counters of batches, among the integers in the nested dicts of `extra`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from baft_client.adapter.epoch_loop import is_epoch_name

__all__ = ["ScriptCounters"]

MAX_DEPTH = 16
"""Ends the search in a dict that contains itself."""

_Path = tuple[object, ...]


class ScriptCounters:
    """Follows the integers that have changed in every step of this run. Whatever their names, they count no epochs."""

    def __init__(self) -> None:
        self._initial: dict[_Path, int] = {}
        self._per_step: dict[_Path, int] | None = None

    def start(self, extra: object) -> None:
        """Note values from before the first step. Any others are taken to start at 0."""
        self._initial.update(_integers(extra))

    @property
    def has_epoch(self) -> bool:
        """Whether the script seems to count its epochs itself."""
        return any(is_epoch_name(str(path[-1])) for path in self._initial)

    def observe(self, extra: object) -> None:
        """Note the values at a step boundary. Call it at most once per step."""
        before = self._per_step
        if before is None:
            before = {path: self._initial.get(path, 0) for path, _ in _integers(extra)}
        self._per_step = {
            path: new for path, old in before.items() if (new := _get(extra, path)) is not None and new != old
        }

    def find_new_epoch(self, before: object, now: object) -> str:
        """Return the name of an epoch counter that is one higher than `before`, unless a batch was counted too."""
        for path, old in (self._per_step or {}).items():
            if _get(now, path) in {old + 1, 1} - {old}:  # the next batch of this epoch, or the first of the next
                return ""
        risen = (path for path, old in _integers(before) if _get(now, path) == old + 1)
        return next((".".join(map(str, path)) for path in risen if is_epoch_name(str(path[-1]))), "")


def _integers(tree: object, path: _Path = ()) -> Iterator[tuple[_Path, int]]:
    for key, value in tree.items() if isinstance(tree, Mapping) and len(path) < MAX_DEPTH else ():
        if type(value) is int:
            yield (*path, key), value
        else:
            yield from _integers(value, (*path, key))


def _get(tree: object, path: _Path) -> int | None:
    for key in path:
        tree = tree.get(key) if isinstance(tree, Mapping) else None
    return tree if type(tree) is int else None
