"""Save the generators with which a custom loader or sampler draws its order, under any attribute name.

A resume inside a pass returns them to their state at its start, and then runs the sampler again. Between two passes,
the script may seed them for the next one, or create a new loader, before baftd sees that loader. So a generator gets
its saved state only if it has the seed of the job's first pass, and the latest pass did not begin from that seed too.

After the first pass, there is no such history. The generators that the script already has are then restored before it
enters its epoch loop, where it seeds them or not, as it did in the saved run.

Before `resume()`, a script does not know its epoch, so a generator's state at that call identifies it in the next
launch, whatever its seed. If no generator has that state again, the script seeds it at random, and the one that the
loader brings is restored unless the script has touched it since.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Literal, NamedTuple, TypedDict

import torch
from xxhash import xxh3_64_intdigest

from baft_client.adapter._unsaved.graph import CallStack, ObjectGraph
from baft_client.adapter.rng import global_generators, is_generator
from baft_client.introspect import static_attributes
from baft_torch._data.loader import components, has_state, inner_loader, is_torch_loader, wrapped_samplers
from baft_torch._state.rng import get_generator_state, set_generator_state, unwrap
from baftd.errors import FormatError

__all__ = ["Caller", "Generators", "OrderGenerators", "PreparedGenerators", "find_generators"]

VERSION = 1

Caller = Literal["finished epoch", "epoch loop", "other"]
"""What resumes between two passes: a call for the saved pass, a call for the next one alone, or anything else."""

_OTHER_ORDER = (
    "after the first epoch, baftd could not tell whether the loader keeps its generator, so the second epoch had "
    "another order than in an uninterrupted run. Create the loader once, before resume()"
)


class Record(TypedDict):
    """The generators before a pass by path, as checkpoints store them."""

    version: int
    has_begun: bool
    """Whether the pass has begun, so that the script can no longer seed them for it."""
    states: dict[str, bytes]
    first: dict[str, list[int]]
    """The seed and the digest of the state with which each began its first pass."""
    repeats: dict[str, bool]
    """Whether the latest pass began with that state too. It has an item from the second pass on."""
    holders: list[str]
    """The names of the classes of the loader's parts."""
    prepared: dict[str, int]
    """The digest of the latest state that a generator had both at `resume()` and at the start of a pass."""


class Generators(NamedTuple):
    """The generators of one loader by path."""

    own: dict[str, Any]
    """Those that nothing else saves."""
    others: dict[str, Any]
    """Those that are saved with the RNGs, such as `DataLoader.generator`."""
    holders: list[str]

    @contextmanager
    def preserved(self, others: Collection[str]) -> Iterator[None]:
        """Undo what the block draws from `own` and from these `others`, as starting persistent workers does."""
        kept = [*self.own.values(), *(each for path, each in self.others.items() if path in others)]
        states = list(map(get_generator_state, kept))
        yield
        for generator, state in zip(kept, states, strict=True):
            set_generator_state(generator, state)


class PreparedGenerators:
    """The generators that the script had when it called `resume()`."""

    def __init__(self) -> None:
        self._found: dict[int, tuple[Any, int]] = {}
        """By `id()`, each with the digest of the state that it had."""

    def find(self) -> None:
        """Note the generators that the caller can reach."""
        self._found = {id(each): (each, _digest(each)) for each in _reachable() if _is_any_generator(each)}

    def digest_of(self, generator: Any) -> int | None:
        """Return the digest of the state that a generator had, or None if the script did not have it."""
        found = self._found.get(id(generator))
        return None if found is None else found[1]

    def had(self, digest: int) -> bool:
        """Return True if a generator had this state."""
        return any(each == digest for _, each in self._found.values())


class OrderGenerators:
    """Follows the generators of one loader, and of those that replace it."""

    def __init__(self, at_resume: PreparedGenerators) -> None:
        self._at_resume = at_resume
        self._prepared: dict[str, int] = {}
        self._first: dict[str, list[int]] = {}
        self._repeats: dict[str, bool] = {}
        self._early: dict[str, tuple[Any, bytes]] = {}
        """The generators that `restore_early` has restored, each with the state that it had."""
        self._guessed: set[str] = set()
        """The paths for which the pass after the resumed one will show whether the script seeds them."""
        self._is_resumed_pass = False

    def begin_pass(self, found: Generators, warn: Callable[[str, str], None]) -> Record | None:
        """Note the states with which a pass begins. Return its record, or None if the loader has no generator."""
        before = dict(self._repeats)
        for path, generator in (found.own | found.others).items():
            digest = _digest(generator)
            if path in self._first:
                self._repeats[path] = digest == self._first[path][1]
            else:
                self._first[path] = [_identify_seed(generator), digest]
            if self._at_resume.digest_of(generator) == digest:
                self._prepared[path] = digest
        if not self._is_resumed_pass:
            if any(before.get(path) != self._repeats.get(path) for path in self._guessed):
                warn("dataloader_inexact", _OTHER_ORDER)
            self._guessed = set()
        self._is_resumed_pass = False
        return self._record(found, has_begun=True)

    def end_pass(self, found: Generators) -> Record | None:
        """Return the record between two passes, or None if the loader has no generator."""
        return self._record(found, has_begun=False)

    def _record(self, found: Generators, *, has_begun: bool) -> Record | None:
        if not (found.own or found.others):
            return None
        generators = found.own if has_begun else found.own | found.others
        return Record(
            version=VERSION,
            has_begun=has_begun,
            states={path: get_generator_state(each) for path, each in generators.items()},
            first=dict(self._first),
            repeats=dict(self._repeats),
            holders=found.holders,
            prepared=dict(self._prepared),
        )

    def rewind(self, saved: Record | None, found: Generators) -> None:
        """Return to the start of a saved pass."""
        if saved is not None:
            _check_version(saved)
            self._load(saved, found.own)

    def restore_early(self, saved: Record | None) -> None:
        """Restore each generator of which the record cannot say whether the script seeds it, before the script can."""
        if saved is None or saved["has_begun"]:
            return
        _check_version(saved)
        digests = _initial_digests(saved)
        if not (paths := digests.keys() - self._early.keys()):
            return
        held = {id(each): each for each in _find_held_generators(saved["holders"])}.values()
        for path in paths:
            alike = [each for each in held if _digest(each) == digests[path]]
            if len(alike) == 1:
                self._early[path] = alike[0], get_generator_state(alike[0])
                set_generator_state(alike[0], saved["states"][path])

    def continue_after(self, saved: Record | None, found: Generators, caller: Caller) -> set[str]:
        """Give the generators the state that a saved pass has left. Return the paths of those that the script sets."""
        if saved is None:
            return set()
        _check_version(saved)
        generators = found.own | found.others
        settled = self._confirm_early(saved, generators)
        unseeded = self._seeded_at_random(saved, generators)
        kept: set[str] = set()
        if caller != "finished epoch" and not saved["has_begun"]:
            kept = settled | ({path for path, each in generators.items() if _is_seeded(saved, path, each)} - unseeded)
            self._guessed = (_without_history(saved) & generators.keys()) - kept - unseeded
            self._is_resumed_pass = True
            if caller == "epoch loop":  # as if baftd did not save it, which suits a new loader for each epoch
                kept |= self._guessed & found.own.keys()
        self._load(saved, {path: each for path, each in found.own.items() if path not in kept})
        return kept

    def _confirm_early(self, saved: Record, generators: Mapping[str, Any]) -> set[str]:
        """Return the paths of the generators that were restored early, and undo that for any of another loader."""
        early, self._early = self._early, {}
        confirmed: set[str] = set()
        for saved_path, (generator, state) in early.items():
            paths = {path for path, each in generators.items() if each is generator}
            confirmed |= paths
            if not paths and get_generator_state(generator) == saved["states"][saved_path]:
                set_generator_state(generator, state)
        return confirmed

    def _seeded_at_random(self, saved: Record, generators: Mapping[str, Any]) -> set[str]:
        """Return the paths of the generators that get another seed in every launch, and none for the next pass."""
        varying = {path for path, digest in saved["prepared"].items() if not self._at_resume.had(digest)}
        untouched = {path for path, each in generators.items() if self._at_resume.digest_of(each) == _digest(each)}
        return {path for path in varying & untouched if not saved["repeats"].get(path)}

    def _load(self, saved: Record, generators: Mapping[str, Any]) -> None:
        self._first, self._repeats = dict(saved["first"]), dict(saved["repeats"])
        self._prepared = dict(saved["prepared"])
        for path in generators.keys() & saved["states"].keys():
            set_generator_state(generators[path], saved["states"][path])


def find_generators(loader: Any, others: Mapping[str, Any], extra: Iterable[object]) -> Generators:
    """Return a loader's generators, given those that are saved with the RNGs and those in `extra`."""
    inner = inner_loader(loader)
    parts = {f"inner.{path}": part for path, part in components(inner).items()} if inner is not loader else {}
    parts |= components(loader) | {f"{path}.wrapped": part for path, part in wrapped_samplers(loader).items()}
    known = set(map(id, [torch.default_generator, *global_generators(), *map(unwrap, [*others.values(), *extra])]))
    own = {}
    for path, part in parts.items():
        is_recorded = is_torch_loader(inner) and "dataset" in path  # with the state of the workers
        if is_recorded or has_state(part):
            continue
        for name, value in _generators_in(part):
            if id(value) not in known:
                known.add(id(value))
                algorithm = type(getattr(value, "bit_generator", value)).__name__  # an edit may change it
                own[f"{path}.{name}.{algorithm}"] = value
    return Generators(own, dict(others), sorted({type(part).__qualname__ for part in parts.values()}))


def _generators_in(part: object) -> Iterator[tuple[str, Any]]:
    for name, value in static_attributes(part).items():
        if _is_any_generator(value):
            yield name, value


def _is_any_generator(value: object) -> bool:
    return is_generator(value) or issubclass(type(value), torch._C.Generator)


def _reachable() -> Iterator[Any]:
    return (node.value for node in ObjectGraph(lambda _: None).walk(CallStack.read().variables))


def _find_held_generators(holders: list[str]) -> Iterator[Any]:
    """Yield the generators in the attributes of those objects of these classes that the caller can reach."""
    for value in _reachable():
        if type(value).__qualname__ in holders:
            yield from (generator for _, generator in _generators_in(value))


def _check_version(saved: Record) -> None:
    if saved["version"] != VERSION:
        raise FormatError(
            f"unsupported record of a loader's generators: expected version {VERSION}, got {saved['version']!r}.",
            hint="Resume with the baftd version that wrote the checkpoint.",
        )


def _without_history(saved: Record) -> set[str]:
    """Return the paths of the generators that have just ended their first pass, given a record between two passes."""
    return (saved["first"].keys() & saved["states"].keys()) - saved["repeats"].keys()


def _initial_digests(saved: Record) -> dict[str, int]:
    """Return the states in which a launch creates the generators without a history, and those of a later loader."""
    first = {path: digest for path, (_, digest) in saved["first"].items()}
    prepared = saved["prepared"]
    later = {path: prepared[path] for path in prepared.keys() & saved["states"].keys() if prepared[path] != first[path]}
    return {path: first[path] for path in _without_history(saved)} | later


def _is_seeded(saved: Record, path: str, generator: Any) -> bool:
    """Return whether the script has evidently seeded a generator for the next pass."""
    has_other_seed = path in saved["first"] and _identify_seed(generator) != saved["first"][path][0]
    return has_other_seed or saved["repeats"].get(path, False)


def _identify_seed(generator: Any) -> int:
    """Return the seed of a `torch.Generator`. Other generators do not keep theirs, so their state stands for it."""
    return generator.initial_seed() if isinstance(generator, torch._C.Generator) else _digest(generator)


def _digest(generator: Any) -> int:
    return xxh3_64_intdigest(get_generator_state(generator))
