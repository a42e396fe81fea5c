"""The `Checkpointer` for a DeepSpeed engine."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import torch

from baft_client.adapter._large_tensors import LiveState
from baft_client.adapter._unsaved.framework import NEW_JOB_NAME
from baft_client.adapter.overrides import NOT_SAVED, describe_overrides, saved_names
from baft_client.session import Session
from baft_client.source import Resumed
from baft_torch._checkpointer import Checkpointer
from baft_torch._data.loader import USE_BATCHES
from baft_torch._device.device_reads import DeviceReads
from baft_torch._state import rng as _rng
from baft_torch._state.aux_state import to_tree
from baft_torch._state.extra import ExtraState
from baft_torch._state.training_state import TrainingState
from baft_torch._state.unwrap import unwrap_optimizers
from baft_torch._util.patching import MethodHooks
from baft_torch.integrations.deepspeed._engine import (
    engine_state,
    is_instance,
    load_engine_state,
    loss_scale,
    stream_timer,
    unwrap_engine,
)
from baft_torch.integrations.deepspeed._partitions import Partitions, release_gathered
from baftd.errors import ModelMismatch, UsageError

__all__ = ["DeepSpeedCheckpointer"]

_KEY = "deepspeed"
"""Key of the engine's entry in the auxiliary state."""
_SCHEDULER = "deepspeed_lr_scheduler"
"""Name of the engine's LR scheduler in `extra`."""
_SAVE_PATH = r"(save|load)_.*checkpoint$|checkpoint_state$|state_dict$"
"""Matches the methods that decide what DeepSpeed's own checkpoints hold."""


@dataclass
class _BoundaryState:
    """The state that micro-batches change, as it was at the last step boundary."""

    aux_state: dict[str, object]
    buffers: dict[str, torch.Tensor]
    fingerprint: object


class _EpochLoader:
    """Presents a DeepSpeedDataLoader, which is its own iterator, as a re-iterable loader with a `sampler`."""

    def __init__(self, loader: Any) -> None:
        self.loader, self.sampler, self.dataset = loader, loader.data_sampler, loader.dataset

    def __iter__(self) -> Iterator[Any]:
        return iter(self.loader)

    def __len__(self) -> int:
        return len(self.loader)


class DeepSpeedCheckpointer(Checkpointer):
    """Saves and restores a DeepSpeed engine. Create it with `attach()`.

    Call `step()` after `engine.step()`, either for every micro-batch or only for those that end an accumulation. In
    both cases checkpoints are taken after updates, and their step numbers and `steps` follow `engine.global_steps`.
    """

    _watches_backward = False

    def __init__(
        self,
        session: Session,
        engine: Any,
        partitions: Partitions,
        loader: Any,
        extra: Mapping[str, Any],
        stable: Sequence[str],
    ) -> None:
        if _SCHEDULER in extra:
            raise UsageError(f"the name {_SCHEDULER!r} in extra is reserved.", hint="Choose another name.")
        extra = {name: unwrap_engine(name, value) for name, value in extra.items()}
        if engine.lr_scheduler is not None:
            extra[_SCHEDULER] = engine.lr_scheduler
        extras = ExtraState(extra)
        self._engine, self._given_extra = engine, extra
        self._partitions = partitions
        self._signature = partitions.signature()
        self._needs_batches = is_instance(loader, "DeepSpeedDataLoader")
        self._epoch_loader: _EpochLoader | None = None
        self._loop_steps = 0
        """Sum of the counts passed to `step()` since the job began."""
        self._restored = self._overwritten = False
        self._updated = self._has_gradients = False
        self._micro_steps = engine.micro_steps
        """Value of `engine.micro_steps` after the last update."""
        self._boundary_state: _BoundaryState | None = None
        self._rewound = False
        self._patches = MethodHooks()
        with partitions.exposed():
            optimizers = unwrap_optimizers(partitions.optimizer)
            models = partitions.model_tree(session.rank, session.world, extras.modules)
            state = TrainingState(models, optimizers.optimizers, stable, redundant=partitions.redundant)
            super().__init__(session, state, optimizers, None if self._needs_batches else loader, extras)
        if problem := describe_overrides(engine, _SAVE_PATH, ("deepspeed",)):
            self._warn_once(NOT_SAVED, f"{problem}. Pass such state in extra={NEW_JOB_NAME}")
        self._saved_elsewhere(lambda: [engine])
        # DeepSpeed has no hook around an update. The inner optimizer's hooks do not fire for a step that overflows,
        # and fire once per sub-group otherwise.
        self._patches.wrap(engine, "_take_model_step", self._update)
        self._patches.wrap(engine, "backward", self._backward)
        self._patches.wrap(engine, "save_checkpoint", self._save_checkpoint)
        self._patches.wrap(engine, "load_checkpoint", self._load_checkpoint)
        self._patches.wrap(engine, "offload_states", self._offload_states)
        self._patches.pause(engine, "save_checkpoint", "save_16bit_model")
        if hasattr(engine, "_zero3_consolidated_16bit_state_dict"):
            self._patches.wrap(engine, "_zero3_consolidated_16bit_state_dict", self._gather_weights)
        if state.accelerator is not None:
            self._patches.enter_context(stream_timer(engine))

    def resume(
        self,
        *,
        fresh: bool = False,
        takeover: bool = False,
        reshard: bool = False,
        timeout: float | None = None,
        keep: Iterable[str] = (),
        initial_step: int = 0,
        initial_position: tuple[int, int] | None = None,
    ) -> int:
        """Load the newest checkpoint into the engine. See `Checkpointer.resume` for the arguments and other errors.

        Returns:
            The number of `step()` calls before the checkpoint, which is the index of the loop's next iteration. This is
            a number of micro-batches if the loop calls `step()` for each of them.

        Raises:
            ModelMismatch: The ZeRO stage, precision or partitioning differs from the checkpoint's, or the engine has
                already loaded a newer DeepSpeed checkpoint that no rollback has abandoned.
        """
        self._session._own_checkpoint.count = self._engine.global_steps
        with self._partitions.exposed():
            step = super().resume(
                fresh=fresh, takeover=takeover, reshard=reshard, timeout=timeout, keep=keep,
                initial_step=initial_step, initial_position=initial_position,
            )  # fmt: skip
        if self._restored:  # on all ranks by now, so a collective cannot hang
            self._partitions.finish_load()
            release_gathered(self._state.models.extra_modules.values())
        else:
            self._loop_steps = step
        self._micro_steps, self._updated, self._has_gradients = self._engine.micro_steps, False, False
        self._watch_epoch_start()
        return step if step == self._loop_steps else self._loop_steps

    def step(self, count: int = 1) -> None:
        """Mark the end of a loop iteration. If the engine has updated, start a snapshot when one is due.

        Args:
            count: Number of iterations to add. See `Checkpointer.step`.

        Raises:
            UsageError: Called before `resume()`, `count` is invalid, or the run could not be resumed correctly.
            BaftError: In strict mode, a snapshot failed.
        """
        self._check_step(count)
        if not self._since_resume:
            self._check_first_step()
        self._loop_steps += count
        if not self._updated and (count == 1 or self._accumulating):
            self._raise_pending()
            return
        self._updated, self._boundary_state = False, None
        super().step(max(count, self._engine.global_steps - self.steps))

    def _accept_loader(self, loader: Any) -> Any:
        """Also accept the loader that `deepspeed.initialize()` returns."""
        if is_instance(loader, "DeepSpeedDataLoader"):
            if self._epoch_loader is None or self._epoch_loader.loader is not loader:
                self._epoch_loader = _EpochLoader(loader)
            loader = self._epoch_loader
        return super()._accept_loader(loader)

    def save(self, *, durable: bool = True, timeout: float | None = None, pin: str | None = None) -> str:
        """Save the last update now, without any micro-batches that followed it. See `Checkpointer.save`."""
        if pin is not None and self._accumulating and self._boundary_state is None:
            raise UsageError(
                "save(pin=) was called during gradient accumulation, and the last update was not recorded.",
                hint="Call it right after the ckpt.step() that follows an update.",
            )
        return super().save(durable=durable, timeout=timeout, pin=pin)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Suspend snapshots while weights are temporarily swapped. The block must restore the original weights."""
        saved = self._boundary_state
        unchanged = saved is not None and saved.fingerprint == self._state.stable_fingerprint()
        with super().paused():
            yield
        if saved is not None and unchanged:
            saved.fingerprint = self._state.stable_fingerprint()

    def _check_first_step(self) -> None:
        if self._overwritten:
            raise UsageError(
                "engine.load_checkpoint() replaced the state that ckpt.resume() had restored.",
                hint="Call engine.load_checkpoint() before ckpt.resume().",
            )
        if self._data.cursor.loader is not None or self._data.attached is not None:
            return
        problem = "the position of DeepSpeed's data loader is not saved when the loop iterates over it directly"
        if self._needs_batches:
            raise UsageError(f"{problem}.", hint=f"{USE_BATCHES}.")
        if self._engine.training_dataloader is not None:
            self._warn_once("dataloader_not_resumable", f"{problem}. {USE_BATCHES} instead")

    def _detach(self) -> None:
        self._patches.close()
        self._boundary_state = self._epoch_loader = None
        super()._detach()

    # ------------------------------------------------------------ engine methods

    def _update(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        engine, skipped_steps = self._engine, self._engine.skipped_steps
        with self._hooks.update():
            result = original(*args, **kwargs)
        overflowed = engine.skipped_steps != skipped_steps
        if overflowed or engine.fp16_enabled():
            self._scaler_watch.record(overflowed=overflowed, read_scale=lambda: loss_scale(engine))
        self._updated, self._has_gradients, self._boundary_state = True, False, None
        self._micro_steps = self._engine.micro_steps + 1  # engine.step() increments it next
        return result

    def _backward(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._has_gradients = True
        return original(*args, **kwargs)

    def _save_checkpoint(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        engine, client_state = self._engine, args[2] if len(args) > 2 else kwargs.get("client_state")
        counters = (
            engine.global_steps, engine.global_samples, engine.micro_steps, self._loop_steps, self._data.cursor.epoch,
        )  # fmt: skip
        if isinstance(client_state, Mapping) and (keys := _unsaved_keys(client_state, self._given_extra, counters)):
            self._warn_once(
                NOT_SAVED,
                f"baftd does not save {', '.join(keys)} from the client_state of engine.save_checkpoint(). Pass the "
                "values that change during training in extra= with the same keys" + NEW_JOB_NAME,
            )
        return original(*args, **kwargs)

    def _load_checkpoint(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._before_update()
        path, client_state = original(*args, **kwargs)
        if path is not None:
            self._overwritten = self._restored
            self._fingerprint = self._boundary_state = None  # the last step can no longer be saved
        return path, client_state

    def _offload_states(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        raise UsageError(
            "engine.offload_states() is not supported: it moves the tensors that snapshots read.",
            hint="Use offload_optimizer in the DeepSpeed configuration, or call it after the checkpointer is closed.",
        )

    def _gather_weights(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with self.paused():  # gathering writes the unchanged values back to the partitions
            return original(*args, **kwargs)

    # ------------------------------------------------------------ step boundary

    @property
    def _accumulating(self) -> bool:
        """Return True if a micro-batch has run since the last update."""
        return self._has_gradients or self._engine.micro_steps != self._micro_steps

    def _skip_reason(self) -> str:
        if self._accumulating and not self._rewound:
            return (
                "gradient accumulation is in progress: call ckpt.step() after every engine.step(), or right after "
                "each one that updates the weights"
            )
        return ""

    def _boundary(self, *, force: bool = False) -> None:
        with self._partitions.exposed():
            super()._boundary(force=force)
        engine = self._engine
        accumulates = engine.gradient_accumulation_steps() > 1 or not engine.managed_gradient_accumulation()
        if accumulates and not force and not self._accumulating:
            self._record_boundary_state()

    def _record_boundary_state(self) -> None:
        """Keep what `save()` and `finish()` need to save this step after further micro-batches have run."""
        try:
            with _rng.preserved(self._generators):
                aux_state = {**self._data.state(), "extra": self._extra.small_values(), _KEY: self._engine_entry()}
                aux_state["rng"] = _rng.capture(self._generators)
            if modules := self._state.models.extra_states():
                aux_state["modules"] = to_tree(modules, "model")
            buffers = {name: buffer.clone() for name, buffer in self._state.volatile_buffers().items()}
        except Exception as error:  # noqa: BLE001  raised by a user's state_dict(), and must not stop training
            self._handle_error(UsageError(f"reading the state failed: {type(error).__name__}: {error}"))
        else:
            self._boundary_state = _BoundaryState(aux_state, buffers, self._state.stable_fingerprint())

    def _force_snapshot(self, timeout: float | None) -> None:
        """Seal the last step. During an accumulation, undo the micro-batches' changes to buffers while doing so."""
        saved = self._boundary_state
        if saved is None or not self._accumulating or saved.fingerprint != self._state.stable_fingerprint():
            super()._force_snapshot(timeout)
            return
        buffers = self._state.volatile_buffers()
        with ExitStack() as stack:
            if _shapes(buffers) == _shapes(saved.buffers):
                for name, buffer in buffers.items():
                    stack.callback(buffer.data.copy_, buffer.clone())
                    buffer.data.copy_(saved.buffers[name])
                stack.callback(setattr, self, "_rewound", False)
                self._rewound, self._fingerprint = True, self._state_fingerprint()
            super()._force_snapshot(timeout)

    def _engine_entry(self) -> dict[str, Any]:
        return {"signature": self._signature, "loop_steps": self._loop_steps, "engine": engine_state(self._engine)}

    def _aux_state(self, reads: DeviceReads | None) -> dict[str, object]:
        with self._partitions.exposed():
            aux_state = super()._aux_state(reads)
        aux_state[_KEY] = self._engine_entry()
        if self._accumulating and self._boundary_state is not None:
            recorded: Any = self._boundary_state.aux_state
            extra = aux_state["extra"] | recorded["extra"]
            aux_state.update(recorded, extra=LiveState(extra, dict.fromkeys(extra, 0)))
            self._data.cursor.saved_rng = None
        return aux_state

    # ------------------------------------------------------------ restore

    def _load(self, resumed: Resumed) -> None:
        if resumed.shards is not None:
            world = resumed.shards.world
            aux_state = resumed.shards.small(self.rank if world == self.world else 0)
        else:
            assert resumed.image is not None
            aux_state, world = resumed.image.small, self.world
        saved = aux_state.get(_KEY) if isinstance(aux_state, dict) else None
        if saved is None:
            raise ModelMismatch(
                "the checkpoint has no DeepSpeed engine state: it was not saved by this integration.",
                hint="Resume it with the attach() call that saved it, or use a different job name.",
            )
        self._check_partitioning(saved["signature"], world)
        self._check_progress(saved["engine"]["global_steps"])
        super()._load(resumed)
        load_engine_state(self._engine, saved["engine"])
        self._loop_steps, self._restored = saved["loop_steps"], True

    def _check_partitioning(self, signature: Mapping[str, Any], world: int) -> None:
        changes = [
            f"the {name} was {signature.get(name)} and is now {value}"
            for name, value in self._signature.items()
            if signature.get(name) != value
        ]
        if world != self.world and self._engine.zero_optimization():
            changes.insert(0, f"the world size was {world} and is now {self.world}")
        if changes:
            raise ModelMismatch(
                f"DeepSpeed's optimizer state cannot be repartitioned: {'; '.join(changes)}.",
                hint="Restore the original configuration. To change it, export the weights with `baftd export` "
                "and start a new job from them.",
            )

    def _check_progress(self, saved: int) -> None:
        """Choose between the checkpoint and one that `engine.load_checkpoint()` has already loaded."""
        loaded = self._engine.global_steps
        own = self._session._own_checkpoint
        own.infer_step(loaded - saved)
        if own.choice == "own":
            raise ModelMismatch(
                f"the engine is already at step {loaded}, but the job's newest baftd checkpoint is at step {saved}.",
                hint="To continue from the engine's state, call resume(initial_step=engine.global_steps). To continue "
                "from baftd's, do not call engine.load_checkpoint().",
            )
        if loaded and own.choice == "saved":
            self._warn_once(
                "engine_state_replaced",
                f"the engine was at step {loaded}, and continues from baftd's checkpoint of step {saved} instead",
            )


def _unsaved_keys(client_state: Mapping[Any, Any], extra: Mapping[str, Any], counters: Collection[int]) -> list[str]:
    """Return the keys of `client_state` whose values a resume would not restore.

    A value is restored if `extra` or one of its dicts has the same key, or if it equals one of the restored `counters`,
    counted from 0 or from 1.
    """
    known = saved_names(extra)
    positions = {counter + offset for counter in counters for offset in (-1, 0, 1)}
    return [
        str(key)
        for key, value in client_state.items()
        if key not in known and not (type(value) is int and value in positions)
    ]


def _shapes(tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Size]:
    return {name: tensor.shape for name, tensor in tensors.items()}
