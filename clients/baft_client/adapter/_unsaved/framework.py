"""What an adapter tells the search about its framework's objects."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from types import FunctionType
from typing import Any, ClassVar

from baft_client.adapter import rng
from baft_client.adapter._unsaved.fingerprint import Fingerprint
from baft_client.adapter._unsaved.graph import Edge, Node
from baft_client.introspect import class_attribute

__all__ = [
    "ADD_TO_EXTRA", "NEW_JOB_NAME", "Candidate", "Framework", "SavedObjects", "default_candidate",
    "generator_candidate", "has_state_dict",
]  # fmt: skip

ADD_TO_EXTRA = "Add it to extra: extra={{{key!r}: {name}}}"
NEW_JOB_NAME = ", under a new job name if this job already has checkpoints"


@dataclass
class Candidate:
    """An object that may hold training state."""

    node: Node
    remedy: str = ADD_TO_EXTRA + NEW_JOB_NAME
    """How to save it, as a format string with the fields `key` and `name`."""
    event: str = "unsaved_state"
    problem: str = "changes during training but is not saved, so a restart resets it"
    changes_needed: int = 1
    """Number of looks that must see a change before it is reported. With 0, its existence is enough."""
    changes_every_step: bool = False
    """True if it is training state only if every look sees a change."""
    is_certain: Callable[[Fingerprint, Fingerprint], bool] | None = None
    """Tells from two fingerprints whether no script could recompute the state after a restart."""
    only_if_certain: bool = False
    """True if a change is reported only when `is_certain` holds."""
    is_evidence: bool = True
    """False if most resumes are exact without it, so that it is reported but stops no job."""
    reseeded: Callable[[Any, Any], bool] | None = None
    """For a generator, tells from two results of `Framework.generator_state` whether it was seeded in between."""
    anchor: object = None
    """The object whose identity makes it the same candidate in the next step, if that is not the value itself."""
    independent: bool = False
    """True if saving an object that holds it does not save it."""


@dataclass
class SavedObjects:
    """What the checkpoint has, as live objects."""

    direct: list[object] = field(default_factory=list)
    """Objects that are saved without their other attributes, such as modules and optimizers."""
    holders: list[object] = field(default_factory=list)
    """Objects that save themselves. The search takes what they hold as saved, and `baftd check` tests that."""
    data: list[object] = field(default_factory=list)
    """Plain data that is saved. An object counts as saved if the script copies its state here."""
    unsaved_globals: list[Edge] = field(default_factory=list)
    """The global generators of Python and NumPy that are not saved, each with a name."""


class Framework(ABC):
    """What the search needs from an adapter. No method may run the inspected objects' code or modify them."""

    message_fields: ClassVar[Mapping[str, str]] = {}
    """The log field for the message, by event, where that is not "note"."""

    @abstractmethod
    def saved(self) -> SavedObjects:
        """Return what is saved now. It is called first in every look."""

    @abstractmethod
    def children(self, value: Any) -> Iterable[Edge] | None:
        """Return the edges of one of the framework's objects, or None to use its attributes and items."""

    @abstractmethod
    def contents(self, value: Any) -> object:
        """Return the state of one of the framework's objects, and any other object as it is.

        The state of a tensor is a `Sample` or a scalar, or None if it is saved or cannot be read.
        """

    @abstractmethod
    def candidate(self, node: Node, default: Candidate | None) -> Candidate | None:
        """Return how to watch an object that is not saved, or None. `default` is the generic answer."""

    def generator_state(self, generator: Any) -> object:
        """Return the argument for `Candidate.reseeded`."""
        return rng.state_of(generator)

    def is_saved_with_holder(self, node: Node) -> bool:
        """Return False for an object that is known not to be part of the state of the object that holds it."""
        return True


def has_state_dict(value: object) -> bool:
    """Return True if the object's class defines `state_dict()` and `load_state_dict()`, other than as empty hooks."""
    save, load = (class_attribute(type(value), name) for name in ("state_dict", "load_state_dict"))
    if type(save) is FunctionType and not (save.__code__.co_names or save.__closure__):  # it reads nothing
        return False
    return save is not None and load is not None


def generator_candidate(node: Node, reseeded: Callable[[Any, Any], bool]) -> Candidate:
    """Return the candidate for a random number generator."""
    # One change is not enough: an evaluation that seeds it every time always leaves it in the same state.
    return Candidate(node, ADD_TO_EXTRA, changes_needed=2, reseeded=reseeded)


def default_candidate(node: Node) -> Candidate | None:
    """Return how to watch an object of no particular framework, or None."""
    if rng.is_generator(node.value):
        return generator_candidate(node, rng.was_reseeded)
    if not has_state_dict(node.value):
        return None
    # An evaluation's data also has a position, but starts over every time.
    is_data = class_attribute(type(node.value), "__iter__") is not None
    return Candidate(node, changes_needed=2 if is_data else 1, changes_every_step=is_data)
