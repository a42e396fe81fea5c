"""The object that a training loop of MindSpore holds."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from threading import get_ident
from typing import Any

import numpy as np

from baft_client.adapter.extra import ExtraState
from baft_client.adapter.loading import Put, check_same, copy_tensor, in_host_memory, load_parts, load_same, smalls_of
from baft_client.loop import LoopCheckpointer
from baft_client.restore.checkpoint_reader import SavedShards, split_small
from baft_client.session import Session
from baft_client.snapshot.controller import ScheduleSaid
from baft_client.source import Outcome, Resumed, Source
from baft_mindspore import _seeds
from baft_mindspore._counting import CountingCallbacks
from baft_mindspore._data import DataPosition
from baft_mindspore._device import StreamCopier
from baft_mindspore._framework import settle
from baft_mindspore._hyperparameters import Hyperparameters, parse_keep
from baft_mindspore._parameters import Parameters
from baft_mindspore._registry import StateRegistry
from baft_mindspore._updates import OptimizerUpdates
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.errors import FormatError, ModelMismatch, UsageError
from baftd.pipeline.events import EventKind
from baftd.pipeline.schedules import build

__all__ = ["Checkpointer"]

LOAD_TIMEOUT = 60.0
"""Seconds that a device may take for one tensor."""
FORMAT = 1
"""Of the small state that this adapter writes."""


class Checkpointer(LoopCheckpointer):
    """Made by `attach`; see `LoopCheckpointer` for what a loop calls.

    A snapshot is copied beside the next forward and backward pass only behind a gate: something in front of the update
    that has been seen to fire in the step before. Else it is copied within `step()`, and that is said.
    """

    def __init__(
        self,
        session: Session,
        parameters: StateRegistry,
        optimizers: Sequence[Any],
        extra: ExtraState,
        *,
        strategy: bytes = b"",
        copier: StreamCopier | None = None,
        alike: Collection[str] = (),
        hooks: bool,
        launches: bool = True,
    ) -> None:
        """`strategy`: how MindSpore cuts the parameters, encoded. `copier`: of the device that they lie on; None: they
        lie in host memory. `alike`: parameters that mean the same on every rank though their bytes differ (moving
        averages of data-parallel ranks). `hooks`: the optimizers' hooks fire (PYNATIVE mode).
        `launches`: the next step begins when `step()` returns; else `launch()` says when."""
        self._hooks: OptimizerUpdates = OptimizerUpdates(
            optimizers, self._before_update, hooks=hooks, device=copier is not None
        )
        super().__init__(session, self._hooks, framework="mindspore")
        self._registry = parameters
        self._optimizers = optimizers
        self._hyperparameters = Hyperparameters((), ())
        self._restorable: dict[str, TensorEntry] = {}
        """The tensors that existed at `resume()`, which are those that the same script can load."""
        self._compared: Parameters | None = None
        self._optional: list[str] = []
        """Names of saved tensors that a restart may lack."""
        self._extra = extra
        self._strategy = strategy
        self._alike = "\n".join(sorted(alike))
        self._put = in_host_memory if copier is None else _through(copier)
        self._launches = launches
        self._thread = get_ident()
        self._looked = False
        """At this very boundary: a look at every parameter takes 0.6 us."""
        self._seen: list[tuple[int, ...]] = []
        """Identities of the stable sources when the step was launched."""
        self._count = 1
        self.data = DataPosition(self._log)
        self.callbacks = CountingCallbacks()
        """Counters of MindSpore's own callbacks. Saved at each boundary and restored by `resume()`."""
        for name, nbytes in self._parameters.large_volatile:
            self._log.warning(
                "large_buffer", name=name, bytes=nbytes,
                note="no optimizer updates it, so it is copied at the boundary, while training waits; stable=[pattern] "
                "moves it beside the next step if it does not change between two updates",
            )  # fmt: skip

    @property
    def _parameters(self) -> Parameters:
        return self._registry.parameters

    @property
    def epoch_steps(self) -> int:
        """Batches per epoch; 0 if unknown."""
        return self.data.epoch_steps

    @epoch_steps.setter
    def epoch_steps(self, value: int) -> None:
        self.data.epoch_steps = value

    @property
    def data_random(self) -> dict[str, Any]:
        """Python's and NumPy's random state when the first batch was read."""
        return self.data.initial_rng

    @data_random.setter
    def data_random(self, value: dict[str, Any]) -> None:
        self.data.initial_rng = value

    def resume(
        self,
        *,
        fresh: bool = False,
        takeover: bool = False,
        reshard: bool = False,
        timeout: float | None = None,
        keep: str | Iterable[str] = (),
    ) -> int:
        """Load the newest checkpoint and return its step. See `LoopCheckpointer.resume`.

        `keep` names hyperparameters ("lr", "momentum") for which a value changed in the script replaces the saved one.
        """
        if self._step is None:
            settle()
            self._registry.refresh()
            self._restorable = {source.entry.name: source.entry for source in self._parameters.sources}
            self._hyperparameters = Hyperparameters(self._optimizers, self._parameters.named, parse_keep(keep))
        step = super().resume(fresh=fresh, takeover=takeover, reshard=reshard, timeout=timeout)
        for event, note in self._hyperparameters.reconcile():
            self._log.warning(event, note=note)
        return step

    @contextmanager
    def window(self, kind: EventKind = EventKind.WAIT_RECV) -> Iterator[None]:
        """The loop waits within (for another stage, for data), so the snapshot under way may be copied. Use it around
        every such wait, at every step. `kind` is for reports."""
        windows = self._session.windows
        windows.register("loop")
        began = windows.enter(kind)
        try:
            yield
        finally:
            windows.waited(kind, began)

    @contextmanager
    def operation(self, kind: EventKind, stage: int, micro: int) -> Iterator[None]:
        """The loop runs a forward or backward pass of one micro-batch within. For `baftd show --bubbles`, `baftd trace`
        and the daemon, which learns from it what copying costs; nothing waits for it."""
        began = time.monotonic_ns()
        try:
            yield
        finally:
            self._session.recorder.add(kind, stage, micro, began, time.monotonic_ns())

    def pipeline(self, stage: int, stages: int, micro: int, schedule: str = "1F1B") -> None:
        """Say that this rank is one stage of a pipeline that the loop runs by itself, with `micro` micro-batches in a
        step. Call it before the first step. `schedule`: "1F1B", "GPipe", or another name that `baftd plan` knows.

        Raises UsageError for what is no pipeline."""
        build(schedule, stages, micro, 1)
        if not 0 <= stage < stages:
            raise UsageError(f"stage {stage} is none of a pipeline of {stages} stages: they are counted from 0.")
        self._session.stages = (stage,)
        self._session.schedule = ScheduleSaid(
            name=schedule, ranks=stages, place=stage, stages=stages, own=[stage], micro=micro
        )

    def batches(self, dataset: Any, epochs: int, *, prefetch: bool | None = None) -> Iterator[Any]:
        """Yield the batches that the job has not trained yet. Call it after `resume()`.

        Args:
            dataset: A MindSpore dataset. The job starts at its `init_step`.
            epochs: Total number of epochs, counted from the start of the job.
            prefetch: If False, `step()` marks every batch drawn so far as trained. If True, the loop reads ahead and
                each step is one batch. By default this is inferred from the first two steps.
        """
        _seeds.fix_data_seed(self.incarnation)
        yield from self.data.batches(dataset, epochs, prefetch)

    def launch(self) -> None:
        """The next step begins now. Raises nothing."""
        if self._since_resume:
            # Where time has passed since the boundary, they are read again.
            self._seen = self._parameters.known() if self._launches else self._parameters.identities()
            if self._hooks.uncounted:
                self._session.clock_windows.distrust("an optimizer does not count its updates")
            self._session.clock_windows.step_begin()

    def gate(self, optimizer: int = 0) -> Callable[[], None]:
        """What a gate in front of the updates of that optimizer calls: in whatever thread, raising nothing."""
        return lambda: self._hooks.begins(optimizer)

    def remember(self) -> Callable[[], list[str]]:
        """Remember as they are now: volatile parameters (learning rates, counters, moving averages), `extra`, and what
        callbacks count. The function that is returned gives them these values back, and returns the names of parameters
        that had others."""
        settle()
        give_back, extra, counted = self._parameters.remember(self._put), self._extra.state(), self.callbacks.state()

        def undo() -> list[str]:
            settle()
            self._extra.load(extra)
            self.callbacks.load(counted)
            return give_back()

        return undo

    # ------------------------------------------------------------ boundary and fence

    def step(self, count: int = 1) -> None:
        """The boundary: the step is complete, and no part of the next one has begun. `count`: of several steps, where
        one launch runs them all (data sinking)."""
        self._count = count
        super().step()

    def _pass(self, step: int) -> None:
        settle()
        self._hooks.refresh()
        if not self._since_resume:  # not at attach(): a scheduler may be created later
            for event, note in self._registry.find_misuse():
                self._log.warning(event, note=note)
        self.data.step(self._count)
        step += self._count - 1
        self._hooks.learn(self._updates_at_boundary)
        if self._hooks.twice:
            self._session.clock_windows.distrust("an optimizer began two updates in one step")
        super()._pass(step)
        if self._launches:
            self.launch()

    def _before_update(self) -> None:
        if self._fenced and not self._begun:
            return
        self._begun, self._fenced = False, True
        self._session.clock_windows.gate_fired(self._hooks.updates)

    def _end_copy(self) -> Outcome:
        self._looked = False
        updates = self._hooks.updates
        if self._hooks.counting and updates == self._updates_at_boundary:
            # Nothing was updated (an overflow; save() right after step()): that no gate fired says nothing.
            self._session.clock_windows.called_off()
        return self._session.fence(updates)

    def _collect(self) -> Sequence[Source]:
        self._registry.refresh()
        if self._compared is not self._parameters:
            self._compare_with_resume()
        self._looked = True
        return self._parameters.sources

    def _compare_with_resume(self) -> None:
        """Warn now about parameters that a restart of the same script could not load."""
        self._compared = parameters = self._parameters
        entries = {source.entry.name: source.entry for source in parameters.sources}
        self._optional = [
            one.name
            for one in parameters.named
            # A frozen parameter that the network creates on first use is typically a cache.
            if (one.optional if one.name in self._restorable else one.weight and not one.parameter.requires_grad)
        ]
        names = (entries.keys() | self._restorable.keys()) - self._registry.large_buffers.keys()
        if changed := sorted(name for name in names if entries.get(name) != self._restorable.get(name)):
            self._say_once(
                "parameters_changed",
                f"parameters were added, removed or reshaped after resume(): {', '.join(changed)}. Checkpoints hold "
                "the new set; to load it, a restart must make the same change before it calls resume()",
            )

    def _identities(self) -> Iterable[tuple[int, ...]]:
        # Within a launch MindSpore would wait for that launch. Nobody can give parameters other memory there.
        return self._parameters.identities() if get_ident() == self._thread else self._seen

    def _marks_now(self) -> object:
        if self._looked:
            self._looked = False
            return self._parameters.addresses
        return self._parameters.marks()

    def _small(self) -> dict[str, object]:
        return {
            "format": FORMAT,
            "framework": "mindspore",
            **({"strategy": self._strategy} if self._strategy else {}),
            "alike": self._alike,
            "epoch_steps": self.epoch_steps,
            "data": self.data.state_dict(),
            "cells": self._registry.state_dict(),
            "optional": self._optional,
            "hyperparameters": self._hyperparameters.initial,
            "callbacks": self.callbacks.state(),
            "data_random": self.data_random,
            "extra": self._extra.state(),
            "rng": _seeds.capture(),
        }

    def _detach(self) -> None:
        self._hooks.remove()

    # ------------------------------------------------------------ restore

    def _load(self, resumed: Resumed) -> None:
        shards, image = resumed.shards, resumed.image
        if shards is not None and shards.world == self.world:
            mine = shards.image(self.rank)
            sources, ignored = self._select(_known(mine.small), mine.entries)
            saved = {name: entry for name, entry in mine.entries.items() if name not in ignored}
            if {name: source.entry for name, source in sources.items()} == saved:
                image = mine
        if image is not None:
            small = _known(image.small)
            sources, ignored = self._select(small, image.entries)
            saved = {name: entry for name, entry in image.entries.items() if name not in ignored}
            check_same({name: source.entry for name, source in sources.items()}, saved, image.step)
            load_same(image, sources, self._put, partly=True)
            self._report_unloaded(small, sources, ignored)
            self._load_small(small, resumed.step)
            return
        assert shards is not None
        self._load_shards(shards)

    def _load_shards(self, shards: SavedShards) -> None:
        """What other ranks saved, or these in another layout, cut for this rank."""
        smalls = smalls_of(shards)
        first = _known(smalls[0])
        alike = set(str(first.get("alike", "")).split("\n"))
        saved = {name: entry for rank in range(shards.world) for name, entry in shards.entries(rank).items()}
        selected, ignored = self._select(first, saved)
        sources = list(selected.values())
        load_parts(shards, [one for one in sources if one.entry.name not in alike], self.rank, self._put)
        one_rank = shards.image(self.rank % shards.world)
        for source in sources:
            name, nbytes = source.entry.name, source.entry.nbytes
            if name in alike:
                self._put(source.address, nbytes, partial(copy_tensor, one_rank, name, nbytes))
        self._report_unloaded(first, selected, ignored)
        carried, dropped = split_small({rank: _flat(small) for rank, small in smalls.items()})
        small: dict[str, Any] = {"imported": first.get("imported", False), "extra": {}}
        for name, value in carried.items():
            if name.startswith("extra."):
                small["extra"][name.removeprefix("extra.")] = value
            else:
                small[name] = value
        if shards.world != self.world:
            small.pop("epoch_and_batch", None)  # an epoch had a different number of batches
        bookkeeping = ("strategy", "alike", "optional", "hyperparameters")
        self._not_carried = tuple(name for name in dropped if name not in bookkeeping)
        if self._not_carried:
            self._log.warning(
                "not_carried", step=shards.step, names=",".join(self._not_carried),
                note=f"saved by {shards.world} ranks, loaded by {self.world}: each had its own, and begins anew",
            )  # fmt: skip
        self._load_small(small, shards.step, partly=True)

    def _select(self, small: Mapping[str, Any], saved: Mapping[str, TensorEntry]) -> tuple[dict[str, Source], set[str]]:
        """Return the sources that must be loaded, by stored name, and the saved names that may be left unused."""
        parameters, imported = self._parameters, small.get("imported")
        kept = self._hyperparameters.select_kept(small.get("hyperparameters", {}))
        optional = {one.name for one in parameters.named if one.optional}
        sources = {
            name: source
            for name, source in (parameters.found_in(saved) if imported else parameters.stored).items()
            if source.entry.name not in kept
            and (source.entry.name not in optional or (name in saved and saved[name].shape == source.entry.shape))
        }
        dispensable = {*kept, *small.get("optional", ())}
        return sources, {name for name in saved.keys() - sources.keys() if imported or saved[name].name in dispensable}

    def _report_unloaded(self, small: Mapping[str, Any], loaded: Collection[str], ignored: set[str]) -> None:
        kept = self._hyperparameters.select_kept(small.get("hyperparameters", {}))
        missing = self._parameters.stored.keys() - {*loaded, *kept, *small.get("cells", ())}
        for event, names, note in (
            ("begins_anew", missing, "not in the checkpoint; these keep their initial values"),
            ("not_taken", ignored - kept, "in the checkpoint, but the job has no matching parameter"),
        ):
            if names:
                self._log.warning(event, names=",".join(sorted(names)), note=note)

    def _load_small(self, small: Mapping[str, Any], step: int, *, partly: bool = False) -> None:
        self.data.load(small, step)
        if small.get("imported"):
            self._log.warning("imported", note="an imported checkpoint has no random state; the script's seeds apply")
            return
        self._extra.load(small.get("extra", {}), partly=partly)
        self.callbacks.load(small.get("callbacks", {}))
        if unexpected := self._registry.load_state_dict(small.get("cells", {})):
            note = "in the checkpoint, but the job has no matching buffer"
            self._log.warning("not_taken", names=",".join(unexpected), note=note)
        if "rng" in small:
            _seeds.restore(small["rng"])


def _through(copier: StreamCopier) -> Put:
    """Bytes are read and verified in host memory, and go on to the device: one tensor at a time."""

    def put(address: int, nbytes: int, read: Callable[[int], None]) -> None:
        host = np.empty(nbytes, np.uint8)
        read(int(host.ctypes.data))
        copier.load([(address, int(host.ctypes.data), nbytes)], LOAD_TIMEOUT)

    return put


def _flat(small: Mapping[str, Any]) -> dict[str, object]:
    """The small state with each of the user's own objects as an item of its own."""
    rest = {name: value for name, value in small.items() if name != "extra"}
    return rest | {f"extra.{name}": value for name, value in small.get("extra", {}).items()}


def _known(small: Any) -> dict[str, Any]:
    """Small state that this adapter can read."""
    if not isinstance(small, dict) or small.get("framework") != "mindspore":
        raise ModelMismatch("the checkpoint was not saved by a MindSpore program.", hint="Use another job name.")
    if small.get("format") != FORMAT:
        known = small.get("format")
        raise FormatError(f"the small state of the checkpoint has format {known!r}, this adapter reads {FORMAT}.")
    return small
