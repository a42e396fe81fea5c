"""Report the contents of a script's live objects to `baftd check`.

That a saved object refers to another does not show that it saves the other's contents. The check finds out, whatever
form they are stored in: after a restart, an object that was not saved differs from that of the uninterrupted run.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

import numpy as np
import xxhash

from baft_client._check import CheckedRunner
from baft_client.adapter._unsaved.fingerprint import Fingerprinter, Sample
from baft_client.adapter._unsaved.framework import Candidate, Framework, SavedObjects, default_candidate
from baft_client.adapter._unsaved.graph import CallStack, Edge, Node, ObjectGraph
from baft_client.introspect import is_user_class
from baftd.telemetry import Logger
from baftd.tools.check.protocol import LiveObject

__all__ = ["ArrayObjects", "LiveObjects"]


class LiveObjects:
    """Reads the objects that may hold training state. Outside a check, it does nothing."""

    def __init__(
        self,
        framework: Framework,
        log: Logger,
        check: CheckedRunner | None,
        read_stack: Callable[[], CallStack] = CallStack.read,
    ) -> None:
        self._read_stack = read_stack
        self._framework = framework
        self._probe = None if check is None else check.probe
        self._log = log
        self._graph = ObjectGraph(framework.children)

    @property
    def is_checked(self) -> bool:
        """Whether this process runs under `baftd check`."""
        return self._probe is not None

    def report(self, step: int) -> None:
        """Report the objects at the end of `step`. Call it on the training thread, before the step's snapshot."""
        if self._probe is None:
            return
        try:
            objects = dict(self._read())
        except Exception as error:  # noqa: BLE001  arbitrary objects, which other threads may be changing
            self._log.warning("state_not_checked", step=step, reason=f"reading the script's objects raised {error!r}")
        else:
            self._probe.observed(step, objects)

    def _read(self) -> Iterator[tuple[str, LiveObject]]:
        stack, saved = self._read_stack(), self._framework.saved()
        left_out, holders = stack.running | set(map(id, saved.direct)), set(map(id, saved.holders))
        nodes: dict[int, Node] = {}
        for node in self._graph.walk([*stack.variables, *((None, each) for each in saved.direct)]):
            if id(node.value) in left_out or not (found := self._framework.candidate(node, default_candidate(node))):
                continue
            is_part = type(node.value) in (list, dict) and node.parent is not None and id(node.parent.value) in nodes
            if found.reseeded or found.changes_every_step:  # a generator or a loader shows in the trained weights
                left_out.add(id(node.value))
            elif not is_part:
                nodes[id(node.value)] = node
        reader = Fingerprinter(self._graph, self._framework.contents, left_out | nodes.keys())
        for node in nodes.values():
            # A library's object, or one that chooses what it saves, also has counters that belong to the process.
            has_scalars = is_user_class(type(node.value)) and id(node.value) not in holders
            live = LiveObject({}, {})
            for path, value in reader.read(node.value).items():
                if isinstance(value, Sample):
                    live.tensors[ascii(path)] = xxhash.xxh3_64_hexdigest(value.data)
                elif has_scalars:
                    live.scalars[ascii(path)] = xxhash.xxh3_64_hexdigest(ascii(value).encode())
            if live.tensors or live.scalars:
                yield node.description, live


class ArrayObjects(Framework):
    """The objects of a loop over plain arrays: those with a `state_dict()`, and arrays shaped like a saved one."""

    def __init__(
        self,
        shapes: Callable[[], Collection[tuple[int, ...]]],
        array_type: type = np.ndarray,
        sample: Callable[[Any], object] = np.asarray,
    ) -> None:
        """Initialize the description. See `LoopCheckpointer._check_arrays`. NumPy's arrays are always included."""
        self._array_type = array_type
        self._sample = sample
        self._read_shapes = shapes
        self._shapes: Collection[tuple[int, ...]] = ()

    def saved(self) -> SavedObjects:
        """Exempt nothing: an array that is saved has the right contents after a restart."""
        self._shapes = self._read_shapes()
        return SavedObjects()

    def _is_array(self, value: object) -> bool:
        return issubclass(type(value), (np.ndarray, self._array_type))

    def children(self, value: Any) -> Iterable[Edge] | None:
        """Return no edges for an array."""
        return () if self._is_array(value) else None

    def contents(self, value: Any) -> object:
        """Return an array's elements as a NumPy array, which a fingerprint samples further."""
        return self._sample(value) if issubclass(type(value), self._array_type) else value

    def candidate(self, node: Node, default: Candidate | None) -> Candidate | None:
        """Return a candidate for an array that may be a copy of a weight."""
        return Candidate(node) if self._is_array(node.value) and node.value.shape in self._shapes else default
