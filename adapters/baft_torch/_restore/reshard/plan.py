"""Load a checkpoint that was saved with a different layout into live models and optimizers.

The live tensors define the target layout. With the shards of all saved ranks open, `baftd.checkpoint.planning.reshard`
computes which bytes each tensor needs. Only those are copied, directly into the tensor if it is contiguous host memory.
Tensors are matched by base name (`saved_state`), and optimizer state by the base name of its parameter. Auxiliary
state is restored if it is identical on all saved ranks (`shared_state`).

The whole load is planned first, so all mismatches are reported together and before any tensor is modified.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from baft_client.restore.checkpoint_reader import SavedShards
from baft_torch._device.tensors import is_dtensor
from baft_torch._dist.flag_reducer import FlagReducer
from baft_torch._layout.layout import base_name
from baft_torch._layout.layout import unsharded as unsharded_spec
from baft_torch._restore.model_tensors import model_items, model_subclasses
from baft_torch._restore.reshard.optimizers import OptimizerPlan, plan_optimizer
from baft_torch._restore.reshard.saved_state import SavedState, format_ranks
from baft_torch._restore.reshard.shared_state import SharedState, select_shared_state
from baft_torch._restore.reshard.targets import Target
from baft_torch._restore.subclasses import load_context, wrapper_differences
from baft_torch._state.aux_state import from_tree
from baft_torch._state.extra import OWN_VALUES
from baft_torch._state.subclasses import FlatTensor
from baft_torch._state.training_state import TensorItem, TrainingState
from baftd.checkpoint.planning.reshard import find_reads
from baftd.checkpoint.planning.tensor_index import DIFFERING_REPLICAS_HINT
from baftd.checkpoint.sharding.ranges import full_box
from baftd.errors import ModelMismatch
from baftd.formats.tensor_subclasses import Description

__all__ = ["ReshardPlan", "plan_reshard"]

MAX_LISTED = 20
"""Maximum number of mismatches listed in one error. The rest are only counted."""


@dataclass
class ReshardPlan:
    """Everything that one rank of the new layout loads, determined before any tensor is modified."""

    shards: SavedShards
    saved: SavedState
    tensors: list[Target] = field(default_factory=list)
    """The parameters and buffers of the models."""
    contexts: list[tuple[FlatTensor, Description]] = field(default_factory=list)
    """Those that are wrapper subclasses, and how they were saved."""
    trees: list[OptimizerPlan] = field(default_factory=list)
    common: SharedState = field(default_factory=SharedState)
    tied: set[str] = field(default_factory=set)
    """Base names of saved tensors that duplicate a loaded tensor."""
    notes: list[str] = field(default_factory=list)
    """Messages for the user about choices that the plan made."""
    hint: str = ""
    """Advice specific to the mismatches found, appended to the general hint."""

    def apply(self, state: TrainingState) -> None:
        """Load the planned data into `state`. Raise VerificationFailed on a digest mismatch."""
        self.shards.prefetch(fill for target in _targets(self) for fill in target.fills)
        for target in self.tensors:
            target.fill(self.shards)
        for flat, description in self.contexts:
            load_context(flat, description)
        for tree in self.trees:
            tree.apply(self.shards)
        state.models.set_extra_states(from_tree(self.common.modules))
        state.rebuild()


def plan_reshard(
    shards: SavedShards,
    aux_states: Mapping[int, Mapping[str, Any]],
    state: TrainingState,
    *,
    rank: int,
    extra: Collection[str] = (),
    extra_loaders: Collection[str] = (),
    loader: bool = False,
    reducer: FlagReducer | None = None,
) -> ReshardPlan:
    """Compare the saved state with the live state, and plan the reads.

    Args:
        shards: The shards of all saved ranks.
        aux_states: Their decoded auxiliary state, by rank.
        state: The live models and optimizers.
        rank: This process's rank in the new layout.
        extra: The names in `attach(extra=)`, without generators.
        extra_loaders: Those of them whose state is a data position.
        loader: Whether a data loader is attached.
        reducer: Used to check that some rank loads each saved tensor. None skips the check.

    Raises:
        ModelMismatch: The states differ. The message lists up to 20 mismatches with tensor, rank and range.
        FormatError: The auxiliary state is malformed.
        TryAgain: Another rank failed before the cross-rank check.
    """
    state.rebuild_if_stale()
    saved = SavedState(shards, aux_states, exact=_same_stages(aux_states, state))
    plan = ReshardPlan(shards, saved)
    problems = [f"{what} was saved as opaque state, which cannot be resharded" for what in saved.opaque_optimizers[:4]]
    problems += _plan_contexts(plan, state) + _plan_model(plan, state)
    is_imported = bool(aux_states[0].get("imported"))
    if is_imported and state.optimizers and not any(each["optimizers"] for each in aux_states.values()):
        plan.notes.append("the imported checkpoint has only weights, so the optimizer keeps its initial state")
    elif not saved.opaque_optimizers:
        for tree in state.optimizers:
            if tree.is_wrapper:  # a stateless one needs nothing; a stateful one is reported below
                continue
            planned, tree_problems = plan_optimizer(saved, state, tree)
            plan.trees.append(planned)
            problems += tree_problems
    problems += _plan_reads(plan, rank)
    problems += _plan_aux_state(plan, aux_states, state, extra, extra_loaders, loader and not is_imported)
    if loader and is_imported:
        plan.common.reasons["dataloader"] = "an imported checkpoint has no data position"
    problems += _find_unclaimed(plan, reducer, failed=bool(problems))
    if problems:
        error = _mismatch(problems, shards, rank, plan.hint)
        if saved.has_differing_replicas():
            error.hint = DIFFERING_REPLICAS_HINT + plan.hint
        if is_imported:
            error.hint = (
                "This step was imported, so baft_torch.attach() needs the model and optimizer that saved it, and the "
                "names in extra= that `baftd import --extra` was given. Otherwise, and with a trainer's integration, "
                "use a new job name and load the original checkpoint in the script: see resume(initial_step=)."
            )
        raise error
    return plan


def _mismatch(problems: Sequence[str], shards: SavedShards, rank: int, hint: str) -> ModelMismatch:
    problems = list(dict.fromkeys(problems))
    more = f"; and {len(problems) - MAX_LISTED} more" if len(problems) > MAX_LISTED else ""
    ranks = "1 rank" if shards.world == 1 else f"{shards.world} ranks"
    return ModelMismatch(
        f"cannot reshard step {shards.step}, saved by {ranks}, for rank {rank} of this layout: "
        f"{'; '.join(problems[:MAX_LISTED])}{more}.",
        hint="Only the layout of the model and optimizers may differ from the checkpoint. If each pipeline stage "
        "numbers its layers from 0, give them global names with attach(names=...). Plain tensors that are "
        "replicated or sharded must be described with attach(parallel=...) or attach(layout=...) when they are "
        f"saved; to add this now, resume in the old layout with that argument and run one step.{hint}",
    )


def _same_stages(aux_states: Mapping[int, Mapping[str, Any]], state: TrainingState) -> bool:
    """Return True if both layouts have the same number of pipeline stages."""
    stages = {stage for aux_state in aux_states.values() for stage in aux_state.get("stages", ())}
    return bool(stages) and len(stages) == state.stage_count


# ---------------------------------------------------------------- model tensors


def _plan_model(plan: ReshardPlan, state: TrainingState) -> list[str]:
    problems: list[str] = []
    buffers = {named.name for named in state.models.buffers()}
    broadcast = plan.saved.broadcast_buffers()
    done: set[int] = set()
    chosen: dict[str, list[str]] = {}
    for name, item in model_items(state).items():
        if id(item) in done:
            continue
        done.add(id(item))
        reason = plan.saved.reshard_blocker(item.base)
        if item.spec.problem or reason:
            problems.append(reason or f"tensor {name!r} cannot be resharded: {item.spec.problem}")
            continue
        source: int | None = None
        if name in buffers:
            source, why = _source_of_buffer(plan, item, broadcast.get(item.base, set()))
            if source is None and why:
                problems.append(why)
                continue
            if source is not None:
                chosen.setdefault(f"using the values of the first replica (rank {source}), {why}", []).append(name)
        plan.tensors.append(_live_target(plan.saved, item, source))
        problems += _plan_tied(plan, item, state)
    for what, names in chosen.items():
        more = f" and {len(names) - 1} more" if len(names) > 1 else ""
        plan.notes.append(f"buffers differ between replicas ({names[0]}{more}): {what}")
    return problems


def _plan_contexts(plan: ReshardPlan, state: TrainingState) -> list[str]:
    problems: list[str] = []
    for name, flat in model_subclasses(state).items():
        subclasses = plan.saved.subclasses
        saved = subclasses.get(name if plan.saved.exact else "") or subclasses.get(base_name(name, state.stages))
        if not saved:
            continue  # its inner tensors are reported as missing
        first = next(iter(saved.values()))
        if any(_contexts(each) != _contexts(first) for each in saved.values()):
            problems.append(f"the context of {name} ({first['class'][1]}) differs between {format_ranks(saved)}")
        problems += wrapper_differences(flat, first)
        plan.contexts.append((flat, first))
    return problems


def _contexts(saved: Description) -> list[object]:
    return [
        saved["context"],
        saved["others"],
        *(_contexts(each) for each in saved["inner"].values() if "class" in each),
    ]


def _plan_tied(plan: ReshardPlan, item: TensorItem, state: TrainingState) -> list[str]:
    """Check that the names of a tied tensor, which may have been saved separately, have equal contents."""
    problems = []
    for alias in item.entry.aliases:
        base = base_name(alias, state.stages)
        plan.tied.add(base)
        if plan.saved.tensors.holders(base) and not plan.saved.are_equal(item.base, base):
            problems.append(f"{item.base} and {base} are tied in this model, but differ in the checkpoint")
    return problems


def _live_target(saved: SavedState, item: TensorItem, from_rank: int | None) -> Target:
    live, spec = item.live, item.spec
    if tuple(item.local.shape) != item.extent.shape:  # expanded dimensions are saved as one element
        spec = unsharded_spec(item.extent.shape, registered=False)
    return Target.create(
        item.entry.name,
        lambda: live,
        spec.chunks,
        saved_name=saved.wanted_name(item.entry.name, item.base),
        dtype=item.entry.dtype,
        shape=spec.shape,
        itemsize=item.local.element_size(),
        from_rank=from_rank,
    )


def _source_of_buffer(plan: ReshardPlan, item: TensorItem, broadcast: Collection[int]) -> tuple[int | None, str]:
    """Choose the saved rank to load a buffer from.

    Returns:
        (None, "") if all saved copies are equal, (rank, reason) if one rank's copy takes precedence, or (None, problem)
        if the copies conflict.
    """
    saved_name = plan.saved.wanted_name(item.entry.name, item.base)
    holders = [
        holder
        for holder in plan.saved.tensors.holders(item.base)
        if (holder.entry.shape, holder.entry.dtype) == (item.spec.shape, item.entry.dtype)
        and (saved_name == item.base or saved_name in (holder.entry.name, *holder.entry.aliases))
    ]
    ranks = [holder.rank for holder in holders]
    box = full_box(item.spec.shape)
    if all(plan.shards.same_bytes(holders[0], other, box) for other in holders[1:]):
        return None, ""
    one_name = len({holder.entry.name for holder in holders}) == 1  # False if several stages have this base name
    if one_name and set(ranks) <= set(broadcast):
        return min(ranks), "which DistributedDataParallel would have broadcast at the next forward pass"
    if one_name and item.spec.registered and not item.spec.is_sharded and not is_dtensor(item.live):
        return min(ranks), "because attach(layout=) marks them as replicated"
    plan.hint = plan.hint or (
        f" For per-rank buffers such as running statistics, attach(layout={{{item.entry.name!r}: 'replicated'}}) "
        f"loads the values of rank {min(ranks)}."
    )
    return None, (
        f"buffer {item.base!r} differs between {format_ranks(ranks)} in the checkpoint, and no rank takes precedence"
    )


def _targets(plan: ReshardPlan) -> list[Target]:
    return [*plan.tensors, *(target for tree in plan.trees for target in tree.targets())]


def _plan_reads(plan: ReshardPlan, rank: int) -> list[str]:
    """Find the saved bytes for every target."""
    targets = _targets(plan)
    fills, problems = find_reads(plan.saved.tensors, [want for target in targets for want in target.wanted], rank=rank)
    if problems:
        return [str(problem) for problem in problems]
    rest = iter(fills)
    for target in targets:
        target.fills = [next(rest) for _ in target.wanted]
    return []


def _find_unclaimed(plan: ReshardPlan, reducer: FlagReducer | None, *, failed: bool) -> list[str]:
    """Report saved tensors that no rank loads, which would otherwise be lost silently. This is a collective call."""
    if reducer is None or not reducer.covers_all_ranks:
        return []
    names = plan.saved.tensors.names()
    taken = {plan.saved.base(target.saved_name) for target in _targets(plan)}
    taken |= plan.tied.union(*(tree.tied for tree in plan.trees))
    *claims, other_failed = reducer.any([*(name in taken for name in names), failed])
    if other_failed and not failed:
        raise ModelMismatch(
            f"step {plan.shards.step} was not loaded: resharding failed on another rank. This rank's state is "
            "unchanged.",
            hint="See that rank's error for the cause.",
        )
    if other_failed:
        return []  # the failed rank's claims are incomplete
    claimed = {name for name, claim in zip(names, claims, strict=True) if claim}
    return [
        f"{name} was saved by {format_ranks(holder.rank for holder in plan.saved.tensors.holders(name))} "
        "but no rank of "
        "this layout has it"
        for name in names
        if name not in claimed and not claimed & plan.saved.other_names(name)
    ]


# ---------------------------------------------------------------- auxiliary state


def _plan_aux_state(
    plan: ReshardPlan,
    aux_states: Mapping[int, Mapping[str, Any]],
    state: TrainingState,
    extra: Collection[str],
    extra_loaders: Collection[str],
    loader: bool,
) -> list[str]:
    problems: list[str] = []
    saved = {name for aux in aux_states.values() for name in aux.get("extra", {})} - OWN_VALUES
    problems += [f"extra {name} was saved but is not attached" for name in sorted(saved - set(extra))]
    problems += [f"extra {name} is attached but was not saved" for name in sorted(set(extra) - saved)]
    had = any("loader" in aux for aux in aux_states.values())
    if any(each.get("wrapper") == "stateful" for aux in aux_states.values() for each in aux.get("optimizers", [])):
        problems.append("an optimizer wrapper with its own state or parameter groups cannot be resharded")
    if had != loader and (had or not any("batches" in aux for aux in aux_states.values())):
        problems.append(
            f"the checkpoint was saved with {'a' if had else 'no'} data loader attached, but this run differs"
        )
    bases = {
        rank: {plan.saved.base_of(name, rank): value for name, value in aux.get("modules", {}).items()}
        for rank, aux in aux_states.items()
    }
    plan.common = select_shared_state(
        aux_states,
        modules={base_name(name, state.stages): name for name in state.models.extra_states()},
        saved_modules=bases,
        data_mismatch=_data_position_mismatch(aux_states, state),
        extra_loaders=extra_loaders,
    )
    return problems


def _data_position_mismatch(aux_states: Mapping[int, Mapping[str, Any]], state: TrainingState) -> str:
    """Return why the saved data position is invalid in the new layout, or "" if it is valid."""
    counts = {aux.get("data_parallel") for aux in aux_states.values()}
    if counts == {state.data_parallel} and state.data_parallel is not None:
        return ""
    known = [count for count in counts if count is not None]
    if len(known) == 1 and len(counts) == 1 and state.data_parallel is not None:
        return f"the data-parallel degree changed from {known[0]} to {state.data_parallel}"
    return "the data-parallel degree is not known for both layouts"
