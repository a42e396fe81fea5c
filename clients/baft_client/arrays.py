"""Checkpointing for plain NumPy arrays.

Example:
    with baft_client.attach_arrays("demo", {"w": w, "m": m}, extra=lambda: {"seed": seed}) as ckpt:
        for step in range(ckpt.resume(), 1000):
            gradient = ...
            with ckpt.update():         # modify the arrays only inside this block
                m *= 0.9
                m += gradient
                w -= 0.01 * m
            ckpt.step()

If the loop blocks on another rank or on data, mark the wait as a window. Snapshots are then copied during such waits:

    with ckpt.window():
        neighbor.recv_into(buffer)

Pass `parts` to describe each array as a shard of a global array. A later run can then use another world size or
sharding: `ckpt.resume(reshard=True)` assembles each local array from the shards that all ranks saved.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from types import TracebackType
from typing import Any, cast

import numpy as np
import numpy.typing as npt

from baft_client.adapter._last_step import LastStep, SaveRequest, StateChanged
from baft_client.adapter._unsaved.array_loop import ArrayLoopSearch
from baft_client.adapter._unsaved.array_state import ArrayFramework, SavedArrays, saved_by_functions
from baft_client.adapter._unsaved.live import ArrayObjects, LiveObjects
from baft_client.adapter.loading import load_own_shard, load_resharded, read_aux_states
from baft_client.adapter.watch import array_addresses, hash_arrays
from baft_client.policy import MARK
from baft_client.process.exit_reason import current_error, describe_error
from baft_client.restore.checkpoint_reader import SavedShards, split_aux_state
from baft_client.restore.dedup_reader import DedupShardReader
from baft_client.restore.shard_reader import ShardReader
from baft_client.session import Session, check_pin
from baft_client.source import Counters, Outcome, OutcomeKind, Source, SourceTable, dtype_tag
from baft_client.windows.tracker import Windows
from baftd.checkpoint.serialization.shard import TensorEntry, check_entries
from baftd.checkpoint.serialization.state_tree import check_size
from baftd.errors import LayoutError, UnsupportedTensor, UsageError
from baftd.scheduling.events import EventKind
from baftd.settings import Settings
from baftd.telemetry import get_logger
from baftd.wire.messages import Saved

__all__ = ["ArrayCheckpointer", "Part", "attach_arrays"]

_MISSING_PARTS_HINT = (
    "Sharded or replicated arrays must be described with attach_arrays(parts=...) when they are saved. To add that "
    "now, resume with the original ranks, pass parts= and train for one step."
)
_MARK = f"baftd.{MARK}"
"""The policy's mark. It has a prefix because it is stored among the script's own items."""

Extra = Mapping[str, object] | Callable[[], Mapping[str, object]] | None


@dataclass(frozen=True)
class Part:
    """The position of a local array within a global array. Ranks with equal ranges hold replicas."""

    shape: tuple[int, ...]
    """Shape of the global array."""
    ranges: tuple[tuple[int, int], ...]
    """One (start, stop) pair per dimension. A 1-D local array may instead give one range of the flattened global
    array.
    """
    name: str = ""
    """Name of the global array. Defaults to the local array's name. Several local arrays may share one global array."""


def attach_arrays(
    job: str,
    arrays: Mapping[str, npt.NDArray[Any]],
    *,
    parts: Mapping[str, Part] | None = None,
    extra: Extra = None,
    load_extra: Callable[[dict[str, Any]], None] | None = None,
    volatile: tuple[str, ...] = (),
    rank: int | None = None,
    world: int | None = None,
    settings: Settings | None = None,
    strict: bool | None = None,
    audit: int | None = None,
    **session: Any,
) -> ArrayCheckpointer:
    """Create a checkpointer for NumPy arrays that are updated in place.

    Args:
        job: Name of the training job.
        arrays: Writable, C-contiguous arrays by name. The same objects must be used for the whole run, because they are
            restored in place.
        parts: Position in a global array for each sharded or replicated array. Other arrays are private to this rank.
        extra: Auxiliary state such as seeds and counters, or a function that returns it. It is saved with every
            snapshot.
        load_extra: Called by `resume()` with the saved auxiliary state. Alternatively, read `extra_restored`.
        volatile: Names of arrays that also change between updates. `step()` copies them synchronously.
        rank: Rank of this process. Together with `world`, overrides the launcher's environment variables.
        world: Number of ranks.
        settings: Settings to use. By default they are loaded the same way as for the CLI.
        strict: Whether to raise an error instead of skipping a snapshot. Defaults to the `strict` setting.
        audit: Compare every N-th snapshot with the arrays byte by byte; 0 disables audits. Defaults to the `audit`
            setting (automatic).
        **session: Additional arguments for `Session.attach`.

    Returns:
        The checkpointer. Call its `resume()` before the first step.

    Raises:
        UnsupportedTensor: An array is not contiguous, not writable or not numeric.
        UsageError: `parts` or `volatile` names an unknown array, or an array's shape does not match its part.
        RankError, JobNameError, SettingsError: See `Session.attach`.
    """
    parts = parts or {}
    for argument, names in (("volatile", volatile), ("parts", parts)):
        if unknown := set(names) - set(arrays):
            raise UsageError(f"{argument} names {sorted(unknown)}, which are not among the arrays.")
    sources = [_source(name, array, name in volatile, parts.get(name)) for name, array in arrays.items()]
    stored = dict(zip(arrays, check_entries([source.entry for source in sources]), strict=True))
    check_size(extra, "extra")
    attached = Session.attach(
        job, rank=rank, world=world, settings=settings, strict=strict, audit=audit, framework="numpy", **session
    )
    return ArrayCheckpointer(attached, arrays, stored, sources, extra, load_extra)


def _source(name: str, array: npt.NDArray[Any], volatile: bool, part: Part | None) -> Source:
    tag = dtype_tag(array.dtype)
    if tag == array.dtype.name or not array.dtype.isnative:
        raise UnsupportedTensor(
            f"array {name!r} has unsupported dtype {array.dtype}: expected a native-endian numeric type."
        )
    if not array.flags.c_contiguous or not array.flags.writeable:
        raise UnsupportedTensor(
            f"array {name!r} is not {'writable' if array.flags.c_contiguous else 'C-contiguous'}.",
            hint="It is restored in place; pass the array that owns the data, or a contiguous copy.",
        )
    entry = TensorEntry(
        name=(part.name if part else "") or name,
        dtype=tag,
        shape=tuple(array.shape),
        nbytes=array.nbytes,
        kind="volatile" if volatile else "stable",
        global_shape=tuple(part.shape) if part else None,
        ranges=tuple((start, stop) for start, stop in part.ranges) if part else None,
    )
    return Source(
        entry=entry,
        address=int(array.ctypes.data),
        keep=array,
        itemsize=array.itemsize,
    )


class ArrayCheckpointer:
    """Checkpointer for a set of NumPy arrays. Create it with `attach_arrays`.

    Call `resume()` once, modify the arrays inside `update()`, and call `step()` at the end of every step. As a context
    manager it calls `finish()` on normal exit. After an exception it keeps the in-memory checkpoints for the next run.
    """

    def __init__(
        self,
        session: Session,
        arrays: Mapping[str, npt.NDArray[Any]],
        stored: Mapping[str, str],
        sources: list[Source],
        extra: Extra,
        load_extra: Callable[[dict[str, Any]], None] | None,
    ) -> None:
        """Initialize the checkpointer. Use `attach_arrays` instead of calling this directly."""
        self.session = session
        self.extra_restored: dict[str, Any] = {}
        """Auxiliary state of the step that `resume` restored."""
        self.not_carried: tuple[str, ...] = ()
        """Names of auxiliary-state items that resharding could not restore, because they differed between ranks."""
        self._log = get_logger("client").bind(job=session.job, rank=session.rank)
        # Sort stable arrays first: `_read_identities` returns the identities of that prefix.
        by_name = sorted(zip(arrays.items(), sources, strict=True), key=lambda one: one[1].entry.kind)
        sources = [source for _, source in by_name]
        self._in_order = [array for (_, array), _ in by_name]
        self._hash_arrays = hash_arrays if all(issubclass(type(a), np.ndarray) for a in self._in_order) else None
        self._hash: int | None = None
        self._by_stored_name = {stored[name]: source for (name, _), source in by_name}
        self._stable = sum(source.entry.kind == "stable" for source in sources)
        self._addresses: list[int] = []
        self._identities: list[tuple[int, ...]] = []
        self._sources = SourceTable(sources)
        shapes = {array.shape for array in self._in_order}
        self._live = LiveObjects(ArrayObjects(lambda: shapes), self._log, session._check)
        self._extra = extra
        self._load_extra = load_extra
        self._policy = session._state.policy
        session.run_specific.append(_MARK)
        self._objects = ArrayFramework(self._read_saved)
        self._search: ArrayLoopSearch | None = None
        self._searched_extra: object = None
        """The auxiliary state, while the search is looking at it."""
        self._is_doubtful = False
        """Whether the policy allows the last step a snapshot only if the script asks for one."""
        self._step = self._resumed_step = 0
        self._updates = 0
        self._changed = True  # since the last boundary
        self._newest_step = LastStep(
            session._state,
            session.settings.overhead_budget,
            lambda event, reason: self._log.warning(event, reason=reason),
            extra_key=None,
        )

    @property
    def counters(self) -> Counters:
        """Snapshot statistics of the session."""
        return self.session.counters

    @property
    def windows(self) -> Windows:
        """The full window API, for loops that need several window sources, kinds of wait or threads."""
        return self.session.windows

    def window(self, kind: EventKind = EventKind.WAIT_RECV) -> AbstractContextManager[None]:
        """Mark a blocking wait during which the snapshot in progress may be copied.

        Starting with the step after the first call, snapshots are copied in windows instead of continuously, so open
        them in every step. The daemon's copy plan covers whatever does not fit (see `baftd status`).

        Args:
            kind: Kind of wait, used in the daemon's reports.

        Returns:
            A context manager to wrap around the wait.
        """
        self.session.windows.register("loop")
        return self.session.windows.waiting(kind)

    def resume(
        self,
        *,
        fresh: bool = False,
        takeover: bool = False,
        reshard: bool = False,
        timeout: float | None = None,
        initial_step: int = 0,
    ) -> int:
        """Load the newest checkpoint that all ranks can restore.

        Args:
            fresh: Start at step 0 and ignore existing checkpoints.
            takeover: Fence a previous run of the job that is still alive instead of waiting for it.
            reshard: Allow a world size or sharding that differs from the checkpoint's. Has no effect if this rank's
                layout is unchanged.
            timeout: Seconds to wait for the daemon. Defaults to the `connect_timeout` setting.
            initial_step: Steps that the state has already completed, because the script loaded a checkpoint of its own.
                If the job has no checkpoint, or only older ones, nothing is loaded and counting continues from here.
                A step that a rollback has abandoned is ignored, with a warning. Pass the same value on all ranks.

        Returns:
            The first step to run. A new job returns `initial_step`.

        Raises:
            ModelMismatch: The arrays do not match the checkpoint. The message lists all differences.
            LayoutError: With `reshard`, the checkpoint does not cover this rank's arrays. The message lists all gaps.
            BaftError: See `Session.resume`.
        """
        resumed = self.session.resume(
            fresh=fresh,
            takeover=takeover,
            reshard=reshard,
            timeout=timeout,
            initial_step=initial_step,
            follows_rollback=True,
        )
        step = self.session._state.steps.current
        try:
            image, shards = (resumed.image, resumed.shards) if resumed.step == step else (None, None)
            if image is not None:
                self._load(image)
            elif shards is not None and shards.world == self.session.world and self._has_same_layout(shards):
                self._load(shards.image(self.session.rank))
            elif shards is not None:
                self._load_parts(shards)
            mark = {MARK: self.extra_restored.pop(_MARK)} if _MARK in self.extra_restored else {}
            if (image or shards) is not None and self._load_extra is not None:
                self._load_extra(self.extra_restored)
        except BaseException as error:
            self.session.restored(ok=False, reason=f"{type(error).__name__}: {error}")
            raise
        if resumed.shards is not None:
            resumed.shards.close()  # Otherwise, `restored()` reads the headers of all ranks' shards.
        self.session.restored()
        self._step = self._resumed_step = self.session.run_reporter.empty_loop.resumed_step = step
        self._updates, self._changed = resumed.updates, False
        self._newest_step.counters.start(self.extra_restored or self._extra)  # a function may not be callable yet
        if self.session._check is None:  # a check shows the effect instead
            self._policy.begin(None if (image or shards) is None else mark)
            self._search = ArrayLoopSearch(self._objects, self._policy, self._log, step)
        return self._step

    def _read_saved(self) -> SavedArrays:
        return saved_by_functions(self._in_order, (self._extra, self._load_extra), self._searched_extra)

    def _load(self, image: ShardReader | DedupShardReader) -> None:
        """Load the shard that this rank saved."""
        load_own_shard(image, self._by_stored_name)
        self.extra_restored = dict(cast(dict[str, Any], image.small))

    def _has_same_layout(self, shards: SavedShards) -> bool:
        """Return whether this rank's arrays match those that the same rank saved."""
        saved = shards.image(self.session.rank).entries
        return {name: source.entry for name, source in self._by_stored_name.items()} == saved

    def _load_parts(self, shards: SavedShards) -> None:
        """Reshard: assemble the local arrays from the shards of all ranks."""
        aux_states = read_aux_states(shards)
        try:
            load_resharded(shards, self._sources, self.session.rank)
        except LayoutError as error:
            error.hint = error.hint or _MISSING_PARTS_HINT
            raise
        self.extra_restored, self.not_carried = split_aux_state(aux_states)
        if self.not_carried:
            note = "these items differed between the ranks that saved them, so they were not restored"
            self._log.warning("not_carried", items=", ".join(self.not_carried), note=note)

    @contextmanager
    def update(self) -> Iterator[None]:
        """Wrap the code that modifies the arrays. Waits for the previous step's snapshot to be copied first.

        Raises:
            BaftError: In strict mode, an earlier snapshot failed.
        """
        self.session.fence(self._updates)
        self._changed = True
        yield
        self._updates += 1

    def fence(self) -> Outcome:
        """Wait for the snapshot in progress to be copied.

        Call this before modifying the arrays if `update` is unsuitable.

        Returns:
            Whether the snapshot was sealed or torn, or that none was in progress.

        Raises:
            BaftError: In strict mode, an earlier snapshot failed.
        """
        outcome = self.session.fence(self._updates)
        self._changed = True
        self._updates += 1
        return outcome

    def step(self) -> Outcome:
        """Mark the end of a training step and start its snapshot if one is due.

        Returns:
            Whether a snapshot began, was not due or was skipped.

        Raises:
            UsageError: Called before `resume()` or after `finish()`.
            NotResumable: The job is new, and its script has state that a restart would lose.
            NotSavable: The job is new, and cannot be saved.
            BaftError: In strict mode, an earlier snapshot failed.
        """
        self._step += 1
        self._live.report(self._step)
        self._newest_step.begin()
        extra = self._read_extra()
        if self._search is not None and self._search.is_active:
            self._searched_extra = extra
            self._search.on_step(self._step)
            self._searched_extra = None
        self._is_doubtful = self._policy.end_step()
        state = self._collect(), self._add_mark(extra)
        outcome = self._boundary(*state, force=False)
        self._newest_step.observe(state[1])
        if outcome.kind is not OutcomeKind.BEGAN:
            self._newest_step.record(lambda: state)
        return outcome

    def _collect(self) -> Sequence[Source]:
        identities = self._read_identities()
        if self._addresses != self._sources.addresses:
            for source, address in zip(self._sources, self._addresses, strict=True):
                source.address = address
            self._sources = SourceTable(self._sources)
        self._sources.identities = identities
        return self._sources

    def _boundary(self, sources: Sequence[Source], aux_state: object, *, force: bool) -> Outcome:
        if self._is_doubtful and not force:
            outcome = self.session._withhold(self._step, sources, aux_state)
        else:
            if self._is_doubtful:
                self._policy.note_doubtful_save(self._step)
            outcome = self.session.boundary(
                self._step, self._updates, sources, aux_state, recheck=self._read_identities, force=force
            )
        self._changed = False
        return outcome

    def _read_identities(self) -> list[tuple[int, ...]]:
        """Re-read all addresses, and return each stable array's with its size. NumPy has no version counters."""
        before, self._hash = self._hash, self._hash_arrays(self._in_order) if self._hash_arrays else None
        if before is None or before != self._hash:  # `resize(refcheck=False)` can move an array
            self._addresses = array_addresses(self._in_order)
            self._identities = [(self._addresses[i], self._in_order[i].nbytes) for i in range(self._stable)]
        return self._identities

    def _aux_state(self) -> object:
        return self._add_mark(self._read_extra())

    def _add_mark(self, extra: dict[str, object]) -> dict[str, object]:
        return {**extra, _MARK: self._policy.aux_state()[MARK]} if self._policy.is_new else extra

    def _read_extra(self) -> dict[str, object]:
        extra = self._extra
        return dict(extra() if callable(extra) else extra or {})

    def save(self, *, durable: bool = True, timeout: float | None = None, pin: str | None = None) -> Saved:
        """Save the current step now. Call this on all ranks at the same step.

        Args:
            durable: Wait for the durable tier. If False, wait only for the in-memory commit.
            timeout: Seconds to wait for a reply or progress report from the daemon. Defaults to 600.
            pin: Label to move to this checkpoint, which exempts it from retention.

        Returns:
            The step, tier and path of the checkpoint.

        Raises:
            BaftError: The step was not saved or not pinned. See `Session.save`.
        """
        check_pin(pin, durable=durable)
        if pin is not None and self.session.taken(self._step):
            self.session.update_small(self._aux_state())
        request: SaveRequest = "save" if current_error() is None else "finish"  # a handler ends the run
        self._force_snapshot(timeout, request if pin is None else "pin")
        return self.session.save(durable=durable, timeout=timeout, pin=pin)

    def finish(self, timeout: float | None = None) -> Saved | None:
        """Finish the job: write the last step to the durable tier, if there is one, and free the slots.

        Args:
            timeout: Seconds to wait for a reply or progress report from the daemon. Defaults to 600.

        Returns:
            The final checkpoint, or None if finishing failed or the session had already ended.

        Raises:
            BaftError: In strict mode, finishing failed.
        """
        self._force_snapshot(timeout, "finish")
        return self.session.finish(timeout)

    def _force_snapshot(self, timeout: float | None, request: SaveRequest) -> None:
        """Snapshot the current step if it was not due or had no slot or daemon. All ranks call this at that step."""
        self._policy.stop_if_wrong()
        step, session = self._step, self.session
        if not step or session.taken(step) or session.gone(step):
            return
        if step == self._resumed_step and not self._changed:
            return  # the checkpoint that was loaded, baftd's or the script's, already holds this step
        session.reach(timeout)
        if self._changed:
            session.skip(step, "the arrays have changed since the step boundary", force=True, expected=True)
            return
        try:
            sources, aux_state = self._newest_step.select(request, self._collect(), self._aux_state())
        except StateChanged as changed:
            if not session.save_standby():
                reason = f"{changed} has changed since the step boundary. Save the step before changing it"
                session.skip(step, reason, force=True, expected=True)
        else:
            self._boundary(sources, aux_state, force=True)

    def close(self) -> None:
        """Disconnect without finishing the job. In-memory checkpoints are kept."""
        self._objects.close()
        self.session.close()

    def __enter__(self) -> ArrayCheckpointer:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._objects.close()
        if kind is None:
            self.finish()
        else:
            self.session.leave(describe_error(value) or kind.__name__)
