"""The `Checkpointer` classes for an Accelerate training loop."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any

from accelerate.data_loader import SkipBatchSampler

from baft_client.adapter._unsaved.framework import NEW_JOB_NAME
from baft_client.adapter.overrides import NOT_SAVED
from baft_client.session import Session
from baft_client.source import Resumed
from baft_torch._checkpointer import Checkpointer
from baft_torch._data.loader import USE_BATCHES, components, prepared_loader
from baft_torch._dist.group import resolve_parallel
from baft_torch._layout.layout import JobLayout, LayoutSource
from baft_torch._state import rng as _rng
from baft_torch._state.extra import ExtraState
from baft_torch._state.models import ModelTree
from baft_torch._state.training_state import TrainingState
from baft_torch._state.unwrap import unwrap_optimizers
from baft_torch._util.patching import MethodHooks
from baft_torch.integrations.accelerate._prepared import Prepared
from baft_torch.integrations.deepspeed import DeepSpeedCheckpointer
from baft_torch.integrations.deepspeed._engine import check_supported
from baft_torch.integrations.deepspeed._partitions import partitions_of
from baftd.errors import ModelMismatch, UsageError

__all__ = ["AccelerateCheckpointer", "AccelerateDeepSpeedCheckpointer"]

_SAVERS = ("save", "save_state", "save_model", "get_state_dict")


class _PreparedCheckpointer(Checkpointer):
    """Tracks the prepared loaders, and refuses loops whose state would not be saved completely."""

    _prepared: Prepared
    _loop_checked = False

    def _accept_loader(self, loader: Any) -> Any:
        if (prepared := prepared_loader(loader)) is not None:
            if prepared.skip_batches or any(isinstance(part, SkipBatchSampler) for part in components(loader).values()):
                raise UsageError(
                    "ckpt.batches() got a loader from skip_first_batches(), which would skip batches in every epoch.",
                    hint="Pass the prepared loader itself. ckpt.batches() skips the trained batches.",
                )
            with _rng.preserved(self._generators):
                self._prepared.loaders.restore_pending()
            self._prepared.loaders.training.add(id(prepared))
        self._report_unsaved_loaders()
        return super()._accept_loader(loader)

    def _report_additions(self) -> None:
        self._report((NOT_SAVED, message) for message in self._prepared.additions())

    def _report_unsaved_loaders(self) -> None:
        self._report((NOT_SAVED, message) for message in self._prepared.loaders.unsaved(self._prepared.extra.values()))

    def _check_loop(self) -> None:
        """Raise UsageError at the first `step()` if a restart would not continue this loop. Later, only warn."""
        for change in self._prepared.added():
            problem, hint = f"{change} after attach(), so it is not saved", "Call attach() after all such calls"
            if not self._loop_checked:
                raise UsageError(f"{problem}.", hint=f"{hint}.")
            self._warn_once(NOT_SAVED, f"{problem}. {hint}{NEW_JOB_NAME}")
        if self._loop_checked:
            return
        if any(id(loader) not in self._prepared.loaders.training for loader in self._prepared.active_loaders()):
            problem = "the loop iterates over a prepared data loader directly, so its position is not saved"
            if self._data.cursor.loader is None:
                raise UsageError(f"{problem}.", hint=f"{USE_BATCHES}, or call next() on `ckpt.iterate(loader)`.")
            self._warn_once("dataloader_not_resumable", f"{problem}. Pass it to ckpt.iterate() with a name")
        self._report_additions()  # hooks may also be registered after attach()
        self._report_unsaved_loaders()
        self._loop_checked = True


class AccelerateCheckpointer(_PreparedCheckpointer):
    """Saves and restores the prepared objects of a single-process, DDP or FSDP2 job."""

    def __init__(
        self, session: Session, prepared: Prepared, stable: Sequence[str], layout: LayoutSource | None
    ) -> None:
        self._prepared = prepared
        self._calls = 0
        self._restored = self._overwritten = False
        optimizers = unwrap_optimizers(prepared.optimizers)
        job_layout = JobLayout(session.rank, session.world, resolve_parallel(None, session), source=layout)
        given = prepared.models[0] if len(prepared.models) == 1 else prepared.models
        extras = ExtraState(prepared.extra)
        models = ModelTree(given, world=session.world, layout=job_layout, extra=extras.modules)
        state = TrainingState(models, optimizers.optimizers, stable)
        super().__init__(session, state, optimizers, None, extras)
        self._load_hook = prepared.accelerator.register_load_state_pre_hook(self._before_load_state)
        self._patches = MethodHooks()
        self._patches.enter_context(prepared.counters.follow_local_sgd(self._fence_nothrow))
        self._patches.pause(prepared.accelerator, *_SAVERS)
        self._report_additions()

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
        """Load the newest checkpoint. See `Checkpointer.resume` for the arguments and other errors.

        Returns:
            The number of `step()` calls before the checkpoint, which is the index of the loop's next iteration.
            They are counted from `initial_step`.

        Raises:
            ModelMismatch: `accelerator.load_state()` has already loaded a newer checkpoint that is not abandoned.
        """
        self._session._own_checkpoint.count = self._prepared.progress()
        super().resume(
            fresh=fresh, takeover=takeover, reshard=reshard, timeout=timeout, keep=keep,
            initial_step=initial_step, initial_position=initial_position,
        )  # fmt: skip
        self._calls = self._prepared.counters.calls if self._restored else self.steps
        return self._calls

    def step(self, count: int = 1) -> None:
        """Mark the end of a loop iteration. If it ends an accumulation, start a snapshot when one is due.

        Args:
            count: Number of iterations to add. See `Checkpointer.step`.

        Raises:
            UsageError: Called before `resume()`, `count` is invalid, or the run could not be resumed correctly.
            BaftError: In strict mode, a snapshot failed.
        """
        self._check_step(count)
        if self._overwritten:
            raise UsageError(
                "accelerator.load_state() replaced the state that ckpt.resume() had restored.",
                hint="Call accelerator.load_state() before ckpt.resume().",
            )
        self._check_loop()
        if self._accumulating and count > 1:
            raise UsageError(
                "step(count=) was called during gradient accumulation.",
                hint="Pass a count only if accelerator.sync_gradients is true.",
            )
        self._calls += count
        if self._accumulating:
            self._raise_pending()
            return
        self._prepared.counters.record(self._calls)
        super().step(count)

    @property
    def _accumulating(self) -> bool:
        return not self._prepared.accelerator.sync_gradients

    def _skip_reason(self) -> str:
        if self._accumulating:
            return "gradient accumulation is in progress: save when accelerator.sync_gradients is true"
        return super()._skip_reason()

    def _before_load_state(self, models: list[Any], input_dir: str) -> None:
        if self._step is not None:
            self._before_update()
            self._overwritten = self._restored and not self._since_resume
            self._fingerprint = None  # the last step can no longer be saved

    def _load(self, resumed: Resumed) -> None:
        loaded = self._prepared.progress()
        super()._load(resumed)
        self._restored = True
        saved = self._prepared.progress()
        own = self._session._own_checkpoint
        counts_per_step = max(1, saved // resumed.step)  # a scheduler may step once for each process
        own.infer_step(math.ceil((loaded - saved) / counts_per_step))
        if own.choice == "own":
            raise ModelMismatch(
                f"the optimizer or scheduler was already at step {loaded}, but at step {saved} in the job's newest "
                "baftd checkpoint.",
                hint="To continue from the loaded state, pass its step as resume(initial_step=). To continue from "
                "baftd's, do not call accelerator.load_state().",
            )
        if loaded and own.choice == "saved":
            self._warn_once(
                "state_replaced",
                f"the optimizer or scheduler was at step {loaded}, and continues from baftd's checkpoint instead",
            )

    def _detach(self) -> None:
        self._load_hook.remove()
        self._patches.close()
        super()._detach()


class AccelerateDeepSpeedCheckpointer(_PreparedCheckpointer, DeepSpeedCheckpointer):
    """Saves and restores the prepared objects of a job that uses the DeepSpeed plugin."""

    def __init__(
        self, session: Session, prepared: Prepared, stable: Sequence[str], layout: LayoutSource | None
    ) -> None:
        self._prepared = prepared
        (engine,) = prepared.models
        check_supported(engine)
        partitions = partitions_of(engine)
        partitions.user_layout = layout
        super().__init__(session, engine, partitions, None, prepared.extra, stable)
        self._patches.pause(prepared.accelerator, *_SAVERS)
        self._report_additions()

    def step(self, count: int = 1) -> None:
        """Mark the end of a loop iteration. See `DeepSpeedCheckpointer.step`."""
        if self._step is not None:
            self._check_loop()
            if not self._accumulating:  # in older versions, the engine updates regardless of sync_gradients
                self._prepared.counters.record(self._loop_steps + 1)
        super().step(count)
