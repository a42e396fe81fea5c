"""Select the auxiliary state that survives resharding.

Ranks of the new layout do not correspond to saved ranks, so an RNG state, data position or counter that differs between
the saved ranks has no owner. Values that are byte-identical on all saved ranks are restored. All others keep their
initial values and are reported by name.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from baftd.checkpoint.serialization.state_tree import encode

__all__ = ["SharedState", "all_equal", "select_shared_state"]


@dataclass
class SharedState:
    """Auxiliary state to load after resharding. Values are in their saved form (state trees)."""

    extra: dict[str, Any] = field(default_factory=dict)
    custom: dict[str, Any] = field(default_factory=dict)
    modules: dict[str, Any] = field(default_factory=dict)
    """Extra states of modules, by module name in the new layout."""
    rng: dict[str, Any] = field(default_factory=dict)
    """RNG state in the format of `_rng.capture`, without the generators that are not restored."""
    loader: Mapping[str, Any] | None = None
    keeps_batches_state: bool = False
    """Whether the state of the loader in `ckpt.batches()` is valid."""
    data_mismatch: str = ""
    """Why no loader's state is valid in the new layout, or "" if equal states are."""
    not_carried: tuple[str, ...] = ()
    """Sorted names of what is not restored: "extra.<name>", "modules.<name>", "rng.<generator>", "dataloader"."""
    reasons: dict[str, str] = field(default_factory=dict)
    """A short reason for each name in `not_carried`."""

    def mark_not_carried(self, name: str, reason: str) -> None:
        """Record an item that is not restored, and the reason."""
        self.reasons[name] = reason
        self.not_carried = tuple(sorted(self.reasons))


def all_equal(values: Mapping[int, Any]) -> bool:
    """Return True if the values of all ranks have identical encodings."""
    encoded = iter(values.values())
    first = encode(next(encoded))
    return all(encode(value) == first for value in encoded)


def select_shared_state(
    aux_states: Mapping[int, Mapping[str, Any]],
    *,
    modules: Mapping[str, str],
    saved_modules: Mapping[int, Mapping[str, Any]],
    data_mismatch: str,
    extra_loaders: Collection[str] = (),
) -> SharedState:
    """Split the auxiliary state of all saved ranks into what is restored and what is not.

    Args:
        aux_states: Decoded auxiliary state by rank.
        modules: Live modules that have an extra state, as a map from base name to name.
        saved_modules: Extra states of modules, by rank and base name.
        data_mismatch: Why the saved data position is invalid in the new layout, or "" if it is valid.
        extra_loaders: The names in `extra` whose state is a data position.
    """
    shared = SharedState(data_mismatch=data_mismatch)
    _merge_equal(
        shared, "extra", shared.extra, {rank: aux_state.get("extra", {}) for rank, aux_state in aux_states.items()}
    )
    _merge_equal(
        shared, "custom", shared.custom, {rank: aux_state.get("custom", {}) for rank, aux_state in aux_states.items()}
    )
    states: dict[str, Any] = {}
    wanted = {rank: {k: v for k, v in items.items() if k in modules} for rank, items in saved_modules.items()}
    _merge_equal(shared, "modules", states, wanted)
    shared.modules = {modules[name]: state for name, state in states.items()}
    rng = {rank: dict(aux_state.get("rng", {})) for rank, aux_state in aux_states.items()}
    generators = {rank: items.pop("generators", {}) for rank, items in rng.items()}
    _merge_equal(shared, "rng", shared.rng, rng)
    named: dict[str, Any] = {}
    _merge_equal(shared, "rng", named, generators)
    if named:
        shared.rng["generators"] = named
    loaders = {rank: aux_state["loader"] for rank, aux_state in aux_states.items() if "loader" in aux_state}
    if loaders:
        if not all_equal(loaders):
            shared.mark_not_carried("dataloader", "the value differs between the ranks that saved it")
        elif data_mismatch:
            shared.mark_not_carried("dataloader", data_mismatch)
        else:
            shared.loader = next(iter(loaders.values()))
    for name in extra_loaders:
        if data_mismatch and name in shared.extra:
            del shared.extra[name]
            shared.mark_not_carried(f"extra.{name}", data_mismatch)
    if positions := {rank: each["batches"] for rank, each in aux_states.items() if "batches" in each}:
        own = {rank: [each.get("loader"), each.get("previous_epoch")] for rank, each in positions.items()}
        shared.keeps_batches_state = not data_mismatch and all_equal(own)
    return shared


def _merge_equal(shared: SharedState, kind: str, into: dict[str, Any], items: Mapping[int, Mapping[str, Any]]) -> None:
    """Store each item that is equal on all ranks that saved it in `into`, and mark the others as not carried."""
    for name in dict.fromkeys(name for named in items.values() for name in named):
        values = {rank: named[name] for rank, named in items.items() if name in named}
        if all_equal(values):
            into[name] = next(iter(values.values()))
        else:
            shared.mark_not_carried(f"{kind}.{name}", "the value differs between the ranks that saved it")
