"""The checkpointer for the `states` of torchtitan's checkpoint manager."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal

from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from baft_client.restore._own_checkpoint import OwnCheckpoint
from baft_client.restore.checkpoint_reader import SavedShards
from baft_client.session import Session
from baft_client.source import Resumed
from baft_torch._checkpointer import Checkpointer
from baft_torch._layout.layout import JobLayout
from baft_torch._state.aux_state import from_tree
from baft_torch._state.custom_state import CustomState, _copy_into
from baft_torch._state.extra import ExtraState
from baft_torch._state.models import ModelTree
from baft_torch._state.training_state import TrainingState
from baft_torch._state.unwrap import unwrap_optimizers
from baft_torch._util.patching import MethodHooks
from baft_torch.integrations.torchtitan._releases import ModelWrapper
from baftd.errors import ModelMismatch

__all__ = ["TitanCheckpointer"]


class TitanCheckpointer(Checkpointer):
    """Saves a manager's states. Its `resume()` loads only if `should_load` agrees, and sets `outcome`."""

    outcome: Literal["not_loaded", "loaded", "saved_by_dcp", "other_layout"] = "not_loaded"
    _positions_data = True

    def __init__(
        self,
        session: Session,
        states: Mapping[str, Any],
        excluded: Collection[str],
        should_load: Callable[[OwnCheckpoint], bool],
    ) -> None:
        self._states, self._should_load = states, should_load
        self._excluded = [states[name] for name in excluded]
        given, others = [states["optimizer"]], {}
        for name, value in states.items():
            if isinstance(value, Optimizer):  # torchtitan's EMA is a container of optimizers too
                given += getattr(value, "optimizers", [] if name == "optimizer" else [value])
            elif name not in ("model", "dataloader"):
                others[name] = nn.ModuleList(value.model) if isinstance(value, ModelWrapper) else value
        optimizers, extra = unwrap_optimizers(given), ExtraState(others)
        schedule = getattr(states.get("train_state"), "pp_schedule", None)
        parts, layout = states["model"].model, JobLayout(session.rank, session.world, None, None, None)
        model = parts[0] if len(parts) == 1 else parts
        models = ModelTree(model, schedule, world=session.world, layout=layout, extra=extra.modules)
        state = TrainingState(models, optimizers.optimizers)
        loader = states.get("dataloader")
        if hasattr(loader, "_iterator") and not isinstance(loader, DataLoader):
            loader = _Position(loader)
        super().__init__(session, state, optimizers, loader, extra, schedule=schedule)
        # torchtitan's containers only flatten the state of their optimizers.
        wrappers = [each for each in optimizers.wrappers if not _is_torchtitans(type(each))]
        self._custom = _FusedState(state, replace(optimizers, wrappers=wrappers), self._warn_once)

    @property
    def has_durable_tier(self) -> bool:
        """Whether the daemon has a durable tier. False before `resume()`."""
        plan = self._session._handshake.plan
        return plan is not None and plan.durable

    def _load(self, resumed: Resumed) -> None:
        image: Any = resumed.image if resumed.shards is None else resumed.shards.image(0)
        if image is not None and "dcp" in image.small:
            self.outcome = "saved_by_dcp"
        elif self._should_load(self._session._own_checkpoint):
            with self._loading_like_dcp():
                self.outcome = "loaded" if self._try_load(resumed) else "other_layout"

    def _try_load(self, resumed: Resumed) -> bool:
        """Load the checkpoint. Return False on all ranks if any of them needs more than its own shard."""
        if resumed.shards is not None:
            self._load_resharded(resumed, resumed.shards)
            return True
        try:
            super()._load(resumed)
        except ModelMismatch:  # the load from all shards raises it again, unless only the layout has changed
            return self._reducer.all(False)
        return self._reducer.all(True)

    def _load_resharded(self, resumed: Resumed, shards: SavedShards) -> None:
        """Load as DCP does: the first rank's counters, and this data-parallel rank's position."""
        saved = [shards.small(rank) for rank in range(shards.world)]
        counters = {name: value for name, value in saved[0].get("extra", {}).items() if name == "train_state"}
        loader: Any = self._states.get("dataloader")
        chosen = {}
        if hasattr(loader, "_rank_id") and (found := [each["loader"] for each in saved if "loader" in each]):
            chosen["loader"] = next((each for each in found if loader._rank_id in (each["position"] or ())), found[0])
        saved = [{**each, **chosen, "extra": each.get("extra", {}) | counters} for each in saved]
        with MethodHooks() as hooks:
            hooks.wrap(shards, "small", lambda _, rank: saved[rank])
            # These would be taken for data positions: the Trainer holds the loader, and the schedulers are iterable.
            hooks.wrap(self._extra, "names_with", lambda find, test: set(find(test)) - {"train_state", "lr_scheduler"})
            super()._load(resumed)
        if "loader" in chosen and "dataloader" in self.not_carried:  # torchtitan refuses, rather than repeat the data
            loader.load_state_dict(from_tree(chosen["loader"]["position"]))

    def _loading_like_dcp(self) -> ExitStack:
        """Return a context in which a load fills the states' own DTensors, and skips `exclude_from_loading`."""
        hooks = MethodHooks()
        for value in self._extra.objects.values():
            if hasattr(value, "load_state_dict") and hasattr(value, "__dict__"):
                hooks.wrap(value, "load_state_dict", partial(_load_in_place, value))
        for value in self._excluded:
            if value is self._states["optimizer"]:
                for optimizer in value:
                    hooks.callback(optimizer.load_state_dict, optimizer.state_dict())
            elif isinstance(value, nn.Module | ModelWrapper):
                hooks.callback(value.load_state_dict, deepcopy(value.state_dict()))
            else:
                hooks.wrap(value, "load_state_dict", lambda *_: None)
        return hooks


@dataclass(eq=False)
class _Position:
    """The state of the Grain loader, which has an iterator from the start and loads its position into that."""

    loader: Any

    def state_dict(self) -> Any:
        return self.loader.state_dict()

    def load_state_dict(self, state: Any) -> None:
        self.loader.load_state_dict(state)


class _FusedState(CustomState):
    """Reads the models without the hooks that gather and split fused weights. Those are saved as parameters."""

    def _state_dict(self, name: str) -> dict[Any, Any]:
        with ExitStack() as undo:
            for module in self._models[name].modules() if name in self._models else ():
                if hooks := module._state_dict_hooks:
                    undo.callback(setattr, module, "_state_dict_hooks", hooks)
                    module._state_dict_hooks = {key: each for key, each in hooks.items() if not _is_torchtitans(each)}
            return super()._state_dict(name)


def _load_in_place(owner: Any, load: Callable[[Any], None], saved: Any) -> None:
    load(_copy_into(owner.state_dict(), saved))


def _is_torchtitans(definition: object) -> bool:
    return getattr(definition, "__module__", "").startswith("torchtitan")
