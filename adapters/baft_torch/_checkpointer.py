"""The object that a training loop of torch holds."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from baft_client.loop import LoopCheckpointer
from baft_client.restore.checkpoint_reader import SavedShards
from baft_client.session import Session
from baft_client.source import Resumed, Source
from baft_torch import _rng
from baft_torch._agreement import Agreement
from baft_torch._common import Common
from baft_torch._custom_state import CustomState
from baft_torch._data import DataState
from baft_torch._extra import ExtraState
from baft_torch._hooks import UpdateHooks
from baft_torch._hyperparameters import Hyperparameters
from baft_torch._observe import PipelineObserver
from baft_torch._reshard import plan_reshard
from baft_torch._restart_checks import RestartChecks
from baft_torch._restore import differences, load
from baft_torch._schedulers import saved_schedulers
from baft_torch._state import TrainingState
from baft_torch._tensors import is_dtensor
from baft_torch._unwrap import OptimizerSet, merges_states
from baft_torch._waits import Waits
from baftd.errors import FormatError, ModelMismatch, UsageError

__all__ = ["Checkpointer"]

FORMAT = 1
"""Of the small state that this adapter writes."""


class Checkpointer(LoopCheckpointer):
    """Made by `attach`; see `LoopCheckpointer` for what a loop calls. `step()` belongs after the update, the schedulers
    and `zero_grad()`."""

    def __init__(
        self,
        session: Session,
        state: TrainingState,
        optimizers: OptimizerSet,
        loader: Any,
        extra: ExtraState,
        group: Any = None,
        *,
        schedule: Any = None,
    ) -> None:
        for tree in state.optimizers:
            tree.is_wrapper = tree.optimizer in optimizers.wrappers
            given = optimizers.given[tree.index : tree.index + 1]
            tree.attached_as = type(given[0]).__name__ if given else None
        self._data = DataState(loader, self._say_once)
        self._custom = CustomState(state, optimizers, self._say_once)
        self._hooks: UpdateHooks = UpdateHooks(optimizers.optimizers, self._before_update, optimizers.wrappers)
        super().__init__(session, self._hooks, framework="torch")
        self._state = state
        self._extra = extra
        self._generators = {**(self._data.attached.generators() if self._data.attached else {}), **extra.generators()}
        self._optimizers = optimizers.optimizers
        self._wrappers = optimizers.wrappers
        self._given = optimizers.given
        self._checked_layout: object = None
        self._next_check = 0
        self._check_extras = False
        self._saved_hyperparameters: bytes | None = None
        self._resume_step = 0
        self._agreement = Agreement(group, world=session.world, timeout=session.settings.rendezvous_timeout)
        self.waits = Waits(
            session.windows,
            session.recorder,
            modules=state.models.given,
            params=[param for each in self._optimizers for group in each.param_groups for param in group["params"]],
            pipeline=schedule is not None,
            device=state.on_device,
        )
        """Windows around what the training thread waits for. An observer of a pipeline's schedule tells it more."""
        try:
            self._observer = None if schedule is None else PipelineObserver.attach(schedule, session, self.waits)
        except BaseException:
            self.waits.close()
            self._hooks.remove()
            raise
        self._data.watch(self.waits)
        for name, nbytes in state.large_buffers():
            self._log.warning(
                "large_buffer", name=name, bytes=nbytes,
                note="copied at the boundary, while training waits; stable=[pattern] moves it to the windows if it "
                "does not change between two updates",
            )  # fmt: skip

    def resume(
        self,
        *,
        fresh: bool = False,
        takeover: bool = False,
        reshard: bool = False,
        timeout: float | None = None,
        keep: Iterable[str] = (),
    ) -> int:
        """Load the newest checkpoint and return the number of completed steps. See `LoopCheckpointer.resume`.

        Args:
            keep: hyperparameters, such as `("lr", "weight_decay")`, for which a value changed in the script replaces
                the checkpoint's. A scheduler continues from its saved position with the new base rate.

        Raises:
            UsageError: `keep` has a name that no optimizer, scheduler or `extra` dict uses.
        """
        if self._step is not None:
            raise UsageError("resume() was called twice.")
        self._state.models.shard()
        self._state.follow()
        extra, optimizers = self._extra.objects, [*self._optimizers, *self._wrappers]
        self._hyperparameters = Hyperparameters(self._optimizers, saved_schedulers(extra, optimizers), extra, keep)
        self._checks = RestartChecks(self._state, extra, optimizers)
        self._report(self._checks.schedulers())
        step = super().resume(fresh=fresh, takeover=takeover, reshard=reshard, timeout=timeout)
        self._report(self._hyperparameters.reconcile(self._saved_hyperparameters))
        self._resume_step = self._data.resumed(step)
        return self._resume_step

    def batches(self, loader: Any, epochs: int) -> Iterator[Any]:
        """Iterate over the batches that the job has not trained yet. Call it after `resume()`.

        Each `step()` marks all batches yielded so far as trained, so a step may consume several. Samplers and datasets
        with `set_epoch()` receive the current epoch.

        Args:
            loader: a DataLoader, a StatefulDataLoader, one prepared by Accelerate, or another re-iterable object.
            epochs: total number of epochs of the job, including those of earlier calls and runs.

        Raises:
            UsageError: `resume()` was not called, or an argument is invalid.
        """
        if self._step is None:
            raise UsageError("batches() was called before resume().", hint="Call ckpt.resume() once, before the loop.")
        return self._data.batches(loader, epochs, self.waits)

    @property
    def epoch(self) -> int:
        """Return the current epoch of `batches()`, counted from 0. After the loop, this is the number of epochs."""
        return self._data.cursor.epoch

    @property
    def steps(self) -> int:
        """Return the number of steps completed since the job began, or 0 before `resume()`."""
        return super().steps if self._since_resume else self._resume_step or super().steps

    def _report(self, findings: Iterable[tuple[str, str]]) -> None:
        for event, message in findings:
            self._say_once(event, message)

    def _detach(self) -> None:
        if self._observer is not None:
            self._observer.detach()
        self._hooks.remove()
        self.waits.close()
        self._data.close()

    # ------------------------------------------------------------ boundary and fence

    def _pass(self, step: int) -> None:
        self._data.step()
        if not self._since_resume:
            self._report(self._checks.schedulers())
        super()._pass(step)

    def _passing(self) -> None:
        self.waits.boundary()

    def _before_update(self) -> None:
        self.waits.fence()
        super()._before_update()

    def _collect(self) -> Sequence[Source]:
        sources = self._state.refresh()
        layout = (self._state.registrations, [len(tree.params) for tree in self._state.optimizers])
        # Custom and extra state can also appear while the tensor set stays the same, so check at growing intervals.
        if layout != self._checked_layout or self._since_resume >= self._next_check:
            with _rng.preserved(self._generators):
                self._custom.check()
            self._report(self._checks.structure())
            self._checked_layout, self._next_check, self._check_extras = layout, 16 * self._since_resume, True
        return sources

    def _identities(self) -> Iterable[tuple[int, ...]]:
        return self._state.identities()

    def _marks_now(self) -> object:
        return self._state.marks()

    def _unready(self) -> str:
        if self._hooks.updates == 0 and self._optimizers:
            return "no update yet: the optimizer's tensors are not known"
        if not self._moved and self._gradients_alive():
            return "gradients of an unfinished accumulation are alive: ckpt.step() belongs after zero_grad()"
        return ""

    def _gradients_alive(self) -> bool:
        """Whether a gradient exists that is not zero. After an update gradients may be alive because the loop clears
        them at its beginning; without one they are the sum of micro-batches that a resumed run would lack."""
        groups = [group for each in self._optimizers for group in each.param_groups]
        grads = [param.grad for group in groups for param in group["params"] if param.grad is not None]
        return any(_holds_something(grad) for grad in grads)

    def _small(self) -> dict[str, object]:
        small = self._state.small()
        small["format"] = FORMAT
        # The loader comes first: asking some for their state draws random numbers.
        small.update(self._data.state())
        small["extra"] = self._extra.state()
        if self._check_extras:
            self._check_extras = False
            with _rng.preserved(self._generators):
                self._report(self._checks.extras(small["extra"]))
        if custom := self._custom.state():
            small["custom"] = custom
        small["hyperparameters"] = self._hyperparameters.record
        small["rng"] = self._data.cursor.saved_rng = _rng.capture(self._generators)
        return small

    def _small_in_between(self) -> dict[str, object]:
        """A run that is not resumed would not be asked at this step, and both must draw the same random numbers."""
        with _rng.preserved(self._generators):
            return self._small()

    # ------------------------------------------------------------ restore

    def _load(self, resumed: Resumed) -> None:
        if resumed.shards is not None:
            with self._optimizers_as_saved(resumed.shards.small(0)):
                self._load_shards(resumed.shards)
        elif resumed.image is not None:
            with self._optimizers_as_saved(resumed.image.small):
                self._load_image(resumed.image)

    @contextmanager
    def _optimizers_as_saved(self, small: Any) -> Iterator[None]:
        """Load through the outer objects if release 0.1.0 saved a container's merged state as one optimizer."""
        state = self._state
        if "hyperparameters" in _known_format(small) or not any(map(merges_states, self._given)):
            yield
            return
        self._state = TrainingState(state.models, self._given)
        try:
            yield
        finally:
            self._state = state
        for tree in state.optimizers:
            tree.walk()
        state.rebuild()

    def _load_image(self, image: Any) -> None:
        """What this rank saved, as it is."""
        small = _known_format(image.small)
        if not self._data.matches(small):
            had = "a" if "loader" in small else "no"
            raise ModelMismatch(f"the checkpoint was saved with {had} data loader attached, and this run differs.")
        self._custom.prepare_load(small.get("custom", {}))
        load(image, self._state, small)
        for tree in self._state.optimizers[len(small["optimizers"]) :]:
            if not tree.state:
                self._say_once("state_not_loaded", f"the checkpoint has no state for the wrapped {tree.kind}")
        self._custom.load(small.get("custom", {}))
        self._saved_hyperparameters = small.get("hyperparameters")
        self._extra.load(small.get("extra", {}))
        self._data.load(small, self._put_back(small["rng"]))
        image.verify_rest()

    def _load_shards(self, shards: SavedShards) -> None:
        """What other ranks saved, or these in another layout, cut for this rank."""
        smalls = {rank: _known_format(shards.small(rank)) for rank in range(shards.world)}
        mine = smalls.get(self.rank)
        same = shards.world == self.world and mine is not None and self._fits(shards.image(self.rank), mine)
        if self._agreement.all(same):
            self._load_image(shards.image(self.rank))
            return
        plan = plan_reshard(
            shards,
            smalls,
            self._state,
            rank=self.rank,
            extra=self._extra.names,
            loader=self._data.attached is not None,
            agreement=self._agreement,
        )
        self._custom.prepare_load({name for small in smalls.values() for name in small.get("custom", {})})
        plan.apply(self._state)
        self._custom.load(plan.common.custom)
        nearest = smalls[self.rank % shards.world]
        if [each["params"] for each in nearest["optimizers"]] == [t.names_of_groups for t in self._state.optimizers]:
            self._saved_hyperparameters = nearest.get("hyperparameters")
        if "batches" in nearest:
            self._data.cursor.load(nearest["batches"], None)
        for sentence in plan.said:
            self._say_once("reshard", sentence)
        self._load_common(plan.common)
        self._say_not_carried(shards, plan.common)

    def _fits(self, image: Any, small: Mapping[str, Any]) -> bool:
        """Whether this rank is laid out as the one was that saved `image`."""
        self._state.rebuild()
        return (
            self._data.matches(small)
            and set(small.get("extra", {})) == self._extra.names
            and not differences(image, self._state, small)
        )

    def _load_common(self, common: Common) -> None:
        """The small state that all saved ranks agreed on."""
        self._extra.load(common.extra, partly=True)

        def put_back() -> None:
            # What is not carried keeps the numbers that it has at this moment.
            now = _rng.capture(self._generators)
            carried = {**common.rng}
            if "generators" in carried:
                carried["generators"] = {**now.get("generators", {}), **carried["generators"]}
            self._put_back({**now, **carried})()

        self._data.load({} if common.loader is None else {"loader": common.loader, "extra": common.extra}, put_back)

    def _say_not_carried(self, shards: SavedShards, common: Common) -> None:
        self._not_carried = common.not_carried
        reasons = defaultdict(list)
        for name in common.not_carried:
            reasons[common.why[name]].append(name)
        for why, names in reasons.items():
            # All ranks have read the same; only which modules have states of their own may differ.
            shared = self.rank != 0 and not any(name.startswith("modules.") for name in names)
            (self._log.info if shared else self._log.warning)(
                "not_carried",
                step=shards.step,
                names=",".join(names),
                note=f"saved by {shards.world} ranks, loaded by {self.world}: each {why}, and begins anew",
            )

    def _put_back(self, saved: Mapping[str, Any]) -> Callable[[], None]:
        def put_back() -> None:
            for sentence in _rng.restore(dict(saved), self._generators):
                self._say_once("random_numbers", sentence)

        return put_back


def _known_format(small: Any) -> dict[str, Any]:
    """Small state that this adapter can read; FormatError for another."""
    if not isinstance(small, dict) or small.get("format") != FORMAT:
        known = small.get("format") if isinstance(small, dict) else type(small).__name__
        raise FormatError(f"the small state of the checkpoint has format {known!r}, this adapter reads {FORMAT}.")
    return small


def _holds_something(grad: torch.Tensor) -> bool:
    """Whether the part of a gradient that this rank holds is not all zero. Asks no other rank."""
    local = grad._local_tensor if is_dtensor(grad) else grad
    return local.layout is not torch.strided or bool(local.count_nonzero())
