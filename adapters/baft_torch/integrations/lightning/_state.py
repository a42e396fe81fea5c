"""Save and restore the Trainer's state other than weights, optimizers and schedulers.

A restore has two phases. The first runs before `on_train_start`, so that hooks see the saved state. The second runs
just before training continues, and undoes what the start hooks did, because the saved run had already called them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from itertools import chain
from operator import attrgetter
from typing import Any

import torch

from baft_client.adapter._requires_grad import RequiresGrad, decode_changes
from baft_client.adapter._unsaved.framework import NEW_JOB_NAME
from baft_client.adapter.extra import TRAINING_RECORD
from baft_torch._device.tensors import local_tensor, plain_tensors
from baft_torch._state import rng as _rng
from baft_torch._state.aux_state import check_data, to_tree, walk_values
from baft_torch._state.changed_attributes import ChangedAttributes
from baft_torch._state.extra import ExtraState
from baft_torch._state.training_state import LARGE_BUFFER
from baft_torch._util.patching import MethodHooks
from baft_torch.integrations.lightning._components import ComponentState
from baft_torch.integrations.lightning._data import TrainingData
from baft_torch.integrations.lightning._metrics import MetricState
from baft_torch.integrations.lightning._support import PACKAGES, TRACKERS, Warn, overrides
from baftd.errors import FormatError, ModelMismatch, StateTreeError, UsageError

__all__ = ["RUN_SPECIFIC", "TrainerState", "limit_reached"]

VERSION = 1
"""Version of the saved state."""

RUN_SPECIFIC = [
    f"extra.lightning.components.*.{field}"
    for field in ("dirpath", "*_model_path", "best_k_models*", "_last_checkpoint_saved", "time_elapsed.*")
]
"""Saved values that differ after an exact resume: Timer's clock, and paths in the logger's new directory."""


def limit_reached(trainer: Any) -> bool:
    """Return True if no further batch will be trained. Unlike `fit_loop.done`, this logs and changes nothing."""
    loop = trainer.fit_loop
    return bool(
        0 <= trainer.max_steps <= trainer.global_step
        or 0 <= trainer.max_epochs <= loop.epoch_progress.current.processed
        or (trainer.should_stop and loop._can_stop_early)
    )


def _saves_itself(owner: Any, name: str) -> bool:
    """Return True if the method `name` is not the empty default of a callback, module or DataModule."""
    module = getattr(getattr(owner, name, None), "__module__", None)
    defaults = [
        f"{package}.{each}" for package in PACKAGES for each in ("callbacks.callback", "core.hooks", "core.datamodule")
    ]
    return module not in (None, torch.nn.Module.__module__, *defaults)


class _Section:
    """One entry of `attach(extra=)`. Resharding keeps only the entries that are equal on all ranks."""

    def __init__(self, capture: Callable[[], dict[str, Any]]) -> None:
        self.capture = capture
        self.readable: bool | None = None
        """True at a step boundary, False within a step, and None before training."""
        self.unfinished_epoch: object = None
        """The state before Lightning ended the epoch early. A run with a higher limit continues from it."""
        self.loaded: dict[str, Any] = {}

    def state_dict(self) -> dict[str, Any]:
        if self.readable is None:  # attach() reads every entry
            return {}
        if not self.readable:
            raise UsageError(
                "the Trainer has advanced past its last complete step, which can no longer be saved.",
                hint="To save from a hook, call BaftCallback.request_save().",
            )
        return {"version": VERSION, "state": self.capture(), "unfinished_epoch": self.unfinished_epoch}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        if saved.get("version") != VERSION:
            raise FormatError(
                f"unsupported Trainer state in the checkpoint: expected version {VERSION}, got {saved.get('version')}.",
                hint="Resume with the baftd version that wrote the checkpoint.",
            )
        self.loaded = saved


class TrainerState:
    """Loop progress, components, metrics and data position of one `fit()`."""

    def __init__(
        self, trainer: Any, data: TrainingData, hooks: MethodHooks, warn: Warn, checkpoint_hooks: bool
    ) -> None:
        self.metrics = MetricState(trainer, hooks)
        self._trainer = trainer
        self._loop = trainer.fit_loop
        self._averager = getattr(trainer.strategy, "_model_averager", None)
        self._data = data
        self._warn = warn
        self._components = ComponentState(trainer, warn, checkpoint_hooks)
        self._sections = {
            "progress": _Section(self._progress_state),
            "components": _Section(self._components.state),
            "rank": _Section(lambda: {"data": data.state(), "metrics": self.metrics.state()}),
        }
        self._modes = [(name, each, each.training) for name, each in trainer.lightning_module.named_modules()]
        """Each module's `training` flag before training. Hooks that freeze layers change it."""
        self.requires_grad = RequiresGrad()
        """The checkpointer's, once it is attached."""
        self._restored_requires_grad: dict[str, bool] = {}
        averages = {f"average{i}": each._average_model for i, each in enumerate(self._components.averaging)}
        self.models = {"current": trainer.model, **averages} if averages else trainer.model
        self._saving_mid_epoch = False
        self._restoring: dict[str, Any] = {}
        self._restoring_mid_epoch = False
        self._undo_start_hooks: Callable[[], None] | None = None

    def extra(self) -> dict[str, Any]:
        """Return the objects to pass to `attach(extra=)`."""
        configs = self._trainer.lr_scheduler_configs
        schedulers = {f"lightning.scheduler{i}": config.scheduler for i, config in enumerate(configs)}
        return {**schedulers, **{f"lightning.{name}": each for name, each in self._sections.items()}}

    def saved_objects(self) -> list[Any]:
        """Return the live objects whose state the entries of `extra()` hold."""
        trainer = self._trainer
        owners = [*trainer.callbacks, trainer.lightning_module, trainer.datamodule]
        methods = ("state_dict", "on_save_checkpoint")
        saving = [each for each in owners if any(_saves_itself(each, name) for name in methods)]
        saving.append(self._averager)
        return [self._loop, self._loop.epoch_loop, self._data, self.metrics, trainer.precision_plugin, *saving]

    # ------------------------------------------------------------ save

    def check_savable(self, *, resumed: bool) -> None:
        """Raise UsageError for state that cannot be saved, and name what is omitted. Call it after `on_train_start`."""
        self._set_readable(False)
        self._components.warn_about_omissions()
        with _rng.preserved({}):
            state = self._components.state()
        if not resumed:  # reading a loader's state may start a pass that a restore has left unstarted
            self._data.check_savable()
        try:
            check_data(state, "trainer")
        except StateTreeError as error:
            raise UsageError(
                f"BaftCallback cannot save the Trainer's state: {error.message}",
                hint="Return only tensors and plain data from state_dict() and on_save_checkpoint(). To skip the "
                "checkpoint hooks, pass BaftCallback(checkpoint_hooks=False).",
            ) from error
        if sum(each.nbytes for _, each in walk_values(state) if isinstance(each, torch.Tensor)) > LARGE_BUFFER:
            self._warn(
                "large_custom_state",
                "callbacks or checkpoint hooks save large tensors, and training waits while they are copied. Register "
                "them in the LightningModule, or pass the module that holds them as BaftCallback(extra={name: module})"
                + NEW_JOB_NAME,
            )

    @contextmanager
    def at_boundary(self, *, mid_epoch: bool) -> Iterator[None]:
        """Allow snapshots inside the block. At any other time, the state does not belong to a complete step."""
        self._saving_mid_epoch = mid_epoch
        self._set_readable(True)
        try:
            yield
        finally:
            self._set_readable(False)

    def record_unfinished_epoch(self) -> None:
        """Keep the current state in the last checkpoint. Call it when a limit is about to end the epoch early."""
        self._saving_mid_epoch = True
        try:
            states = {name: section.capture() for name, section in self._sections.items()}
            states["progress"]["requires_grad"] = self.requires_grad.record()
            trees = [to_tree(state, name) for name, state in states.items()]
        except Exception as error:  # noqa: BLE001  a user's state_dict(). As in a snapshot, it must not stop training
            self._warn("state_not_saved", f"a run with a higher limit will skip the rest of this epoch: {error!r}")
            return
        for section, state in zip(self._sections.values(), trees, strict=True):
            section.unfinished_epoch = state

    def _set_readable(self, readable: bool) -> None:
        for section in self._sections.values():
            section.readable = readable

    def _progress_state(self) -> dict[str, Any]:
        loop, val_loop = self._loop, self._loop.epoch_loop.val_loop
        return {
            "world": self._trainer.world_size,
            "mid_epoch": self._saving_mid_epoch,
            "trackers": {path: attrgetter(path)(loop).state_dict() for path in TRACKERS},
            "logger_step": loop.epoch_loop._batches_that_stepped,
            "val_logger_steps": dict(val_loop._seen_batches_per_dataloader),
            "validated": val_loop._has_run,
            "restarting": loop._restarting,
            **({} if self._averager is None else {"averager_step": self._averager.step}),
            "flags": {
                "training": {name: not initial for name, each, initial in self._modes if each.training != initial}
            },
        }

    # ------------------------------------------------------------ restore

    def begin_restore(
        self, user_extra: Mapping[str, Any], nearest_extra: Mapping[str, Any], attributes: ChangedAttributes
    ) -> None:
        """Apply the state that `resume()` has loaded, and position the loop at the start of the saved epoch.

        After resharding, `nearest_extra` has the `extra` of one saved rank.
        """
        trainer, loop = self._trainer, self._loop
        loaded = {name: each.loaded for name, each in self._sections.items() if each.loaded}
        if "progress" not in loaded:
            raise ModelMismatch(
                "the checkpoint has no Trainer progress that applies to this run.",
                hint="Resume with the number of ranks that saved it.",
            )
        epoch_loop = loop.epoch_loop
        for each in (loop, epoch_loop, epoch_loop.val_loop):  # clear the restart flags that loading ckpt_path has set
            each._restarting = False
            if hasattr(each, "on_iteration_done"):  # Lightning 2.5 added more of them
                each.on_iteration_done()
        if "rank" not in loaded and loaded["progress"]["state"]["world"] != trainer.world_size:
            loaded["rank"] = nearest_extra["lightning.rank"]  # only the loader's own state may be used
        saved = {name: each["state"] for name, each in loaded.items()}
        if loaded["progress"]["unfinished_epoch"] is not None:
            unfinished = {name: each["unfinished_epoch"] for name, each in loaded.items()}
            _keep_model_checkpoints(saved, unfinished)
            self._load(unfinished)
            trainer.should_stop = self._components.stop_requested()
            saved = saved if limit_reached(trainer) else unfinished
        self._load(saved)
        self._load_requires_grad(saved["progress"])
        trainer.should_stop = self._components.stop_requested()
        saved_data = saved["rank"]["data"] if "rank" in saved else None
        if saved["progress"]["world"] != trainer.world_size:
            saved.pop("rank", None)
        self._restoring_mid_epoch = saved["progress"]["mid_epoch"] and not limit_reached(trainer)
        if not self._data.create_loaders(saved["rank"]["data"] if "rank" in saved else None):
            self._adapt_position(saved, saved_data)
        self._restoring = saved
        if overrides(trainer, "on_train_start", *(["on_train_epoch_start"] if self._restoring_mid_epoch else [])):
            averages = [each._average_model for each in self._components.averaging]
            self._undo_start_hooks = _back_up(trainer, averages, user_extra, attributes, self._warn)

    def _adapt_position(self, saved: dict[str, Any], saved_data: Mapping[str, Any] | None) -> None:
        """Replace a data position in `saved` that does not apply to this run's loaders."""
        saved.pop("rank", None)
        if saved_data is None or (rescaled := self._data.rescale(saved_data)) is None:
            self._restoring_mid_epoch = False
            origin = f"the beginning of epoch {self._trainer.current_epoch}"
        else:
            saved["rank"] = {"data": rescaled}
            if self._restoring_mid_epoch:
                batch_progress = saved["progress"]["trackers"]["epoch_loop.batch_progress"]
                batch_progress["current"] = dict.fromkeys(batch_progress["current"], rescaled["fetched"])
            origin = "the loader's own state"
        self._warn(
            "dataloader_inexact",
            f"the number of ranks, loaders or batches has changed, so training continues from {origin}",
        )

    @contextmanager
    def starting_epoch(self) -> Iterator[None]:
        """Continue an interrupted epoch after the block. Within it, keep Lightning from starting another data pass."""
        if not (self._restoring and self._restoring_mid_epoch):
            yield
            return
        self._loop.epoch_loop.restarting = True
        yield
        self._loop.epoch_loop.restarting = False
        self.finish_restore(mid_epoch=True)

    def finish_restore(self, *, mid_epoch: bool) -> None:
        """Complete a restore that continues at this point: before an epoch or, with `mid_epoch`, before a fetch."""
        if not self._restoring or mid_epoch != self._restoring_mid_epoch:
            return
        saved, self._restoring = self._restoring, {}
        if self._undo_start_hooks is not None:
            self._undo_start_hooks()
            self._undo_start_hooks = None
        self._reapply_requires_grad()
        self._load(saved)
        if mid_epoch:
            self._loop._restarting = saved["progress"]["restarting"]
        elif saved["progress"]["mid_epoch"]:  # the interrupted epoch starts over
            for tracker in (self._loop.epoch_progress.total, self._loop.epoch_progress.current):
                tracker.reset_on_restart()
        if "rank" in saved:
            if "metrics" in saved["rank"]:
                self.metrics.load(saved["rank"]["metrics"], mid_epoch=mid_epoch)
            if limit_reached(self._trainer):
                self._data.restore_rng(saved["rank"]["data"])
            else:
                self._data.restore(saved["rank"]["data"], mid_epoch=mid_epoch)
        val_steps = self._loop.epoch_loop.val_loop._seen_batches_per_dataloader  # creating the loaders resets it
        val_steps.clear()
        val_steps.update(saved["progress"]["val_logger_steps"])

    def _load_requires_grad(self, progress: Mapping[str, Any]) -> None:
        """Load the flags that `resume()` has not: those of an unfinished epoch, and those that older releases saved."""
        if "requires_grad" in progress:
            self.requires_grad.restore(decode_changes(progress["requires_grad"]))
        older = progress["flags"].get("requires_grad", {})
        for name, each in self._trainer.lightning_module.named_parameters():
            if name in older:
                each.requires_grad = older[name]
        self._restored_requires_grad = self.requires_grad.changes()

    def _reapply_requires_grad(self) -> None:
        """Put back the restored flags. A start hook's other changes stay, because the hook may be new."""
        changes = self.requires_grad.changes() | self._restored_requires_grad
        self.requires_grad.restore(changes)
        if names := sorted(changes.keys() - self._restored_requires_grad.keys()):
            self._warn(
                "epoch_start_repeated",
                f"a start hook changed requires_grad of {', '.join(names[:5])} after the resume, so this run differs "
                "from an uninterrupted run. Freeze layers for the beginning of training in __init__() or setup()",
            )

    def _load(self, saved: Mapping[str, Any]) -> None:
        loop, progress = self._loop, saved["progress"]
        for path, state in progress["trackers"].items():
            attrgetter(path)(loop).load_state_dict(state)
        loop.epoch_loop._batches_that_stepped = progress["logger_step"]
        loop.epoch_loop.val_loop._has_run = progress["validated"]
        if self._averager is not None:
            self._averager.step = progress.get("averager_step", self._averager.step)
        for name, each, _ in self._modes:
            if name in progress["flags"]["training"]:
                each.training = progress["flags"]["training"][name]
        if "components" in saved:
            self._components.load(saved["components"])


def _keep_model_checkpoints(final: Mapping[str, Any], unfinished: Mapping[str, Any]) -> None:
    """Copy the final ModelCheckpoint states into `unfinished`, because they describe the files that exist now."""
    if "components" in final:
        source, target = final["components"], unfinished["components"]
        target["model_checkpoints"] = source["model_checkpoints"]
        target["callbacks"].update({key: source["callbacks"][key] for key in source["model_checkpoints"]})


def _back_up(
    trainer: Any, averages: list[Any], user_extra: Mapping[str, Any], attributes: ChangedAttributes, warn: Warn
) -> Callable[[], None]:
    """Copy the weights, attributes, options, schedulers and `user_extra`. Return a function that puts them back.

    The checkpointer has restored these already, so the start hooks of a resumed run must not change them.
    """
    restore_attributes = attributes.back_up()
    extra = ExtraState({name: value for name, value in user_extra.items() if name != TRAINING_RECORD})
    values = extra.state()
    generators = [(each, each.get_state()) for each in extra.generators().values()]
    modules = [trainer.lightning_module, *averages, *extra.modules.values()]
    weights = {key: each.to("cpu", copy=True) for key, each in _local_tensors(modules)}
    groups = [group for each in trainer.optimizers for group in each.param_groups]
    options = [deepcopy({key: value for key, value in group.items() if key != "params"}) for group in groups]
    schedulers = [(each.scheduler, deepcopy(each.scheduler.state_dict())) for each in trainer.lr_scheduler_configs]

    def restore() -> None:
        restore_attributes()
        extra.load(values)
        for generator, generator_state in generators:
            generator.set_state(generator_state)
        for key, tensor in _local_tensors(modules):
            if key in weights and tensor.shape == weights[key].shape:
                tensor.copy_(weights[key])
        for group, saved in zip(groups, options, strict=True):
            if group.get("lr") != saved.get("lr"):
                warn(
                    "start_hook_undone",
                    "a start hook changed the learning rate after the resume, and the checkpoint's rate was put "
                    "back. To change it, edit configure_optimizers()",
                )
            group.update(saved)
        for scheduler, state in schedulers:
            scheduler.load_state_dict(state)

    return restore


def _local_tensors(modules: list[Any]) -> Iterator[tuple[tuple[int, str], torch.Tensor]]:
    """Yield this rank's shard of every parameter and persistent buffer."""
    for index, module in enumerate(modules):
        persistent = module.state_dict().keys()
        for name, tensor in chain(module.named_parameters(), module.named_buffers()):
            if name in persistent or isinstance(tensor, torch.nn.Parameter):
                yield from (((index, key), local_tensor(each, key)) for key, each in plain_tensors(tensor, name))
