"""Compare a rank's own shard with the live models and optimizers, without modifying either.

The result decides whether the shard can be loaded as it is. Under `resume(reshard=True)`, any mismatch on any rank
leads to resharding. Otherwise they are all reported in one error.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from baft_torch._layout.layout import unregistered_chunks
from baft_torch._restore.model_tensors import model_items, model_subclasses
from baft_torch._restore.optimizers import owner_of
from baft_torch._restore.shard_tensors import (
    SavedChunks,
    ShardTensors,
)
from baft_torch._restore.subclasses import rebuild_problems, wrapper_differences
from baft_torch._state.subclasses import flatten_if_wrapper
from baft_torch._state.torchrec_tables import FUSED_PREFIX
from baft_torch._state.training_state import TensorItem, TrainingState
from baftd.errors import FormatError

__all__ = ["find_mismatches"]


def find_mismatches(saved: ShardTensors, state: TrainingState, aux_state: Mapping[str, Any]) -> list[str]:
    """Return a message for each mismatch that prevents loading without resharding. `state` must be up to date."""
    live = model_items(state)
    return (
        _subclass_differences(saved, state)
        + _model_differences(saved, live, state)
        + _unregistered_shard_differences(saved, live, unregistered_chunks(aux_state))
        + _optimizer_differences(aux_state.get("optimizers", []), state)
    )


def _subclass_differences(saved: ShardTensors, state: TrainingState) -> list[str]:
    found: list[str] = []
    live = model_subclasses(state)
    for name in sorted(live.keys() & saved.subclasses.keys()):
        found += wrapper_differences(live[name], saved.subclasses[name])
        # The inner tensors may be rank-local, and have the same shapes on a different mesh.
        was, now = ((each["shape"], each.get("shard")) for each in (saved.subclasses[name], state.descriptions[name]))
        # Up to 0.4.0, a tensor that is declared "own" was saved without its ranges.
        is_own = state.models.layout.declared(name, live[name].tensor) == "own"
        if was != now and not (is_own and was == (now[0], None)):
            found.append(f"{name} was saved with shape and ranges {was} but now has {now}")
    for tree in state.optimizers:
        params = dict(tree.params)
        for name, description in saved.subclasses.items():
            if name not in live and (owner := owner_of(name, tree.prefix, params)) is not None:
                found += rebuild_problems(name, description, flatten_if_wrapper(params[owner]))
    return list(dict.fromkeys(found))


def _model_differences(saved: ShardTensors, live: Mapping[str, TensorItem], state: TrainingState) -> list[str]:
    found: list[str] = []
    prefixes = tuple(tree.prefix for tree in state.optimizers) or ("optim.",)
    for name in sorted(set(saved.tensors) - set(live)):
        if name.startswith("optim.") and not name.startswith((*prefixes, FUSED_PREFIX)):
            continue  # belongs to an unattached optimizer, which is reported once by count
        if name.startswith(FUSED_PREFIX) or not name.startswith(prefixes):
            found.append(f"{name} was saved but is not in the model")
    for name in sorted(set(live) - set(saved.tensors)):
        found.append(f"{name} is in the model but was not saved")
    for name in sorted(set(live) & set(saved.tensors)):
        found += _tensor_differences(name, saved.tensors[name], live[name])
    return found


def _tensor_differences(name: str, rows: SavedChunks, item: TensorItem) -> list[str]:
    saved, live = rows.first, item.entry
    if saved.dtype != live.dtype:
        return [f"{name} was saved as {saved.dtype} but is now {live.dtype}"]
    saved_shape, live_shape = saved.global_shape, live.global_shape
    if saved_shape is not None and live_shape is not None and saved_shape != live_shape:
        return [f"{name} was saved with shape {list(saved_shape)} but now has {list(live_shape)}"]
    if len(rows.entries) > 1 or len(item.siblings) > 1:
        saved_ranges = [entry.ranges for _, entry in rows.entries]
        live_ranges = sorted(chunk.box for chunk in item.spec.chunks)
        if saved_ranges != live_ranges or item.spec.flat is not None:
            return [f"{name} was saved with ranges {saved_ranges} but now has {live_ranges}"]
        return []
    if saved.shape != live.shape:
        scope = " on this rank" if saved_shape is not None else ""
        return [f"{name} was saved with shape {list(saved.shape)}{scope} but now has {list(live.shape)}"]
    if saved.ranges is not None and live.ranges is not None and saved.ranges != live.ranges:
        return [f"{name} was saved with range {list(saved.ranges)} but now has {list(live.ranges)}"]
    return []


def _unregistered_shard_differences(
    saved: ShardTensors, live: Mapping[str, TensorItem], parts: Mapping[str, Any]
) -> list[str]:
    """Compare the ranges of shards that are rank-local in the checkpoint or in this run.

    Their entries have no ranges, and on a different mesh of the same size a rank may hold a different shard of the same
    shape.
    """
    found: list[str] = []
    for name in sorted(set(live) & set(saved.tensors)):
        rows, spec = saved.tensors[name], live[name].spec
        previous = parts.get(rows.first.name)
        if previous is None and not spec.registered and spec.is_sharded and rows.first.global_shape is not None:
            boxes = [[list(span) for span in entry.ranges or ()] for _, entry in rows.entries]
            previous = [list(rows.first.global_shape), boxes]
        if previous is not None and not spec.problem and spec.flat is None and previous != spec.serialized_chunks:
            found.append(
                f"{name} was saved with ranges {previous[1]} of {previous[0]} "
                f"but now has {spec.serialized_chunks[1]} of {spec.serialized_chunks[0]}"
            )
    return found


def _optimizer_differences(trees: Any, state: TrainingState) -> list[str]:
    if not isinstance(trees, list) or not all(isinstance(each, dict) for each in trees):
        raise FormatError("the auxiliary state has no valid list of optimizers.")
    # Older checkpoints have only the optimizers that were passed to attach(), not further ones inside them.
    given = [tree.attached_as for tree in state.optimizers if tree.attached_as]
    older = [each.get("class") for each in trees if "wrapper" not in each] == given and len(trees) == len(given)
    if len(trees) != len(state.optimizers) and not older:
        return [f"{len(trees)} optimizers were saved but {len(state.optimizers)} are attached"]
    found: list[str] = []
    for tree, saved in zip(state.optimizers, trees, strict=False):
        what = f"optimizer {tree.index}"
        kind = type(tree.optimizer).__name__
        if saved["class"] not in (kind, tree.attached_as):
            found.append(f"{what} was {saved['class']} but is now {kind}")
        groups = len(tree.optimizer.param_groups)
        if len(saved["groups"]) != groups:
            found.append(f"{what} had {len(saved['groups'])} parameter groups but now has {groups}")
        saved_names = {name for group in saved["params"] for name in group}
        live_names = {name for name, _ in tree.params}
        found += [f"{what} no longer has the saved parameter {name}" for name in sorted(saved_names - live_names)]
        found += [
            f"{what} has the parameter {name}, which was not saved with it" for name in sorted(live_names - saved_names)
        ]
        if saved_names == live_names and len(saved["groups"]) == groups:
            found += _moved_between_groups(what, tree.group_param_names, saved["params"])
    return found


def _moved_between_groups(what: str, now: Sequence[Sequence[str]], was: Sequence[Sequence[str]]) -> list[str]:
    """Report parameters that moved to another group, and would therefore load that group's options."""
    group_of = {name: g for g, names in enumerate(was) for name in names}
    return [
        f"{what} has the parameter {name} in group {g}, but it was saved in group {group_of[name]}"
        for g, names in enumerate(now)
        for name in names
        if group_of[name] != g
    ]
