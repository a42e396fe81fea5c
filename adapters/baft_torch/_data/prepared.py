"""Recognize the generators that a script creates in its set-up, in this launch and in the next.

Every launch creates them once, however far the job is. Their seeds do not identify them: a seed may be random, and
several loaders often share one. So a generator's name is the expression by which the script reaches it. After
`resume()`, a script can choose its path by the job's progress, so the name also has the place where it was found.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from xxhash import xxh3_64_intdigest

from baft_client.adapter._unsaved.graph import CallStack, Node, ObjectGraph
from baft_client.adapter.rng import is_generator
from baft_torch._state.rng import get_generator_state, set_generator_state

__all__ = ["PreparedGenerators", "algorithm_of", "is_any_generator", "reachable", "state_digest"]


class PreparedGenerators:
    """The generators that the script had when it called `resume()`, and those that it adds ahead of its loops."""

    def __init__(self) -> None:
        self._named: dict[str, Any] = {}
        self._known: dict[int, tuple[Any, int]] = {}
        """By `id()`, each with the digest of the state in which it was found, or which `restore` has set."""
        self._at_resume: dict[int, int] = {}
        """By `id()`, the digest of the state that it had before `resume()`."""
        self._restored: set[int] = set()

    def begin(self) -> None:
        """Note the generators that the caller of `resume()` can reach."""
        self._named.clear()
        self._known.clear()
        self._restored.clear()
        self.extend("")
        self._at_resume = {key: digest for key, (_, digest) in self._known.items()}

    def extend(self, place: str) -> None:
        """Note the generators that the script has created up to this place of its set-up."""
        uses: Counter[str] = Counter()  # the closures of one function have the same variables
        for node in reachable():
            if not is_any_generator(node.value) or id(node.value) in self._known:
                continue
            self._known[id(node.value)] = node.value, state_digest(node.value)
            if node.name:
                name = f"{place}|{node.scope}|{node.name}|{algorithm_of(node.value)}"
                self._named[f"{name}|{uses[name]}"] = node.value
                uses[name] += 1

    def has_name(self, name: str | None) -> bool:
        """Return True if this launch has a generator of this name."""
        return name in self._named

    def name_of(self, generator: Any) -> str | None:
        """Return the name of a generator, if it has one."""
        return next((name for name, each in self._named.items() if each is generator), None)

    def replace(self, name: str, generator: Any) -> None:
        """Pass a name on to the generator that a loader has put in the place of the named one."""
        if name in self._named and self.name_of(generator) is None:
            self._named[name] = generator

    def states(self, names: Iterable[str]) -> dict[str, bytes]:
        """Return the current states of these generators."""
        return {name: get_generator_state(self._named[name]) for name in names if name in self._named}

    def restore(self, states: Mapping[str, bytes]) -> None:
        """Load the result of `states`. A generator that another part of the checkpoint has restored keeps its state."""
        for name in states.keys() & self._named.keys():
            generator = self._named[name]
            if self.is_untouched(generator):
                set_generator_state(generator, states[name])
                self._known[id(generator)] = generator, state_digest(generator)
                self._restored.add(id(generator))

    def is_restored(self, generator: Any) -> bool:
        """Return True if `restore` has set the generator's state."""
        return id(generator) in self._restored

    def is_untouched(self, generator: Any) -> bool:
        """Return True if the generator still has the state in which it was found, or which `restore` has set."""
        return id(generator) in self._known and self._known[id(generator)][1] == state_digest(generator)

    def digest_of(self, generator: Any) -> int | None:
        """Return the digest of the state that a generator had at `resume()`, or None if it did not exist."""
        return self._at_resume.get(id(generator))

    def had(self, digest: int) -> bool:
        """Return True if a generator had this state at `resume()`."""
        return digest in self._at_resume.values()


def reachable() -> Iterator[Node]:
    """Yield the objects that the calling script can reach."""
    return ObjectGraph(lambda _: None).walk(CallStack.read().variables)


def is_any_generator(value: object) -> bool:
    """Return True for a generator of torch, NumPy or Python."""
    return is_generator(value) or issubclass(type(value), torch._C.Generator)


def algorithm_of(generator: Any) -> str:
    """Return the name of a generator's algorithm. An edit of the script may change it, and its state with it."""
    return type(getattr(generator, "bit_generator", generator)).__name__


def state_digest(generator: Any) -> int:
    """Return a hash of the generator's state."""
    return xxh3_64_intdigest(get_generator_state(generator))
