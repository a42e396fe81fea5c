"""Index the state of all saved ranks by base name, for resharding.

A tensor's name can differ between layouts in two irrelevant ways: the pipeline stage prefix that the adapter adds, and
the index of the optimizer that held the parameter. The base name omits both. One `SavedParam` combines what all ranks
and optimizers saved for a parameter.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from baft_client.restore.checkpoint_reader import SavedShards
from baft_torch._layout.layout import base_name, tensor_name, unregistered_chunks
from baft_torch._restore.optimizers import owner_of
from baft_torch._state.aux_state import KIND
from baft_torch._state.optimizers import map_references
from baftd.checkpoint.planning.reshard import Problem, SavedSet, SavedTensor
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.serialization.state_tree import encode
from baftd.checkpoint.sharding.ranges import intersection
from baftd.errors import FormatError
from baftd.formats.tensor_subclasses import Description, decode_subclasses

__all__ = ["SavedGroup", "SavedParam", "SavedState", "format_ranks"]

_UNNAMED = re.compile(r"group\d+\.\d+")
"""Matches a parameter that no attached module owns, which is named by its position in the optimizer."""


@dataclass(frozen=True)
class SavedGroup:
    """The optimizer parameter group that held a parameter on one saved rank."""

    rank: int
    optimizer: int
    group: int
    kind: str
    """The optimizer's class name, or that of the local optimizer for ZeroRedundancyOptimizer."""
    options: Mapping[str, Any]
    """The group's saved options."""

    def __str__(self) -> str:
        return f"rank {self.rank}, optimizer {self.optimizer}, group {self.group}"


@dataclass
class SavedParam:
    """A parameter and its optimizer state, combined from all ranks that saved it under one name."""

    name: str
    """The saved name, without "model."."""
    base: str
    groups: list[SavedGroup] = field(default_factory=list)
    keys: dict[str, str] = field(default_factory=dict)
    """Maps the key of each state tensor ("exp_avg", "buf.0") to its base name."""
    saved_names: dict[str, str] = field(default_factory=dict)
    """Maps the same keys to the name that the first rank saved."""
    placement_overrides: dict[str, Mapping[str, Any]] = field(default_factory=dict)
    """By key, how a tensor's placement differs from its parameter's (see `_optimizers.placement_of`)."""
    local: dict[str, bool] = field(default_factory=dict)
    """By key, True if every rank saved a plain tensor with the local shape and sharding of a DTensor parameter."""
    non_tensors: dict[Any, dict[int, Any]] = field(default_factory=dict)
    """Non-tensor state by key and rank. References contain the key of the tensor."""
    subclasses: dict[str, dict[int, Description]] = field(default_factory=dict)
    """The state that was saved as its inner tensors, by key and rank."""


class SavedState:
    """The tensors, optimizers and auxiliary state of all saved ranks."""

    def __init__(
        self, shards: SavedShards, aux_states: Mapping[int, Mapping[str, Any]], *, exact: bool = False
    ) -> None:
        """Index the saved state.

        Args:
            shards: The shards of all saved ranks.
            aux_states: Decoded auxiliary state by rank.
            exact: True if both layouts have the same pipeline stages. Among names that differ only in the stage, the
                exact match is then used.

        Raises:
            FormatError: The saved optimizer descriptions are malformed.
        """
        self.shards = shards
        self.aux_states = aux_states
        self.exact = exact
        self.opaque_optimizers: list[str] = []
        """Descriptions of the optimizers that were saved opaquely."""
        self.subclasses: dict[str, dict[int, Description]] = {}
        """The weights and buffers that were saved as their inner tensors, by rank, under their names and base names."""
        self._bases: dict[str, str] = {}
        self._params: dict[str, dict[str, SavedParam]] = {}
        self._local: list[tuple[int, int, SavedParam, str, str]] = []
        """(rank, entry index, parameter, key, parameter name) of entries that may be sharded like their parameter."""
        self._owners: dict[str, str] = {}
        """Maps the base name of a state tensor to that of its parameter."""
        self._blockers: dict[str, str] | None = None
        self._tied: dict[str, set[str]] = {}
        """Maps the base name of a parameter to the other names of the same tensor."""
        self._equal: set[str] = set()
        """Names of unregistered shards whose overlapping ranges are equal on all saved ranks."""
        if any(_has_derived_ranges(aux_state, rank) for rank, aux_state in aux_states.items()):
            self.tensors = self._index_all_entries()
        else:
            for rank in self._distinct_ranks():
                self._read_rank(rank, aux_states[rank])
            self.tensors = shards.saved(base=self.base, exact=exact)

    def base(self, name: str) -> str:
        """Return the base name for a saved name. A base name maps to itself."""
        return self._bases.get(name, name)

    def other_names(self, name: str) -> set[str]:
        """Return the base names of all aliases of the saved tensors with this base name."""
        holders = self.tensors.holders(name)
        return {self.base(n) for holder in holders for n in (holder.entry.name, *holder.entry.aliases)}

    def wanted_name(self, name: str, base: str) -> str:
        """Return the name to look up in the checkpoint for a live tensor."""
        return name if self.exact and name in self._bases else base

    def params(self, name: str, base: str) -> list[SavedParam]:
        """Return the saved state of a parameter. `name` is its live name without "model."."""
        found = self._params.get(base, {})
        return [found[name]] if self.exact and name in found else list(found.values())

    def tied(self, base: str, others: Iterable[str]) -> list[str]:
        """Return the parameter's other base names that a saved optimizer held.

        The candidates are its live aliases (`others`) and the aliases that the saved ranks recorded.
        """
        names = dict.fromkeys((*others, *sorted(self._tied.get(base, ()))))
        return [name for name in names if name != base and name in self._params]

    def are_equal(self, a: str, b: str) -> bool:
        """Return True if two base names refer to the same tensor or to byte-identical tensors.

        Return False if the saved ranks disagree about either of them.
        """
        one, other = self.tensors.look_up(a), self.tensors.look_up(b)
        if isinstance(one, Problem) or isinstance(other, Problem):
            return False
        if (one.dtype, one.shape) != (other.dtype, other.shape):
            return False
        for part in one.parts:
            for peer in other.near(part.box):
                box = intersection(part.box, peer.box)
                if box is None or peer.holders[0] in part.holders:
                    continue
                if not self.shards.same_bytes(part.holders[0], peer.holders[0], box):
                    return False
        return True

    def has_differing_replicas(self) -> bool:
        """Return True if data-parallel ranks saved different weights or optimizer state. Plan the reads first."""
        own = {self.base(name) for aux in self.aux_states.values() for name in aux.get("own_replicas", "").splitlines()}
        if self.tensors.differing:
            return True
        return any(isinstance(self.tensors.look_up(name), Problem) for name in own.intersection(self.tensors.names()))

    def was_sharded(self, name: str) -> bool:
        """Return True if the parameter of an optimizer state tensor was sharded when it was saved."""
        owner = self._owners.get(self._bases.get(name, name), "")
        return any(
            holder.entry.ranges is not None and holder.entry.shape != holder.entry.global_shape
            for holder in self.tensors.holders(tensor_name(owner, self._bases))
        )

    def base_of(self, name: str, rank: int) -> str:
        """Return the base name of a model tensor or module that `rank` saved."""
        return base_name(name, self.aux_states[rank].get("stages", ()))

    def reshard_blocker(self, base: str) -> str:
        """Return why a saved tensor cannot be resharded regardless of its contents, or "" if it can."""
        if self._blockers is None:
            self._blockers = {}
            for rank, aux in self.aux_states.items():
                for name, reason in aux.get("not_transferable", {}).items():
                    if name in self._equal:
                        continue
                    message = f"tensor {name!r} of rank {rank} cannot be resharded: {reason}"
                    self._blockers.setdefault(self.base(name), message)
        return self._blockers.get(base, "")

    def broadcast_buffers(self) -> dict[str, set[int]]:
        """Map the base name of each buffer that DistributedDataParallel broadcasts to the ranks that recorded this."""
        found: dict[str, set[int]] = {}
        for rank, aux_state in self.aux_states.items():
            for name in aux_state.get("broadcast_buffers", ()):
                found.setdefault(self.base_of(name, rank), set()).add(rank)
        return found

    # ------------------------------------------------------------ reading

    def _distinct_ranks(self) -> Iterable[int]:
        """Return the first of each set of ranks with equal names and optimizers. The others add nothing to it."""
        first_ranks: dict[object, int] = {}
        for rank, aux_state in self.aux_states.items():
            described = [aux_state.get("stages"), aux_state.get("optimizers"), decode_subclasses(aux_state)]
            first_ranks.setdefault((self.shards.name_set(rank), encode(described)), rank)
        return first_ranks.values()

    def _index_all_entries(self) -> SavedSet:
        """Index every rank, and add the ranges that its entries lack. This parses all headers, which is slow."""
        entries = {rank: self._read_rank(rank, aux) for rank, aux in self.aux_states.items()}
        self._promote_equal_shards(entries)
        for rank, index, param, key, param_name in self._local:
            if param.local[key] and param_name not in self._equal:
                self._copy_param_ranges(entries[rank], index, param_name)
        return SavedSet.of(
            entries, self.shards.same_bytes, base=self.base, exact=self.exact, compare_stable=True, sample_overlaps=True
        )

    def _read_rank(self, rank: int, aux_state: Mapping[str, Any]) -> list[tuple[str, TensorEntry]]:
        """Index one rank's state, and return its (stored name, entry) pairs."""
        optimizers = optimizers_of(aux_state, rank)
        stages = aux_state.get("stages", ())
        names = [{name for group in each["params"] for name in group} for each in optimizers]
        for i, optimizer in enumerate(optimizers):
            if optimizer.get("wrapper") != "stateless":
                self._read_optimizer(rank, i, optimizer, stages)
        for name, description in decode_subclasses(aux_state).items():
            number = _optimizer_of(name)
            prefix = f"optim.{number}."
            if number is None or number >= len(names) or (owner := owner_of(name, prefix, names[number])) is None:
                for key in (name, base_name(name, stages)):
                    self.subclasses.setdefault(key, {})[rank] = description
                continue
            param, key = self._param(owner, number, stages), name[len(prefix) + len(owner) + 1 :]
            param.subclasses.setdefault(key, {})[rank] = description
            param.placement_overrides[key] = optimizers[number].get("odd", {}).get(name, {})
        found = list(self.shards.entries(rank).items())
        for index, (_, entry) in enumerate(found):
            for name in (entry.name, *entry.aliases):
                number = _optimizer_of(name)
                if number is None or number >= len(optimizers):
                    self._bases[name] = base_name(name, stages)
                    continue
                prefix = f"optim.{number}."
                owner = owner_of(name, prefix, names[number])
                if owner is None:  # a parameter that no attached module owns
                    self._bases[name] = name
                    continue
                key = name[len(prefix) + len(owner) + 1 :]
                param = self._param(owner, number, stages)
                self._bases[name] = param.keys[key] = f"optim.{param.base}.{key}"
                param.saved_names.setdefault(key, name)
                self._owners[param.keys[key]] = param.base
                override = optimizers[number].get("odd", {}).get(name, {})
                if override:
                    param.placement_overrides[key] = override
                param.local[key] = param.local.get(key, True) and bool(override.get("plain"))
                if override.get("plain"):
                    self._local.append((rank, index, param, key, tensor_name(owner, self._bases)))
            if entry.aliases and _optimizer_of(entry.name) is None:
                all_names = [base_name(n, stages).removeprefix("model.") for n in (entry.name, *entry.aliases)]
                for name in all_names:
                    self._tied.setdefault(name, set()).update(all_names)
        return found

    def _promote_equal_shards(self, entries: Mapping[int, list[tuple[str, TensorEntry]]]) -> None:
        """Add ranges to entries that were saved as rank-local only because their names might not be global.

        Such shards form one global tensor if all overlapping elements are equal, which can only be checked at load
        time.
        """
        parts = {rank: unregistered_chunks(aux) for rank, aux in self.aux_states.items()}
        found: dict[str, list[tuple[int, int]]] = {name: [] for each in parts.values() for name in each}
        for rank, saved in entries.items():
            for index, (_, entry) in enumerate(saved):
                if entry.name in found:
                    found[entry.name].append((rank, index))
        for name, locations in found.items():
            candidates = [_as_shard(entries[rank][index], parts[rank], rank) for rank, index in locations]
            shards = [each for each in candidates if each is not None]
            if len(shards) == len(candidates) and self._overlaps_match(shards):
                self._equal.add(name)
                for (rank, index), each in zip(locations, shards, strict=True):
                    entries[rank][index] = (each.stored_name, each.entry)

    def _overlaps_match(self, parts: Iterable[SavedTensor]) -> bool:
        """Return True if shards with the same name can form one tensor: their overlaps are byte-identical."""
        seen: list[SavedTensor] = []
        for part in parts:
            for other in seen:
                if (part.entry.dtype, part.entry.global_shape) != (other.entry.dtype, other.entry.global_shape):
                    return False
                box = intersection(part.entry.ranges or (), other.entry.ranges or ())
                if box is not None and not self.shards.same_bytes(other, part, box):
                    return False
            if all(part.entry.ranges != other.entry.ranges for other in seen):
                seen.append(part)
        return True

    @staticmethod
    def _copy_param_ranges(entries: list[tuple[str, TensorEntry]], index: int, param_name: str) -> None:
        """Give an entry the ranges of the same rank's parameter `param_name`, if their local shapes are equal."""
        stored, entry = entries[index]
        param = next((e for _, e in entries if param_name in (e.name, *e.aliases)), None)
        if entry.ranges is None and param is not None and param.ranges is not None and param.shape == entry.shape:
            entries[index] = (stored, replace(entry, global_shape=param.global_shape, ranges=param.ranges))

    def _read_optimizer(self, rank: int, number: int, optimizer: Mapping[str, Any], stages: Iterable[int]) -> None:
        if "whole" in optimizer:
            self.opaque_optimizers.append(f"optimizer {number} of rank {rank} ({optimizer['class']})")
            return
        for g, (names, options) in enumerate(zip(optimizer["params"], optimizer["groups"], strict=True)):
            for name in names:
                group = SavedGroup(rank, number, g, optimizer.get("inner", optimizer["class"]), options)
                self._param(name, number, stages).groups.append(group)
        prefix = f"optim.{number}."
        for name, others in optimizer.get("other", {}).items():
            param = self._param(name, number, stages)
            for key, value in others.items():
                param.non_tensors.setdefault(key, {})[rank] = _relative_references(value, f"{prefix}{name}.")

    def _param(self, name: str, number: int, stages: Iterable[int]) -> SavedParam:
        base = param_base(name, number, tuple(stages))
        return self._params.setdefault(base, {}).setdefault(name, SavedParam(name, base))


def _has_derived_ranges(aux_state: Mapping[str, Any], rank: int) -> bool:
    """Return True if a rank saved tensors as rank-local that may be parts of global ones."""
    overrides = (override for each in optimizers_of(aux_state, rank) for override in each.get("odd", {}).values())
    return bool(unregistered_chunks(aux_state)) or any(override.get("plain") for override in overrides)


def _as_shard(saved: tuple[str, TensorEntry], parts: Mapping[str, Any], rank: int) -> SavedTensor | None:
    """Return a rank-local tensor with the range that its rank recorded, or None unless there is exactly one."""
    stored, entry = saved
    shape, boxes = parts.get(entry.name, ((), ()))
    ranges = tuple((int(start), int(stop)) for start, stop in boxes[0]) if len(boxes) == 1 else ()
    if entry.ranges is not None or len(ranges) != len(shape) or not shape:
        return None
    if tuple(stop - start for start, stop in ranges) != entry.shape:
        return None  # an expanded tensor is saved with fewer elements than its shape implies
    return SavedTensor(rank, stored, replace(entry, global_shape=tuple(map(int, shape)), ranges=ranges))


def param_base(name: str, number: int, stages: tuple[int, ...]) -> str:
    """Return the base name of a parameter of optimizer `number`."""
    return f"{number}.{name}" if _UNNAMED.fullmatch(name) else base_name(name, stages)


def optimizers_of(aux_state: Mapping[str, Any], rank: int) -> list[Mapping[str, Any]]:
    """Return the optimizer descriptions in a rank's auxiliary state."""
    found = aux_state.get("optimizers", [])
    if not isinstance(found, list) or not all(isinstance(each, dict) for each in found):
        raise FormatError(f"the auxiliary state of rank {rank} has no valid list of optimizers.")
    return found


def format_ranks(ranks: Iterable[int]) -> str:
    """Format ranks for a message, listing at most eight."""
    ordered = sorted(set(ranks))
    some = ", ".join(map(str, ordered[:8])) + (f" and {len(ordered) - 8} more" if len(ordered) > 8 else "")
    return f"rank {some}" if len(ordered) == 1 else f"ranks {some}"


def _optimizer_of(name: str) -> int | None:
    parts = name.split(".", 2)
    return int(parts[1]) if len(parts) == 3 and parts[0] == "optim" and parts[1].isdigit() else None


def _relative_references(value: object, prefix: str) -> object:
    """Return `value` with the full name in each tensor reference replaced by the tensor's key."""
    return map_references(value, lambda name: {KIND: "reference", "value": str(name).removeprefix(prefix)})
