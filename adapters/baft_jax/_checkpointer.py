"""`attach` and the checkpointer that a JAX training loop calls."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, TypeVar

import jax
import numpy as np
from jax.experimental import multihost_utils

from baft_client import LoopCheckpointer, Outcome, Resumed, Session, Source
from baft_client.adapter import rng
from baft_client.adapter.extra import ExtraState, Walker
from baft_client.adapter.loading import load_aux_state
from baft_client.adapter.release_checks import report_if_untested
from baft_client.adapter.unsaved import ArrayLoopSearch, SavedArrays, SavedObjects
from baft_client.loop import CaptureReason, StepUpdates
from baft_client.process.group import GroupIdentity, agree_on_identity
from baft_jax._hyperparameters import Hyperparameters
from baft_jax._leaves import ArraySpec, is_key
from baft_jax._overflows import OverflowWatch
from baft_jax._placement import can_describe
from baft_jax._restore import Template, is_promoted, tree_record
from baft_jax._state import StepState
from baft_jax._unsaved import JaxObjects, sample_array
from baftd.errors import ModelMismatch, UnsupportedTensor, UsageError
from baftd.settings import Settings

__all__ = ["Checkpointer", "attach"]

_Tree = TypeVar("_Tree")
_FORMAT = 1
"""Version of the auxiliary state and of the names of the leaves."""


def attach(
    *,
    job: str,
    extra: Mapping[str, Any] | None = None,
    rank: int | None = None,
    world: int | None = None,
    settings: Settings | None = None,
    strict: bool | None = None,
    audit: int | None = None,
) -> Checkpointer:
    """Create a checkpointer. With several processes, call this in all of them, after `jax.distributed.initialize()`.

    Args:
        job: Name of the training job. A run with the same name resumes from its checkpoints.
        extra: State outside the pytree, by name, which `resume()` restores in place. A value is a dict of plain data,
            a random generator, or an object such as a data iterator with `state_dict()` and `load_state_dict()`, or
            with `get_state()` and `set_state()`. These may nest. JAX arrays in them are restored as NumPy arrays.
        rank: Rank of this process. Defaults to `jax.process_index()`, or else to the launcher's variables.
        world: Number of processes.
        settings: Settings to use. By default they are loaded the same way as for the CLI.
        strict: Whether to raise an error instead of skipping a snapshot. Defaults to the `strict` setting.
        audit: Compare every N-th snapshot with the state byte by byte; 0 disables audits. Defaults to the `audit`
            setting (automatic).

    Returns:
        The checkpointer. Call its `resume()` before the first step.

    Raises:
        UsageError, StateTreeError: A value of `extra` cannot be saved.
        RankError, JobNameError, SettingsError: See `baft_client.Session.attach`.
    """
    values = ExtraState(extra or {}, walker=_JaxWalker)
    identity = GroupIdentity(rank, world, None)
    if jax.process_count() > 1:
        identity = agree_on_identity(jax.process_index(), jax.process_count(), _broadcast, rank=rank, world=world)
    session = Session.attach(
        job, rank=identity.rank, world=identity.world, incarnation=identity.incarnation, settings=settings,
        strict=strict, audit=audit, framework="jax",
    )  # fmt: skip
    return Checkpointer(session, values)


class _JaxWalker(Walker):
    """Saves the JAX arrays in `extra`, such as a best loss, as NumPy arrays."""

    def pack_leaf(self, value: Any, path: str) -> Any:
        if isinstance(value, jax.Array):
            if is_key(value) or not (value.is_fully_addressable or value.is_fully_replicated):
                raise UsageError(
                    f"{path} holds a PRNG key or a sharded array, which extra cannot restore.",
                    hint="Put it in the tree that you pass to resume() and step().",
                )
            # float32 holds the values of bfloat16 and the like exactly.
            value = np.asarray(value, np.float32 if value.dtype.isbuiltin == 2 else None)
        return super().pack_leaf(value, path)


def _broadcast(data: bytes) -> bytes:
    return np.asarray(multihost_utils.broadcast_one_to_all(np.frombuffer(data, np.uint8)), np.uint8).tobytes()


class Checkpointer(LoopCheckpointer):
    """Checkpointer for a pytree. Create it with `attach`, and use it as a context manager.

    Call `resume(state)` once, and `step(state)` at the end of every step. Arrays are immutable, so the loop needs no
    `fence()`. Use `paused()` to keep a long evaluation from being taken for a hang.
    """

    _uses_shards_after_load = False

    def __init__(self, session: Session, extra: ExtraState) -> None:
        """Initialize the checkpointer. Use `attach` instead of calling this directly."""
        self._updates = StepUpdates()
        super().__init__(session, self._updates, framework="jax")
        report_if_untested("jax")
        session.disable_standby()  # it would prevent donation, or copy from the devices, in every step
        self._extra = extra
        self._register_extra(extra)
        self._state = StepState(session.world)
        session.fetch = self._fetch
        session._rank_info.peek = lambda sources, all_bytes: self._state.peek(sources, all_bytes)
        self._check_arrays(lambda: {spec.shape for spec in self._initial.values()}, jax.Array, sample_array)
        self._overflow_watch = OverflowWatch(self._overflows)
        self._objects = JaxObjects(self._read_saved)
        self._search: ArrayLoopSearch | None = None
        self._searched_tree: object = None
        """The script's tree, while the search is looking at it."""
        self._hyperparameters = Hyperparameters({}, {})
        self._is_new_job = True
        self._template: Template | None = None
        self._restored: Any = None
        self._initial: Mapping[str, ArraySpec] = {}
        """The template's arrays."""
        self._record: dict[str, object] = {}
        self._recorded: object = None
        """The specs that `_record` describes."""

    def resume(  # type: ignore[override]
        self,
        state: _Tree,
        *,
        fresh: bool = False,
        takeover: bool = False,
        reshard: bool = False,
        timeout: float | None = None,
        initial_step: int = 0,
    ) -> _Tree:
        """Load the newest checkpoint that all processes can restore, and set `steps`. Call it in all processes.

        Args:
            state: The template: a pytree of JAX or NumPy arrays, Python scalars, strings and `ShapeDtypeStruct`s.
            fresh: Start at step 0 and ignore existing checkpoints.
            takeover: Fence a previous run of the job that is still alive instead of waiting for it.
            reshard: Allow shardings or a number of processes that differ from the checkpoint's. It has no effect if
                they are unchanged. `not_carried` lists the per-process values that could not be restored.
            timeout: Seconds to wait for the daemon. Defaults to the `connect_timeout` setting.
            initial_step: Steps that the state has already completed, because the script loaded a checkpoint of its own.
                If the job has no checkpoint, or only older ones, nothing is loaded and counting continues from here.
                A step that a rollback has abandoned is ignored, with a warning. Pass the same value on all ranks.

        Returns:
            `state` itself for a new job. Otherwise a new tree, whose arrays have the template's dtypes, weak types and
            shardings. If training changed a dtype or a sharding of this template, the array has the one that was
            saved. An object that was at several places of the saved tree is shared again.

        Raises:
            ModelMismatch: The tree, or without `reshard` a sharding, differs from the checkpoint's.
            UnsupportedTensor: A leaf cannot be saved.
            BaftError: See `baft_client.LoopCheckpointer.resume`.
        """
        template = self._template = Template(state, self.world, is_loaded=bool(initial_step))
        self._hyperparameters = template.hyperparameters
        self._restored = state
        try:
            super().resume(fresh=fresh, takeover=takeover, reshard=reshard, timeout=timeout, initial_step=initial_step)
            self._initial, self._state.expected_names = template.specs, template.names
            restored: _Tree = self._restored
            if self._session._check is None:  # a check shows the effect instead
                self._searched_tree = restored
                self._search = ArrayLoopSearch(self._objects, self._policy, self._log, self.steps)
            return restored
        finally:
            self._template = self._restored = self._searched_tree = None  # they would keep the arrays alive

    def step(self, state: object, count: int = 1) -> None:  # type: ignore[override]
        """Mark the end of a training step and start its snapshot if one is due. The next step may donate `state`.

        This waits for the previous step to be computed. Around a snapshot it waits for this one, and on an accelerator
        also for the copy to host memory.

        Args:
            state: The pytree that the step returned.
            count: Number of steps since the previous call, such as the length of a `lax.scan`. It may vary from call to
                call, but must be the same in all processes.

        Raises:
            UsageError: Called before `resume()` or under `jit`, `state` has already been donated, or `count` is not a
                positive integer.
            UnsupportedTensor: At a job's first step, `state` does not have the paths and shapes of the template.
            NotResumable: The job is new, and its script has state that a restart would lose.
            BaftError: In strict mode, a snapshot failed.
        """
        step = self._step_after(count)
        with self._state.freeing_in_background():
            self._state.update(state)
            try:
                # Wait here, or the computation would count as a cost of the snapshot.
                if self._begun or self._session.undeclared or self._session.due(step, ended=True):
                    self._state.wait()
                    self._overflow_watch.read(step, state)
                else:
                    self._state.wait_for_previous()
            finally:  # even if the step has failed, the leaves are no longer those of the last boundary
                self._before_update()
                self._updates.updates += step - self.steps
            self._raise_pending()
            if self._search is not None and self._search.is_active:
                self._searched_tree = state
                self._search.on_step(step)
                self._searched_tree = None
            self._end_step(step)
            self._raise_pending()
        if not self._begun:
            self._state.release()

    def close(self) -> None:
        """Disconnect from the daemon, keeping in-memory checkpoints. Safe to call twice."""
        self._objects.close()
        super().close()
        self._state = StepState(self.world)

    def _read_saved(self) -> SavedArrays:
        tree = self._state.arrays if self._searched_tree is None else self._searched_tree
        leaves = jax.tree_util.tree_leaves(tree)
        holders = [tree, *self._extra._values.values(), *self._extra.nested.values()]
        objects = SavedObjects(holders=holders, data=[tree, leaves, *self._extra.dicts])
        return SavedArrays(list(filter(self._objects.is_array, leaves)), objects)

    # ------------------------------------------------------------ LoopCheckpointer

    def _collect(self) -> Sequence[Source]:
        sources = self._state.collect()
        if self._recorded is not self._state.specs:
            self._compare_with_template(self._state.expected_names)
            self._recorded, self._record = self._state.specs, tree_record(self._state.specs, self._initial)
        return sources

    def _fetch(self, sources: Sequence[Source]) -> None:
        self._state.fetch(sources)  # `close` replaces the state, which a bound method would keep alive

    def _compare_with_template(self, names: Sequence[str]) -> None:
        """Refuse a new job whose script would refuse its own checkpoint. Warn if the job has made progress."""
        specs, now = self._state.specs, {*self._state.specs, *self._state.values}
        problems = [f"{name} is only in resume()" for name in names if name not in now]
        problems += [f"{name} is only in step()" for name in sorted(now.difference(names))]
        problems += [
            f"{name} is a Python value in resume() and {specs[name].signature} in step()"
            for name in names
            if name not in self._initial and name in specs and specs[name].shape
        ]
        for name, before in self._initial.items():
            after = specs.get(name, before)
            if before.shape and name in self._state.values:
                problems.append(f"{name} is {before.signature} in resume() and a Python value in step()")
            elif before.signature != after.signature and not is_promoted(before, after):
                problems.append(f"{name} is {before.signature} in resume() and {after.signature} in step()")
            elif [*before.entries] != [*after.entries] and not can_describe(after):
                problems.append(f"{name} has another sharding in step(), which jax.jit(out_shardings=...) prevents")
        if problems:
            more = f", and {len(problems) - 1} more leaves differ" if len(problems) > 1 else ""
            message = f"this script cannot resume exactly: {problems[0]}{more}."
            hint = "Give resume() and step() the same tree, and keep values that change their structure in extra."
            if self._since_resume == 1 and self._is_new_job:
                raise UnsupportedTensor(message, hint=hint)
            hint = f"{hint.rstrip('.')}, under a new job name if this job already has checkpoints."
            self._warn_once("template_differs", f"{message} {hint}")

    def _identities(self) -> Iterable[tuple[int, ...]]:
        return [()] * len(self._state.sources)

    def _state_fingerprint(self) -> object:
        return self._state.is_intact()

    def _capture_aux_state(self, reason: CaptureReason) -> dict[str, object]:
        return {
            "framework": "jax",
            "format": _FORMAT,
            **self._record,
            **self._hyperparameters.aux_state(self._session._state.launch.stage),
            "shared": self._state.shared,
            "values": self._state.values,
            "rng": rng.capture(),
            "extra": self._extra.borrow(),
        }

    def _can_record(self) -> bool:
        return not self._extra.has_custom_objects or (self.world == 1 and self._session.settings.on_demand)

    def _read_for_record(self) -> tuple[Sequence[Source], object]:
        # The leaves that step() kept cannot change.
        return (), {"rng": rng.capture(), "extra": self._extra.borrow()}

    def _force_snapshot(self, timeout: float | None) -> None:
        if self._save_request == "finish" and not self._since_resume:
            self._policy.report(self._hyperparameters.idle_findings(), self._warn_once)
        super()._force_snapshot(timeout)

    def _end_copy(self) -> Outcome:
        outcome = super()._end_copy()
        self._state.release()
        return outcome

    def _load(self, resumed: Resumed) -> None:
        assert self._template is not None
        self._is_new_job = False
        record, carried, self._not_carried = load_aux_state(resumed, self.rank, self.world, ("values", "extra"))
        if record.get("framework") != "jax":
            raise ModelMismatch(
                f"job {self.job} was not saved by baft_jax.",
                hint="Use another job name, or remove the job with `baftd rm`. To continue from another library's "
                "checkpoint, load it in the script and call resume(initial_step=).",
            )
        if record["format"] != _FORMAT:
            raise UsageError(
                f"job {self.job} has JAX state format {record['format']}, but this baftd reads {_FORMAT}.",
                hint="Upgrade baftd.",
            )
        self._hyperparameters.load(carried, self._session._state.launch.stage, is_restart=self._session._is_restart)
        self._restored = self._template.load(resumed, self.rank, record, carried["values"])
        for event, message in self._hyperparameters.warnings():
            self._warn_once(event, message)
        self._extra.load(carried["extra"], allow_missing=True)
        for name in sorted(self._extra.names.difference(carried["extra"])):
            if f"extra.{name}" not in self._not_carried:
                note = f"the checkpoint has no extra[{name!r}], so it keeps its current value. It is saved from now on"
                self._warn_once("state_not_loaded", note)
        if "rng" in carried:
            rng.restore(carried["rng"])
        if self._not_carried:
            note = "these items differed between the processes that saved them, so they keep their initial values"
            self._log.warning("not_carried", items=", ".join(self._not_carried), note=note)

    def _detach(self) -> None:
        """Do nothing, since nothing is installed on the script's objects."""
