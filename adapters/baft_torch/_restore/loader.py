"""Load a checkpoint into everything that is attached, from this rank's own shard or by resharding."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from baft_client.adapter._requires_grad import decode_changes
from baft_client.adapter.extra import TRAINING_RECORD
from baft_client.restore.checkpoint_reader import SavedShards
from baft_client.source import Resumed
from baft_torch._data.data import DataState
from baft_torch._data.loader import is_data_source
from baft_torch._dist.flag_reducer import FlagReducer
from baft_torch._layout.layout import base_name
from baft_torch._restore.buffers import resize_buffers
from baft_torch._restore.changed_attributes import select_attributes
from baft_torch._restore.optimizer_attributes import load_attributes
from baft_torch._restore.restore import find_mismatches, load
from baft_torch._restore.single_load import SingleLoads
from baft_torch._restore.subclasses import inner_tensors_as_saved
from baft_torch._state import rng as _rng
from baft_torch._state.changed_attributes import saved_objects
from baft_torch._state.custom_state import CustomState
from baft_torch._state.extra import OWN_VALUES, ExtraState
from baft_torch._state.training_state import TrainingState
from baft_torch._state.unwrap import merges_states
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.errors import FormatError, ModelMismatch
from baftd.formats.tensor_subclasses import AUX_FORMAT
from baftd.telemetry import Logger

if TYPE_CHECKING:
    from baft_torch._restore.reshard.shared_state import SharedState

__all__ = ["FORMAT", "CheckpointLoader"]

FORMAT = 1
"""Version of the auxiliary state, unless it describes tensor subclasses."""


class _LayoutChanged(Exception):
    """Leaves the preparations for a rank's own shard as a failed load does, so that they warn of nothing."""


@dataclass(eq=False, repr=False)
class CheckpointLoader:
    """Restores tensors, custom state, `extra`, the data position and the RNGs, in that order."""

    state: TrainingState
    """The attached models and optimizers."""
    given_optimizers: Sequence[Any]
    """The objects that were passed to `attach()` as optimizers, before unwrapping."""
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
    rank: int
    """This process's rank."""
    world: int
    """The world size of this run."""
    reducer: FlagReducer
    """Lets the ranks agree on whether and how to reshard."""
    view_shard: Callable[[Any], Any]
    """Adapts this rank's own shard before it is loaded."""
    log: Logger
    """The rank's logger."""
    warn: Callable[[str, str], None]
    """Called with an event name and a message."""
    is_superseded: bool = False
    """Whether the framework loads a newer checkpoint of its own next, which older attributes would not match."""
    hyperparameters: bytes | None = field(default=None, init=False)
    """The script's hyperparameters in the saved run, if they apply to this rank's optimizers."""
    not_carried: tuple[str, ...] = field(default=(), init=False)
    """What resharding could not restore."""
    _loads: SingleLoads = field(default_factory=SingleLoads, init=False)

    def load(self, resumed: Resumed) -> None:
        """Load the checkpoint. If it has all ranks' shards, call this on every rank.

        Raises:
            ModelMismatch: The checkpoint does not match the live objects.
            FormatError: The auxiliary state is malformed or has an unsupported version.
        """
        parts = [part for part in self.extra.parts() if not isinstance(part, torch.nn.Module | torch.optim.Optimizer)]
        with self._loads.following(parts):
            self._load(resumed)
        self.data.cursor.parts.loaded = self._loads.positions

    def _load(self, resumed: Resumed) -> None:
        shards = resumed.shards
        if shards is None:
            if resumed.image is not None:
                with self._attached_as_saved([_check_format(resumed.image.small)]):
                    self._load_own_shard(resumed.image)
        elif not self._load_if_unchanged(shards):
            aux_states = [_check_format(shards.small(rank)) for rank in range(shards.world)]
            with self._attached_as_saved(aux_states):
                self._load_resharded(shards, dict(enumerate(aux_states)))

    def _load_if_unchanged(self, shards: SavedShards) -> bool:
        """Load this rank's own shard if every rank's layout is unchanged, and return whether it is.

        Every rank takes part in exactly one reduction. No other rank's shard is opened.
        """
        if shards.world != self.world:
            return self.reducer.all(False)
        image: Any = shards.image(self.rank)
        aux_state = _check_format(image.small)
        try:
            with self._attached_as_saved([aux_state]):
                self._prepare(aux_state.get("custom", {}), list(image.entries.values()))
                if not self.reducer.all(self._matches_layout(image, aux_state)):
                    raise _LayoutChanged
                self._load_own_shard(image)
        except _LayoutChanged:
            return False
        return True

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
            with inner_tensors_as_saved(state, aux_states, self.rank):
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
        if "hyperparameters" in aux_state or not any(map(merges_states, self.given_optimizers)):
            yield
            return
        self.state = TrainingState(state.models, self.given_optimizers)
        try:
            yield
        finally:
            self.state = state
        for tree in state.optimizers:
            tree.walk()
        state.rebuild()

    def _load_own_shard(self, image: Any) -> None:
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
        self._prepare(aux_state.get("custom", {}), list(image.entries.values()))
        load(image, self.state, aux_state)
        for tree in self.state.optimizers[len(aux_state["optimizers"]) :]:
            if not tree.state:
                self.warn("state_not_loaded", f"the checkpoint has no state for the wrapped {tree.kind}")
        self._load_attributes([aux_state])
        self.state.requires_grad.restore(decode_changes(aux_state.get("requires_grad")))
        self.custom.load(aux_state.get("custom", {}))
        objects = {} if self.is_superseded else saved_objects(aux_state)
        for name in self.custom.attributes.load(objects, self.extra.saved_tensors.read):
            self.warn("state_not_loaded", f"the saved attributes of {name} do not fit it, so it keeps its current ones")
        self.hyperparameters = aux_state.get("hyperparameters")
        self.data.load_other_loaders(aux_state)
        self._report_added_extra([aux_state])
        self._load_extra(aux_state.get("extra", {}))
        self.data.load(aux_state, partial(self._restore_rng, aux_state["rng"]))
        image.verify_rest()

    def _load_resharded(self, shards: SavedShards, aux_states: Mapping[int, Mapping[str, Any]]) -> None:
        """Load from the shards of all saved ranks."""
        from baft_torch._restore.reshard.plan import plan_reshard  # most restarts do not reshard

        ranks = sorted(aux_states, key=lambda rank: rank == self.rank)  # this rank's own values take precedence
        own_entries = list(shards.image(self.rank).entries.values()) if self.rank in aux_states else []
        # `_load_if_unchanged` has already given these their saved shapes, which no other rank's may replace.
        settled = {entry.name for entry in own_entries} if shards.world == self.world else set()
        self._prepare(
            {name: parts for rank in ranks for name, parts in aux_states[rank].get("custom", {}).items()},
            [entry for _, entry in shards.distinct_entries() if entry.name not in settled] + own_entries,
        )
        added = self._report_added_extra(list(aux_states.values()))
        plan = plan_reshard(
            shards,
            aux_states,
            self.state,
            rank=self.rank,
            extra=(self.extra.names - added) | (self.extra.modules.keys() & aux_states[0].get("extra", {})),
            extra_loaders=self.extra.names_with(is_data_source),
            loader=self.data.attached is not None,
            reducer=self.reducer,
        )
        plan.apply(self.state)
        self._load_attributes(list(aux_states.values()))
        self._reshard_requires_grad([aux_states[rank] for rank in ranks])
        self.custom.load(plan.common.custom)
        if not self.is_superseded:
            self._reshard_changed_attributes(aux_states, plan.common)
        nearest = aux_states[self.rank % shards.world]
        if [each["params"] for each in nearest["optimizers"]] == [t.group_param_names for t in self.state.optimizers]:
            self.hyperparameters = nearest.get("hyperparameters")
        self.data.nearest_extra = nearest.get("extra", {})
        self.data.load_resharded_batches(
            nearest, keep_state=plan.common.keeps_batches_state, layout_change=plan.common.data_mismatch
        )
        for message in plan.notes:
            self.warn("reshard", message)
        self._load_common(plan.common)
        self._log_not_carried(shards, plan.common)

    def _load_extra(self, saved: Mapping[str, Any]) -> None:
        """Load `extra`, whose values may hold the models and optimizers, which are restored already."""
        models = self.state.models
        restored = [module for root in (*models.given, *models.extra_modules.values()) for module in root.modules()]
        restored += [*self.given_optimizers, *(tree.optimizer for tree in self.state.optimizers)]
        held = set(map(id, [*self.extra.parts(), *self.extra.nested.values()]))
        with self._loads.following((value for value in restored if id(value) in held), are_loaded=True):
            self.extra.load(saved, allow_missing=True)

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

    def _prepare(self, custom: Mapping[str, Any], entries: Sequence[TensorEntry]) -> None:
        """Give the models the saved tensors that training creates or resizes."""
        self.custom.prepare_load(custom, entries)
        resize_buffers(self.state, entries)

    def _load_attributes(self, aux_states: Sequence[Mapping[str, Any]]) -> None:
        for tree in self.state.optimizers:
            saved = [each for aux in aux_states for each in aux["optimizers"][tree.index : tree.index + 1]]
            for message in load_attributes(tree, saved):
                self.warn("state_not_loaded", message)

    def _reshard_changed_attributes(self, aux_states: Mapping[int, Mapping[str, Any]], common: SharedState) -> None:
        attributes = self.custom.attributes
        carried, reasons = select_attributes(aux_states, attributes.names, self.state.stages, attributes.is_separable)
        skipped = attributes.load(carried, self.extra.saved_tensors.read)
        reasons |= dict.fromkeys(skipped, "the object's attributes have other sizes now")
        common.reasons |= {f"attributes.{name}": reason for name, reason in reasons.items()}

    def _reshard_requires_grad(self, aux_states: Sequence[Mapping[str, Any]]) -> None:
        """Restore the flags of this rank's parameters, whichever ranks and stages have saved them."""
        records = dict.fromkeys((each.get("requires_grad"), tuple(each.get("stages", ()))) for each in aux_states)
        saved = {
            base_name(name, stages): flag for record, stages in records for name, flag in decode_changes(record).items()
        }
        names = {name: base_name(name, self.state.stages) for name in self.state.named_parameters()}
        self.state.requires_grad.restore({name: saved[base] for name, base in names.items() if base in saved})

    def _matches_layout(self, image: Any, aux_state: Mapping[str, Any]) -> bool:
        """Return True if this rank has the same layout as the rank that saved the given shard."""
        self.state.rebuild_if_stale()
        return (
            self.data.matches(aux_state)
            and set(aux_state.get("extra", {})) - {*self.extra.modules, *OWN_VALUES} <= self.extra.names
            and not find_mismatches(image, self.state, aux_state)
        )

    def _load_common(self, common: SharedState) -> None:
        """Load the auxiliary state that was identical on all saved ranks."""
        self._load_extra(common.extra)

        def restore_rng() -> None:
            # Generators that are not restored keep their current state.
            now = _rng.capture(self.generators)
            carried = {**common.rng}
            if "generators" in carried:
                carried["generators"] = {**now.get("generators", {}), **carried["generators"]}
            self._restore_rng({**now, **carried})

        self.data.load({} if common.loader is None else {"loader": common.loader, "extra": common.extra}, restore_rng)

    def _log_not_carried(self, shards: SavedShards, common: SharedState) -> None:
        self.not_carried = common.not_carried
        reasons = defaultdict(list)
        for name in common.not_carried:
            reasons[common.reasons[name]].append(name)
        for why, names in reasons.items():
            # Every rank finds the same items, so only rank 0 warns. Module states are the exception: they vary by rank.
            shared = self.rank != 0 and not any(name.startswith(("modules.", "attributes.")) for name in names)
            (self.log.info if shared else self.log.warning)(
                "not_carried",
                step=shards.step,
                names=",".join(names),
                note=f"not restored when resharding from {shards.world} to {self.world} ranks: {why}",
            )

    def _restore_rng(self, saved: Mapping[str, Any]) -> None:
        for message in _rng.restore(saved, self.generators):
            self.warn("random_numbers", message)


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
