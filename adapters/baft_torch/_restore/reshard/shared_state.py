"""Select the auxiliary state that survives resharding.

Ranks of the new layout do not correspond to saved ranks, so an RNG state, data position or counter that differs between
the saved ranks has no owner. Values that are byte-identical on all saved ranks are restored. All others keep their
initial values and are reported by name.

The attributes of one object may depend on each other, as a queue and its length do, so an object gets none of them if
the saved ranks disagree on one. The exceptions are values such as timers and the last loss.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from baft_client.adapter._requires_grad import decode_changes
from baft_client.restore.checkpoint_reader import SavedShards, split_aux_state
from baft_torch._data.data import saved_positions
from baft_torch._data.libraries import is_elastic
from baft_torch._layout.layout import base_name
from baft_torch._state.changed_attributes import saved_objects
from baft_torch._state.extra import ATTRIBUTE_TENSORS
from baft_torch._state.training_state import TrainingState
from baftd.checkpoint.serialization.state_tree import all_equal
from baftd.telemetry import Logger

__all__ = ["SharedState", "select_attributes", "select_requires_grad", "select_shared_state"]

_DIFFERS = "the value differs between the ranks that saved it"
_LAYOUT = re.compile(r"(?<![a-z])(ranks?|world|replicas?|shards?|partitions?|[cdept]p_(size|degree))(?![a-z])")
"""Names of values that an object may look up when it first runs, and that another layout changes."""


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
    reasons: dict[str, str] = field(default_factory=dict)
    """A short reason for each item that is not restored."""

    @property
    def not_carried(self) -> tuple[str, ...]:
        """Sorted names of what is not restored: "extra.<name>", "modules.<name>", "rng.<generator>", "dataloader"."""
        return tuple(sorted(self.reasons))

    def log_not_carried(self, log: Logger, shards: SavedShards, *, rank: int, world: int) -> None:
        """Log what is not restored, in one event for each reason. `rank` and `world` are those of this run."""
        reasons = defaultdict(list)
        for name in self.not_carried:
            reasons[self.reasons[name]].append(name)
        for why, names in reasons.items():
            # Every rank finds the same items, so only rank 0 warns. Module states are the exception: they vary by rank.
            shared = rank != 0 and not any(name.startswith(("modules.", "attributes.")) for name in names)
            (log.info if shared else log.warning)(
                "not_carried",
                step=shards.step,
                names=",".join(names),
                note=f"not restored when resharding from {shards.world} to {world} ranks: {why}",
            )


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

    def carry(kind: str, items: Mapping[int, Mapping[str, Any]]) -> dict[str, Any]:
        carried, lost = split_aux_state(items, allow_missing=True)  # pipeline stages save different items
        shared.reasons.update({f"{kind}.{name}": _DIFFERS for name in lost})
        return carried

    extra = {rank: dict(each.get("extra", {})) for rank, each in aux_states.items()}
    for values in extra.values():
        values.pop(ATTRIBUTE_TENSORS, None)  # `select_attributes` decides by object
    shared.extra = carry("extra", extra)
    shared.custom = carry("custom", {rank: each.get("custom", {}) for rank, each in aux_states.items()})
    wanted = {rank: {k: v for k, v in items.items() if k in modules} for rank, items in saved_modules.items()}
    shared.modules = {modules[name]: state for name, state in carry("modules", wanted).items()}
    rng = {rank: dict(aux_state.get("rng", {})) for rank, aux_state in aux_states.items()}
    generators = {rank: items.pop("generators", {}) for rank, items in rng.items()}
    shared.rng = carry("rng", rng)
    if named := carry("rng", generators):
        shared.rng["generators"] = named
    if loaders := [each["loader"] for each in aux_states.values() if "loader" in each]:
        reason = data_mismatch if all_equal(loaders) else _DIFFERS
        if reason and not is_elastic(loaders[0].get("position")):
            shared.reasons["dataloader"] = reason
        else:
            shared.loader = loaders[0]
    for name in extra_loaders:
        if data_mismatch and name in shared.extra and not is_elastic(shared.extra[name]):
            del shared.extra[name]
            shared.reasons[f"extra.{name}"] = data_mismatch
    own_states = defaultdict(list)
    for aux_state in aux_states.values():
        for loader_name, entries in saved_positions(aux_state).items():
            own_states[loader_name].append([entries["batches"].get(key) for key in ("loader", "previous_epoch")])
    if own_states:
        shared.keeps_batches_state = not data_mismatch and all(map(all_equal, own_states.values()))
    return shared


def select_requires_grad(aux_states: Sequence[Mapping[str, Any]], state: TrainingState) -> dict[str, bool]:
    """Return the saved flags of this rank's parameters, whichever ranks and stages have saved them."""
    records = dict.fromkeys((each.get("requires_grad"), tuple(each.get("stages", ()))) for each in aux_states)
    saved = {
        base_name(name, stages): flag for record, stages in records for name, flag in decode_changes(record).items()
    }
    names = {name: base_name(name, state.stages) for name in state.named_parameters()}
    return {name: saved[base] for name, base in names.items() if base in saved}


def select_attributes(
    aux_states: Mapping[int, Mapping[str, Any]],
    names: Collection[str],
    stages: Collection[int],
    is_separable: Callable[[str, str], bool],
) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the saved attributes for the objects that have these `names` now, and a reason for each omission."""
    by_name: dict[str, dict[int, Any]] = defaultdict(dict)
    for rank, aux_state in aux_states.items():
        for name, patches in saved_objects(aux_state).items():
            by_name[base_name(f"{name}.", aux_state.get("stages", ()))][rank] = patches
    carried, reasons = {}, {}
    for name in names:
        if not (saved := by_name.get(base_name(f"{name}.", stages))):
            continue
        equal, differing = split_aux_state(saved)
        if any(map(_LAYOUT.search, equal)):
            reasons[name] = "one of the object's attributes may describe the old layout"
        elif all(is_separable(name, key) for key in differing):
            carried[name] = equal
            reasons |= {f"{name}.{key}": _DIFFERS for key in differing}
        else:
            reasons[name] = "the object's attributes differ between the ranks that saved them"
    return carried, reasons
