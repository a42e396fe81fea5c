"""The Lightning callback."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from baft_client.session import check_pin
from baft_torch import Checkpointer
from baft_torch._util.patching import MethodHooks
from baft_torch.integrations.lightning._fit import FitHooks, FitOptions, pause_other_work
from baft_torch.integrations.lightning._support import PACKAGES, check_trainer
from baftd.errors import UsageError

if TYPE_CHECKING:
    from baft_torch._layout.layout import LayoutSource
    from baftd.settings import Settings

__all__ = ["BaftCallback"]

# The two distributions define separate Callback classes. Deriving from both passes the type checks of either.
_BASES: Any = [import_module(name).Callback for name in PACKAGES if find_spec(name.partition(".")[0])]
if not _BASES:
    raise ModuleNotFoundError("BaftCallback requires Lightning: pip install lightning", name="lightning")


class BaftCallback(*_BASES):  # type: ignore[misc]
    """Checkpoints `Trainer.fit()` with baftd, and resumes it when the same script runs again.

    baftd's step is `trainer.global_step`. A step ends after the validation and end-of-epoch work that follow it.
    `validate()`, `test()`, `predict()`, Tuner runs and `fast_dev_run` are not checkpointed.

    Args:
        job: Name of the job. After a `fit()` has completed, the next ones use `<job>-fit2`, `<job>-fit3` and so on.
        extra: Other state to save, by name, including further models. See `baft_torch.attach`.
        checkpoint_hooks: Call the `on_save_checkpoint` hooks of the module and callbacks at each step, and their
            `on_load_checkpoint` hooks on resume. Pass False if they write files or communicate between ranks.
        strict: Raise snapshot errors instead of only logging them. None uses the setting.
        audit: Compare every N-th snapshot with the live tensors. None uses the setting.
        stable: Patterns for buffers that change only in optimizer updates. See `baft_torch.attach`.
        layout: Tensors whose replicas differ, such as `{"model.*": "own"}` for local SGD. See `baft_torch.attach`.
        settings: Settings to use instead of those from the environment and baftd.toml.
        fresh: Ignore the job's checkpoints. A restart of the same launch resumes instead.
        takeover: Fence a previous run of the job that is still alive, instead of waiting for it.
        reshard: Accept a checkpoint from a different number of ranks. The interrupted epoch then starts over,
            unless the loader is that of mosaicml-streaming or litdata.
        timeout: Seconds to wait for the daemon at the start. None uses the `connect_timeout` setting.
        keep: Hyperparameters, such as `("lr",)`, for which an edit applies even at a restart after a failure.

    Raises:
        UsageError: From `fit()`, before the first step, if the Trainer's configuration is not supported. `fit()` also
            raises the errors of `baft_torch.attach` and `Checkpointer.resume`.
    """

    def __init__(
        self,
        job: str,
        *,
        extra: Mapping[str, Any] | None = None,
        checkpoint_hooks: bool = True,
        strict: bool | None = None,
        audit: int | None = None,
        stable: Sequence[str] = (),
        layout: LayoutSource | None = None,
        settings: Settings | None = None,
        fresh: bool = False,
        takeover: bool = False,
        reshard: bool = False,
        timeout: float | None = None,
        keep: Iterable[str] = (),
    ) -> None:
        self.job = job
        self._options = FitOptions(
            extra=dict(extra or {}),
            checkpoint_hooks=checkpoint_hooks,
            attach={"strict": strict, "audit": audit, "stable": stable, "layout": layout, "settings": settings},
            resume={"fresh": fresh, "takeover": takeover, "reshard": reshard, "timeout": timeout, "keep": keep},
        )
        self._fit: FitHooks | None = None
        self._pauses = MethodHooks()
        self._completed_fits = 0

    @property
    def checkpointer(self) -> Checkpointer | None:
        """Return the `Checkpointer` from `on_train_start` to `on_train_end`, and None at other times.

        Use `request_save()` instead of its `save()`, because Lightning's hooks run in the middle of a step.
        """
        return None if self._fit is None else self._fit.checkpointer

    def request_save(self, *, durable: bool = True, pin: str | None = None) -> None:
        """Save a checkpoint when the current step ends, and wait for it there. Call it from a hook on all ranks.

        It does nothing outside the training loop, for example in the sanity check or in `Trainer.validate()`.

        Args:
            durable: Wait for the durable tier. If False, wait only for the in-memory commit.
            pin: A label, such as "best", that moves to this checkpoint and exempts it from retention.

        Raises:
            UsageError: `pin` is invalid. The errors of `Checkpointer.save` are raised from `fit()`.
        """
        check_pin(pin, durable=durable)
        if self._fit is not None and self._fit.checkpointer is not None:
            self._fit.save_requests.append({"durable": durable, "pin": pin})

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Validate the Trainer and start tracking its loaders, which `configure_optimizers` may already create."""
        self._remove_hooks()
        if stage != "fit" or trainer.fast_dev_run or trainer.limit_train_batches == 0:
            pause_other_work(trainer, self._pauses)
            return
        if sum(isinstance(callback, BaftCallback) for callback in trainer.callbacks) > 1:
            raise UsageError("the Trainer has more than one BaftCallback.", hint="Pass only one.")
        check_trainer(trainer, has_layout=self._options.attach["layout"] is not None)
        job = f"{self.job}-fit{self._completed_fits + 1}" if self._completed_fits else self.job
        self._fit = FitHooks(trainer, job, self._options)

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        """Hook into the training loop. Lightning's tuner callbacks have already run their trials."""
        if self._fit is not None:
            self._fit.install()

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        """Count the completed `fit()`."""
        if self._fit is not None:
            self._completed_fits += 1

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        """Remove the hooks, because Lightning does not call `teardown` after an exception."""
        self._remove_hooks()

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Remove the hooks."""
        self._remove_hooks()

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_fit": None, "_pauses": MethodHooks()}

    def _remove_hooks(self) -> None:
        self._pauses.close()
        fit, self._fit = self._fit, None
        if fit is not None:
            fit.remove()
