"""Save the generators with which a custom loader or sampler draws its order, under any attribute name.

A resume inside a pass returns them to their state at its start, and then runs the sampler again. Between two passes,
the script may seed them for the next one, or switch to another loader, before baftd sees that loader. So each
prepared generator that a pass has used is restored during the set-up. The script then seeds it or not, as before.

Any other generator gets its saved state only if it has the seed of the job's first pass, and the latest pass did not
begin from that seed too. After the first pass, there is no such history. The generators that the script has when it
enters its epoch loop are then restored at that point. Another seed is taken to be that of a new phase.

A trainer gives baftd no turn before the script's hooks. If no generator at `resume()` has the state that the loader's
had at the earlier `resume()`, it is seeded at random, and is restored unless the script has touched it since.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Literal, NamedTuple, TypedDict

import torch

from baft_client.adapter.rng import global_generators
from baft_client.introspect import static_attributes
from baft_torch._data.loader import components, has_state, inner_loader, is_torch_loader, wrapped_samplers
from baft_torch._data.prepared import PreparedGenerators, algorithm_of, is_any_generator, reachable, state_digest
from baft_torch._state.rng import get_generator_state, set_generator_state, unwrap
from baftd.errors import FormatError

__all__ = ["Caller", "Generators", "OrderGenerators", "find_generators"]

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
    initial: dict[str, int]
    """The digest of the latest state that a generator had both at `resume()` and at the start of a pass."""
    names: dict[str, str]
    """The names of those that are prepared."""
    used: dict[str, bytes]
    """By name, the state of each prepared generator that this pass or an earlier one has used."""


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


class OrderGenerators:
    """Follows the generators of one loader, and of those that replace it."""

    def __init__(self, prepared: PreparedGenerators) -> None:
        self._prepared = prepared
        self._initial: dict[str, int] = {}
        self._names: dict[str, str] = {}
        self._used: set[str] = set()
        self._first: dict[str, list[int]] = {}
        self._repeats: dict[str, bool] = {}
        self._early: dict[str, tuple[Any, bytes]] = {}
        """The generators that `restore_early` has restored, each with the state that it had."""
        self._guessed: set[str] = set()
        """The paths for which the pass after the resumed one will show whether the script seeds them."""
        self._is_resumed_pass = False
        self._has_restored = False

    def begin_pass(self, found: Generators, warn: Callable[[str, str], None]) -> Record | None:
        """Note the states with which a pass begins. Return its record, or None if the loader has no generator."""
        before = dict(self._repeats)
        self._names = {}
        for path, generator in (found.own | found.others).items():
            digest = state_digest(generator)
            if path in self._first:
                self._repeats[path] = digest == self._first[path][1]
            else:
                self._first[path] = [_identify_seed(generator), digest]
            if self._prepared.digest_of(generator) == digest:
                self._initial[path] = digest
            if name := self._prepared.name_of(generator):
                self._names[path] = name
                self._used.add(name)
        if not self._is_resumed_pass:
            if any(before.get(path) != self._repeats.get(path) for path in self._guessed):
                warn("dataloader_inexact", _OTHER_ORDER)
            self._guessed = set()
        self._is_resumed_pass = False
        return self._record(found, has_begun=True)

    def follow_replacements(self, found: Generators) -> None:
        """Note which generators the loader has replaced during the pass that has just ended."""
        for path, generator in (found.own | found.others).items():
            if path in self._names:
                self._prepared.replace(self._names[path], generator)

    def end_pass(self, found: Generators) -> Record | None:
        """Return the record between two passes, or None if the loader has no generator."""
        return self._record(found, has_begun=False)

    def _record(self, found: Generators, *, has_begun: bool) -> Record | None:
        if not (found.own or found.others or self._used):
            return None
        generators = found.own if has_begun else found.own | found.others
        return Record(
            version=VERSION,
            has_begun=has_begun,
            states={path: get_generator_state(each) for path, each in generators.items()},
            first=dict(self._first),
            repeats=dict(self._repeats),
            holders=found.holders,
            initial=dict(self._initial),
            names=dict(self._names),
            used=self._prepared.states(sorted(self._used)),
        )

    def rewind(self, saved: Record | None, found: Generators) -> None:
        """Return to the start of a saved pass."""
        if saved is not None:
            _check_version(saved)
            self._load(saved, found.own)

    def restore_prepared(self, saved: Record | None) -> None:
        """Restore the prepared generators that the script has not touched."""
        if saved is not None:
            _check_version(saved)
            self._prepared.restore(saved["used"])
            self._has_restored = True

    def restore_early(self, saved: Record | None) -> None:
        """Restore each generator of which the record cannot say whether the script seeds it, before the script can."""
        if saved is None or saved["has_begun"]:
            return
        _check_version(saved)
        if not (paths := _without_history(saved) - self._early.keys()):
            return
        held = {id(each): each for each in _find_held_generators(saved["holders"])}.values()
        for path in paths:
            unknown = (each for each in held if not self._is_as_saved(saved, path, each))
            alike = [each for each in unknown if state_digest(each) == saved["first"][path][1]]
            if len(alike) == 1:
                self._early[path] = alike[0], get_generator_state(alike[0])
                set_generator_state(alike[0], saved["states"][path])

    def continue_after(self, saved: Record | None, found: Generators, caller: Caller) -> set[str]:
        """Give the generators the state that a saved pass has left. Return the paths of those that the script sets."""
        if saved is None:
            return set()
        _check_version(saved)
        generators = found.own | found.others
        settled = self._confirm_early(saved, generators) | self._settled_in_set_up(saved, generators)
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

    def _settled_in_set_up(self, saved: Record, generators: Mapping[str, Any]) -> set[str]:
        """Return the paths of the generators that have the right state thanks to `restore_prepared`."""
        restored = {path for path, each in generators.items() if self._prepared.is_restored(each)}
        as_saved = {path for path, each in generators.items() if self._is_as_saved(saved, path, each)}
        return as_saved | (restored & _without_history(saved))

    def _is_as_saved(self, saved: Record, path: str, generator: Any) -> bool:
        """Return True if a prepared generator has been restored, or no pass had used it, and it is unchanged since."""
        is_recognized = self._has_restored and self._prepared.has_name(saved["names"].get(path))
        return (is_recognized or self._prepared.is_restored(generator)) and self._prepared.is_untouched(generator)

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
        varying = {path for path, digest in saved["initial"].items() if not self._prepared.had(digest)}
        untouched = {path for path, each in generators.items() if self._prepared.digest_of(each) == state_digest(each)}
        return {path for path in varying & untouched if not saved["repeats"].get(path)}

    def _load(self, saved: Record, generators: Mapping[str, Any]) -> None:
        self._first, self._repeats = dict(saved["first"]), dict(saved["repeats"])
        self._initial = dict(saved["initial"])
        self._names = dict(saved["names"])
        self._used = set(saved["used"])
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
                own[f"{path}.{name}.{algorithm_of(value)}"] = value
    return Generators(own, dict(others), sorted({type(part).__qualname__ for part in parts.values()}))


def _generators_in(part: object) -> Iterator[tuple[str, Any]]:
    for name, value in static_attributes(part).items():
        if is_any_generator(value):
            yield name, value


def _find_held_generators(holders: list[str]) -> Iterator[Any]:
    """Yield the generators in the attributes of those objects of these classes that the caller can reach."""
    for node in reachable():
        if type(node.value).__qualname__ in holders:
            yield from (generator for _, generator in _generators_in(node.value))


def _check_version(saved: Record) -> None:
    if saved["version"] != VERSION:
        raise FormatError(
            f"unsupported record of a loader's generators: expected version {VERSION}, got {saved['version']!r}.",
            hint="Resume with the baftd version that wrote the checkpoint.",
        )


def _without_history(saved: Record) -> set[str]:
    """Return the paths of the generators that have just ended their first pass, given a record between two passes."""
    return (saved["first"].keys() & saved["states"].keys()) - saved["repeats"].keys()


def _is_seeded(saved: Record, path: str, generator: Any) -> bool:
    """Return whether the script has evidently seeded a generator for the next pass."""
    has_other_seed = path in saved["first"] and _identify_seed(generator) != saved["first"][path][0]
    return has_other_seed or saved["repeats"].get(path, False)


def _identify_seed(generator: Any) -> int:
    """Return the seed of a `torch.Generator`. Other generators do not keep theirs, so their state stands for it."""
    return generator.initial_seed() if isinstance(generator, torch._C.Generator) else state_digest(generator)
