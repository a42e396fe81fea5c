"""One `resume()` of a rank, in order. `Checkpointer.resume` documents the arguments, and forwards here.

1. `record_script` notes what the script has configured. It comes first because the load overwrites those values, and
   step 8 needs them to tell an edit from progress.
2. The ranks meet, and the daemons fetch the checkpoint (`LoopCheckpointer.resume`). A new job continues at 8.
3. `load` chooses between this rank's own shard and resharding. The choice is collective: if one rank's layout has
   changed, all ranks reshard. Both ways run steps 4 to 7.
4. The live objects get the saved structure: the same modules, and the tensors that training creates or resizes.
   Otherwise the comparison in step 5 would refuse them.
5. The tensors are compared and then loaded, so that all mismatches are reported together and before any tensor is
   filled. The models precede the optimizers, because missing master weights are copied from the restored weights.
6. The other objects are loaded: optimizer attributes, `requires_grad`, custom state, changed attributes and `extra`.
   They follow the tensors because a user's `load_state_dict()` may read those. `extra` is last, because its objects may
   hold the models and optimizers, which must not be loaded twice (`single_load`).
7. The data position and the RNGs end the load, because any earlier step may draw random numbers.
8. `complete` runs when every rank has confirmed its load, so a failed rank cannot leave the others in its collectives.
   It applies DDP's state and the script's edits, and returns the step to continue from.

Only then does the checkpointer watch the training state, or it would mistake the load for a change by the script.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from baft_client.adapter._private_names import MEGATRON_RNG
from baft_client.adapter._requires_grad import decode_changes
from baft_client.adapter.extra import TRAINING_RECORD
from baft_client.adapter.release_checks import check_features
from baft_client.restore.checkpoint_reader import SavedShards
from baft_client.session import Session
from baft_client.source import Resumed
from baft_torch._data.data import DataState
from baft_torch._data.loader import is_data_source
from baft_torch._dist.flag_reducer import FlagReducer
from baft_torch._restore.buffers import resize_buffers
from baft_torch._restore.hyperparameters import Hyperparameters
from baft_torch._restore.mismatches import find_mismatches
from baft_torch._restore.model_tensors import load_model_tensors, model_items, untie_as_saved
from baft_torch._restore.optimizers import load_attributes, load_optimizer
from baft_torch._restore.restart_checks import RestartChecks
from baft_torch._restore.shape_inference import isolate_shape_inference
from baft_torch._restore.shard_tensors import ShardSource, ShardTensors
from baft_torch._restore.single_load import SingleLoads
from baft_torch._restore.subclasses import inner_tensors_as_saved
from baft_torch._state import rng as _rng
from baft_torch._state.aux_state import from_tree
from baft_torch._state.changed_attributes import saved_objects
from baft_torch._state.custom_state import CustomState
from baft_torch._state.extra import OWN_VALUES, ExtraState
from baft_torch._state.held_generators import find_held_generators
from baft_torch._state.megatron_rng import tracked_generators
from baft_torch._state.schedulers import saved_schedulers
from baft_torch._state.training_state import TrainingState
from baft_torch._state.unwrap import OptimizerSet, merges_states
from baft_torch._util.patching import MethodHooks
from baft_torch._util.resume_step import ResumeStep
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.errors import FormatError, ModelMismatch
from baftd.formats.tensor_subclasses import AUX_FORMAT
from baftd.system.collector import collector_paused
from baftd.telemetry import Logger

if TYPE_CHECKING:
    from baft_torch._restore.reshard.shared_state import SharedState

__all__ = ["FORMAT", "Loaded", "ResumeRunner", "load_tensors"]

FORMAT = 1
"""Version of the auxiliary state, unless it describes tensor subclasses."""


class _LayoutChanged(Exception):
    """Leaves the preparations for a rank's own shard as a failed load does, so that they warn of nothing."""


@dataclass(frozen=True)
class Loaded:
    """The result of a load."""

    hyperparameters: bytes | None = None
    """The script's hyperparameters in the saved run, if they apply to this rank's optimizers."""
    not_carried: tuple[str, ...] = ()
    """What resharding could not restore."""


@dataclass(eq=False, repr=False)
class ResumeRunner:
    """Runs one `resume()`. Call `record_script`, then `load` if there is a checkpoint, and then `complete`."""

    session: Session
    state: TrainingState
    """The attached models and optimizers."""
    optimizers: OptimizerSet
    """The objects that were passed to `attach()` as optimizers, and what they contain."""
    extra: ExtraState
    """The values of `attach(extra=)`."""
    optional_modules: dict[str, torch.nn.Module]
    """Modules that are attached and loaded only if the checkpoint has them."""
    custom: CustomState
    """The state outside the registered tensors."""
    data: DataState
    """The data position."""
    generators: dict[str, torch.Generator]
    """The generators that are saved with the global RNGs, by name."""
    schedule: Any
    """The pipeline schedule, or None."""
    inference_hooks: MethodHooks
    """Receives the hooks on `schedule`, which outlast `resume()`."""
    saves_megatron_tracker: bool
    """Whether an integration saves Megatron's RNG tracker itself."""
    reducer: FlagReducer
    """Lets the ranks agree on whether and how to reshard."""
    view_shard: Callable[[Any], Any]
    """Adapts this rank's own shard before it is loaded."""
    log: Logger
    """The rank's logger."""
    warn: Callable[[str, str], None]
    """Called with an event name and a message."""
    _nested: dict[str, Any] = field(default_factory=dict, init=False)
    """The objects inside the values of `extra` before the load, by path."""
    _loads: SingleLoads = field(default_factory=SingleLoads, init=False)

    # ------------------------------------------------------------ 1. the script's configuration

    def record_script(self, keep: Iterable[str]) -> tuple[Hyperparameters, RestartChecks]:
        """Record the state as the script has built it. Raise UsageError if `keep` has an unknown name."""
        self.state.models.reshard_fsdp()
        self.state.track_changes()
        extra = self.extra.objects
        owners = [*self.optimizers.optimizers, *self.state.models.table_optimizers()]
        optimizers = [*owners, *self.optimizers.wrappers, *self.optimizers.containers]
        self._nested = {path.removeprefix("extra."): value for path, value in self.extra.nested.items()}
        schedulers = saved_schedulers({**extra, **self._nested}, optimizers)
        hyperparameters = Hyperparameters(owners, schedulers, extra, keep)
        self.state.requires_grad.mark_configured()
        self.custom.record_attributes([*extra.values(), *self._nested.values()])
        checks = RestartChecks(self.state, extra)
        self._add_held_generators()
        self.data.job.begin(self.session)
        return hyperparameters, checks

    def _add_held_generators(self) -> None:
        """Save the generators in attributes of the modules and optimizers as if they were in `extra`."""
        optimizers = [*self.optimizers.optimizers, *self.optimizers.wrappers]
        held = find_held_generators(self.state.models, optimizers, self.generators.values())
        if not self.saves_megatron_tracker:
            check_features(MEGATRON_RNG)
            held |= tracked_generators()
        self.generators.update(held)
        self.data.cursor.extra_generators.update(held)

    # ------------------------------------------------------------ 3. own shard or resharding

    def load(self, resumed: Resumed) -> Loaded:
        """Load the checkpoint. If it has all ranks' shards, call this on every rank.

        Raises:
            ModelMismatch: The checkpoint does not match the live objects.
            FormatError: The auxiliary state is malformed or has an unsupported version.
        """
        parts = [part for part in self.extra.parts() if not isinstance(part, torch.nn.Module | torch.optim.Optimizer)]
        with self._loads.following(parts):
            loaded = self._choose_and_load(resumed)
        self.data.cursor.parts.loaded = self._loads.positions
        return loaded

    def _choose_and_load(self, resumed: Resumed) -> Loaded:
        shards = resumed.shards
        if shards is None:
            if resumed.image is None:
                return Loaded()
            with self._attached_as_saved([_check_format(resumed.image.small)]):
                return self._load_own_shard(resumed.image)
        if (loaded := self._load_if_unchanged(shards)) is not None:
            return loaded
        aux_states = [_check_format(shards.small(rank)) for rank in range(shards.world)]
        with self._attached_as_saved(aux_states):
            return self._load_resharded(shards, dict(enumerate(aux_states)))

    def _load_if_unchanged(self, shards: SavedShards) -> Loaded | None:
        """Load this rank's own shard if every rank's layout is unchanged. Otherwise return None.

        Every rank takes part in exactly one reduction. No other rank's shard is opened.
        """
        if shards.world != self.session.world:
            self.reducer.all(False)
            return None
        image: Any = shards.image(self.session.rank)
        aux_state = _check_format(image.small)
        try:
            with self._attached_as_saved([aux_state]):
                self._create_saved_tensors(aux_state.get("custom", {}), list(image.entries.values()))
                if not self.reducer.all(self._matches_layout(image, aux_state)):
                    raise _LayoutChanged
                return self._load_own_shard(image)
        except _LayoutChanged:
            return None

    def _matches_layout(self, image: Any, aux_state: Mapping[str, Any]) -> bool:
        """Return True if this rank has the same layout as the rank that saved the given shard."""
        self.state.rebuild_if_stale()
        return (
            self.data.matches(aux_state)
            and set(aux_state.get("extra", {})) - {*self.extra.modules, *OWN_VALUES} <= self.extra.names
            and not find_mismatches(ShardTensors.from_shard(image, aux_state), self.state, aux_state)
        )

    # ------------------------------------------------------------ 4 to 7, in each of the two ways

    def _load_own_shard(self, image: Any) -> Loaded:
        """Load the shard that this rank saved, without resharding."""
        image = self.view_shard(image)
        aux_state = _check_format(image.small)
        if aux_state.get("imported"):
            raise ModelMismatch("an imported checkpoint has no shard for each rank.", hint="Call resume(reshard=True).")
        if not self.data.matches(aux_state):
            had = "a" if "loader" in aux_state else "no"
            raise ModelMismatch(
                f"data loader mismatch: the checkpoint was saved with {had} data loader attached, but this run differs."
            )

        # 4. The saved structure
        self._create_saved_tensors(aux_state.get("custom", {}), list(image.entries.values()))

        # 5. Tensors
        load_tensors(image, self.state, aux_state)
        for tree in self.state.optimizers[len(aux_state["optimizers"]) :]:
            if not tree.state:
                self.warn("state_not_loaded", f"the checkpoint has no state for the wrapped {tree.kind}")

        # 6. Other objects
        self._load_optimizer_attributes([aux_state])
        self.state.requires_grad.restore(decode_changes(aux_state.get("requires_grad")))
        self.custom.load(aux_state.get("custom", {}))
        self._load_changed_attributes(aux_state)
        self.data.load_other_loaders(aux_state)  # an object in `extra` may start their workers
        self._report_added_extra([aux_state])
        self._load_extra(aux_state.get("extra", {}))

        # 7. The data position and the RNGs
        self.data.load(aux_state, partial(self._restore_rng, aux_state["rng"]))

        image.verify_rest()
        return Loaded(aux_state.get("hyperparameters"))

    def _load_resharded(self, shards: SavedShards, aux_states: Mapping[int, Mapping[str, Any]]) -> Loaded:
        """Load from the shards of all saved ranks."""
        from baft_torch._restore.reshard.plan import plan_reshard  # most restarts do not reshard
        from baft_torch._restore.reshard.shared_state import select_requires_grad

        own_rank, world = self.session.rank, self.session.world
        ranks = sorted(aux_states, key=lambda rank: rank == own_rank)  # this rank's own values take precedence
        nearest = aux_states[own_rank % shards.world]

        # 4. The saved structure
        own_entries = list(shards.image(own_rank).entries.values()) if own_rank in aux_states else []
        # `_load_if_unchanged` has already given these their saved shapes, which no other rank's may replace.
        settled = {entry.name for entry in own_entries} if shards.world == world else set()
        self._create_saved_tensors(
            {name: parts for rank in ranks for name, parts in aux_states[rank].get("custom", {}).items()},
            [entry for _, entry in shards.distinct_entries() if entry.name not in settled] + own_entries,
        )

        # 5. Tensors
        added = self._report_added_extra(list(aux_states.values()))
        plan = plan_reshard(
            shards,
            aux_states,
            self.state,
            rank=own_rank,
            extra=(self.extra.names - added) | (self.extra.modules.keys() & aux_states[0].get("extra", {})),
            extra_loaders=self.extra.names_with(is_data_source),
            loader=self.data.attached is not None,
            reducer=self.reducer,
        )
        plan.apply(self.state)
        common = plan.common

        # 6. Other objects. The positions in `batches()` involve no global RNG, and precede `extra` here.
        self._load_optimizer_attributes(list(aux_states.values()))
        self.state.requires_grad.restore(select_requires_grad([aux_states[rank] for rank in ranks], self.state))
        self.custom.load(common.custom)
        self._reshard_changed_attributes(aux_states, common)
        saved_groups = [saved["params"] for saved in nearest["optimizers"]]
        has_same_groups = saved_groups == [tree.group_param_names for tree in self.state.optimizers]
        self.data.nearest_extra = nearest.get("extra", {})
        self.data.load_resharded_batches(
            nearest, keep_state=common.keeps_batches_state, layout_change=common.data_mismatch
        )
        for message in plan.notes:
            self.warn("reshard", message)
        self._load_extra(common.extra)

        # 7. The data position and the RNGs
        position = {} if common.loader is None else {"loader": common.loader, "extra": common.extra}
        self.data.load(position, partial(self._restore_shared_rng, common.rng))

        common.log_not_carried(self.log, shards, rank=own_rank, world=world)
        return Loaded(nearest.get("hyperparameters") if has_same_groups else None, common.not_carried)

    # ------------------------------------------------------------ 4. the saved structure

    @contextmanager
    def _attached_as_saved(self, aux_states: Sequence[Mapping[str, Any]]) -> Iterator[None]:
        with self._modules_as_saved(aux_states), self._optimizers_as_saved(aux_states[0]):
            yield

    @contextmanager
    def _modules_as_saved(self, aux_states: Sequence[Mapping[str, Any]]) -> Iterator[None]:
        """Attach exactly those of the further modules that the checkpoint has, while it is loaded."""
        state, attached = self.state, self.state.models.extra_modules
        saved = {name for each in aux_states for name in each.get("extra_modules", ())}
        loaded = {name: module for name, module in (self.optional_modules | attached).items() if name in saved}
        state.set_extra_modules(loaded)
        state.track_changes()
        try:
            with inner_tensors_as_saved(state, aux_states, self.session.rank):
                yield
        finally:
            state.set_extra_modules(attached | loaded)
            state.track_changes()
        for name in attached:
            if name not in saved and not any(name in each.get("extra", {}) for each in aux_states):
                self.warn(
                    "state_not_loaded",
                    f"the checkpoint has no module {name!r}, so it keeps its current values. It is saved from now on",
                )

    @contextmanager
    def _optimizers_as_saved(self, aux_state: Mapping[str, Any]) -> Iterator[None]:
        """Load through the outer objects if release 0.1.0 saved a container's merged state as one optimizer."""
        state = self.state
        if "hyperparameters" in aux_state or not any(map(merges_states, self.optimizers.given)):
            yield
            return
        self.state = TrainingState(state.models, self.optimizers.given)
        try:
            yield
        finally:
            self.state = state
        for tree in state.optimizers:
            tree.walk()
        state.rebuild()

    def _create_saved_tensors(self, custom: Mapping[str, Any], entries: Sequence[TensorEntry]) -> None:
        """Give the models the saved tensors that training creates or resizes."""
        self.custom.prepare_load(custom, entries)
        resize_buffers(self.state, entries)

    # ------------------------------------------------------------ 6. other objects

    def _load_optimizer_attributes(self, aux_states: Sequence[Mapping[str, Any]]) -> None:
        for tree in self.state.optimizers:
            saved = [each for aux in aux_states for each in aux["optimizers"][tree.index : tree.index + 1]]
            for message in load_attributes(tree, saved):
                self.warn("state_not_loaded", message)

    @property
    def _is_superseded(self) -> bool:
        """Whether the framework loads a newer checkpoint of its own next, which older attributes would not match."""
        return self.session._own_checkpoint.choice == "own"

    def _load_changed_attributes(self, aux_state: Mapping[str, Any]) -> None:
        objects = {} if self._is_superseded else saved_objects(aux_state)
        for name in self.custom.attributes.load(objects, self.extra.saved_tensors.read):
            self.warn("state_not_loaded", f"the saved attributes of {name} do not fit it, so it keeps its current ones")

    def _reshard_changed_attributes(self, aux_states: Mapping[int, Mapping[str, Any]], common: SharedState) -> None:
        from baft_torch._restore.reshard.shared_state import select_attributes

        if self._is_superseded:
            return
        attributes = self.custom.attributes
        carried, reasons = select_attributes(aux_states, attributes.names, self.state.stages, attributes.is_separable)
        skipped = attributes.load(carried, self.extra.saved_tensors.read)
        reasons |= dict.fromkeys(skipped, "the object's attributes have other sizes now")
        common.reasons |= {f"attributes.{name}": reason for name, reason in reasons.items()}

    def _report_added_extra(self, aux_states: Sequence[Mapping[str, Any]]) -> set[str]:
        """Return the names that `extra` has gained. Raise ModelMismatch if an integration's own state is among them."""
        added = self.extra.names.difference(*(aux_state.get("extra", {}) for aux_state in aux_states))
        added.discard(TRAINING_RECORD)
        if required := sorted(added & self.extra.own_names):
            raise ModelMismatch(
                f"the checkpoint was not saved by this integration: it has no extra[{required[0]!r}].",
                hint="Use another job name.",
            )
        for name in sorted(added):
            self.warn(
                "state_not_loaded",
                f"the checkpoint has no extra[{name!r}], so it keeps its current value. It is saved from now on",
            )
        return added

    def _load_extra(self, saved: Mapping[str, Any]) -> None:
        """Load `extra`, whose values may hold the models and optimizers, which are restored already."""
        models = self.state.models
        restored = [module for root in (*models.given, *models.extra_modules.values()) for module in root.modules()]
        restored += [*self.optimizers.given, *(tree.optimizer for tree in self.state.optimizers)]
        held = set(map(id, [*self.extra.parts(), *self.extra.nested.values()]))
        with self._loads.following((value for value in restored if id(value) in held), are_loaded=True):
            self.extra.load(saved, allow_missing=True)

    # ------------------------------------------------------------ 7. the RNGs

    def _restore_rng(self, saved: Mapping[str, Any]) -> None:
        for message in _rng.restore(saved, self.generators):
            self.warn("random_numbers", message)

    def _restore_shared_rng(self, shared: Mapping[str, Any]) -> None:
        """Restore the generators that were identical on all saved ranks. The others keep their current state."""
        now = _rng.capture(self.generators)
        carried = {**shared}
        if "generators" in carried:
            carried["generators"] = {**now.get("generators", {}), **carried["generators"]}
        self._restore_rng({**now, **carried})

    # ------------------------------------------------------------ 8. after all ranks have loaded

    def complete(
        self, step: int, hyperparameters: Hyperparameters, loaded: Loaded, position: tuple[int, int] | None
    ) -> int:
        """Prepare to train, and return the result of `resume()`. This is a collective call.

        Args:
            step: The number of completed steps.
            hyperparameters: From `record_script`.
            loaded: The result of `load`, or an empty one if nothing was loaded.
            position: The epoch and batch that the script has stated for `step`.
        """
        self.extra.ddp.start(self.state.models, [*self.extra.objects.values(), *self._nested.values()], self.warn)
        for event, message in hyperparameters.resumed(loaded.hyperparameters, self.session):
            self.warn(event, message)
        if self.data.attached is not None:
            hyperparameters.note_loader(self.data.attached._loader)
        resume_step = self.data.resumed(step, position)
        if isinstance(resume_step, ResumeStep):  # the attached loader is at its last step
            self.session.run_reporter.empty_loop.has_ended = True
        if step and self.schedule is not None:
            hooks = isolate_shape_inference(self.schedule, self.state.models, self.generators, self.custom.attributes)
            self.inference_hooks.callback(hooks.close)
        return resume_step


# ---------------------------------------------------------------- 5. the tensors of a rank's own shard


@collector_paused()
def load_tensors(image: ShardSource, state: TrainingState, aux_state: Mapping[str, Any]) -> None:
    """Load a shard's tensors, and the auxiliary state of the optimizers and modules.

    Raises:
        ModelMismatch: The shard does not match the live state. The message lists every mismatch, and no tensor has been
            modified.
        VerificationFailed: A digest does not match.
        FormatError: The auxiliary state is malformed.
    """
    state.rebuild_if_stale()
    saved = ShardTensors.from_shard(image, aux_state)
    if mismatches := find_mismatches(saved, state, aux_state):
        raise ModelMismatch(
            f"the checkpoint does not match this model and optimizer: {'; '.join(mismatches)}.",
            hint="Use the model that was saved. If only its layout has changed, call resume(reshard=True). To train "
            "from step 0, use a different job name.",
        )
    untie_as_saved(saved, state)
    live = model_items(state)
    load_model_tensors(saved, state, live)
    for tree, saved_optimizer in zip(state.optimizers, aux_state.get("optimizers", []), strict=False):
        load_optimizer(saved, tree, saved_optimizer, live)
    unknown = state.models.set_extra_states(from_tree(aux_state.get("modules", {})))
    if unknown:
        raise ModelMismatch(
            f"the checkpoint has extra state for modules that are not in this model: {', '.join(unknown)}."
        )
    for tree in state.optimizers:
        tree.walk()
    state.rebuild()


def _check_format(aux_state: Any) -> dict[str, Any]:
    """Return the auxiliary state, or raise FormatError if this adapter cannot read its version."""
    if isinstance(aux_state, dict) and ("framework" in aux_state or "dcp" in aux_state):
        reader = f"baft_{aux_state['framework']}" if "framework" in aux_state else "baft_torch.integrations.dcp"
        raise ModelMismatch(
            f"the checkpoint was saved or imported for {reader}.",
            hint="Use another job name, or remove the job with `baftd rm`. To continue from another library's "
            "checkpoint, load it in the script and call resume(initial_step=).",
        )
    if not isinstance(aux_state, dict) or aux_state.get("format") not in (FORMAT, AUX_FORMAT):
        actual = aux_state.get("format") if isinstance(aux_state, dict) else type(aux_state).__name__
        raise FormatError(
            f"unsupported auxiliary state in the checkpoint: expected format {FORMAT} or {AUX_FORMAT}, got {actual!r}."
        )
    return aux_state
