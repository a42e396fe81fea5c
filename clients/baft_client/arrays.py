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
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any, cast

import numpy as np
import numpy.typing as npt

from baft_client.adapter._unsaved.array_loop import ArrayLoopSearch
from baft_client.adapter._unsaved.array_state import ArrayFramework, SavedArrays, saved_by_functions
from baft_client.adapter._unsaved.live import ArrayObjects, LiveObjects
from baft_client.adapter.loading import load_own_shard, load_resharded, read_aux_states
from baft_client.adapter.watch import array_addresses, hash_arrays
from baft_client.loop import CaptureReason, LoopCheckpointer, StepUpdates
from baft_client.policy import MARK
from baft_client.restore.checkpoint_reader import SavedShards, split_aux_state
from baft_client.restore.dedup_reader import DedupShardReader
from baft_client.restore.shard_reader import ShardReader
from baft_client.session import Session
from baft_client.source import Outcome, Resumed, Source, SourceTable, dtype_tag
from baft_client.windows.tracker import Windows
from baftd.checkpoint.serialization.shard import TensorEntry, check_entries
from baftd.checkpoint.serialization.state_tree import check_size
from baftd.errors import BaftError, LayoutError, UnsupportedTensor, UsageError
from baftd.settings import Settings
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


class ArrayCheckpointer(LoopCheckpointer):
    """Checkpointer for a set of NumPy arrays. Create it with `attach_arrays`.

    Call `resume()` once, modify the arrays inside `update()`, and call `step()` at the end of every step. As a context
    manager it calls `finish()` on normal exit. After an exception it keeps the in-memory checkpoints for the next run.
    """

    _uses_shards_after_load = False
    _extra_key = None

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
        super().__init__(session, StepUpdates(), framework="client")
        self.session = session
        self.extra_restored: dict[str, Any] = {}
        """Auxiliary state of the step that `resume` restored."""
        # Sort stable arrays first: `_identities` returns those of that prefix.
        by_name = sorted(zip(arrays.items(), sources, strict=True), key=lambda pair: pair[1].entry.kind)
        sources = [source for _, source in by_name]
        self._in_order = [array for (_, array), _ in by_name]
        self._hash_arrays = hash_arrays if all(issubclass(type(a), np.ndarray) for a in self._in_order) else None
        self._hash: int | None = None
        self._by_stored_name = {stored[name]: source for (name, _), source in by_name}
        self._stable = sum(source.entry.kind == "stable" for source in sources)
        self._addresses: list[int] = []
        self._stable_identities: list[tuple[int, ...]] = []
        self._sources = SourceTable(sources)
        shapes = {array.shape for array in self._in_order}
        self._live_objects = LiveObjects(ArrayObjects(lambda: shapes), self._log, session._check)
        self._extra = extra
        self._load_extra = load_extra
        session.run_specific[:] = [_MARK]  # every other item is the script's, whatever its name
        self._state_was_read = True  # leave it to the session to report an `extra` that cannot be encoded
        self._objects = ArrayFramework(self._read_saved)
        self._search: ArrayLoopSearch | None = None
        self._is_searching_step = False

    @property
    def windows(self) -> Windows:
        """The full window API, for loops that need several window sources, kinds of wait or threads."""
        return self._session.windows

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
        step = super().resume(
            fresh=fresh, takeover=takeover, reshard=reshard, timeout=timeout, initial_step=initial_step
        )
        self._newest_step.counters.start(self.extra_restored or self._extra)  # a function may not be callable yet
        if self._session._check is None:  # a check shows the effect instead
            self._search = ArrayLoopSearch(self._objects, self._policy, self._log, step)
        return step

    @contextmanager
    def update(self) -> Iterator[None]:
        """Wrap the code that modifies the arrays. Waits for the previous step's snapshot to be copied first.

        Raises:
            BaftError: In strict mode, an earlier snapshot failed.
        """
        self.fence()
        yield

    def fence(self) -> Outcome:  # type: ignore[override]
        """Wait for the snapshot in progress to be copied.

        Call this before modifying the arrays if `update` is unsuitable.

        Returns:
            Whether the snapshot was sealed or torn, or that none was in progress.

        Raises:
            BaftError: In strict mode, an earlier snapshot failed.
        """
        outcome = self._end_copy()
        self._begun = False
        self._fenced = True
        self._hooks.by_hand()
        return outcome

    def step(self) -> Outcome:  # type: ignore[override]
        """Mark the end of a training step and start its snapshot if one is due.

        Returns:
            Whether a snapshot began, was not due or was skipped.

        Raises:
            UsageError: Called before `resume()` or after `finish()`.
            NotResumable: The job is new, and its script has state that a restart would lose.
            NotSavable: The job is new, and cannot be saved.
            BaftError: In strict mode, an earlier snapshot failed.
        """
        step = self._completed_steps() + 1
        if self._search is not None and self._search.is_active:
            self._is_searching_step = True
            self._search.on_step(step)
            self._is_searching_step = False
        self._end_step(step)
        self._raise_pending()
        assert self._outcome is not None
        return self._outcome

    def save(  # type: ignore[override]
        self, *, durable: bool = True, timeout: float | None = None, pin: str | None = None
    ) -> Saved:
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
        return self._save(durable=durable, timeout=timeout, pin=pin)

    def finish(self, timeout: float | None = None) -> Saved | None:  # type: ignore[override]
        """Finish the job: write the last step to the durable tier, if there is one, and free the slots.

        Args:
            timeout: Seconds to wait for a reply or progress report from the daemon. Defaults to 600.

        Returns:
            The final checkpoint, or None if finishing failed or the session had already ended.

        Raises:
            BaftError: In strict mode, finishing failed.
        """
        self._save_request = "finish"
        self._force_snapshot(timeout)
        return self._session.finish(timeout)

    def _read_saved(self) -> SavedArrays:
        extra = self._read_extra() if self._is_searching_step else None  # in resume(), it may not be callable yet
        return saved_by_functions(self._in_order, (self._extra, self._load_extra), extra)

    # ------------------------------------------------------------ saving

    def _needs_state(self, step: int) -> bool:
        return True  # reading is cheap, and `step()` returns the session's outcome

    def _handle_error(self, problem: BaftError) -> None:
        self._pending = problem  # the session raises only for misuse and in strict mode

    def _skip_unreadable_step(self, step: int, error: Exception, *, due: bool, force: bool) -> None:
        raise error  # from the script's own `extra` function

    def _collect(self) -> Sequence[Source]:
        identities = self._identities()
        if self._addresses != self._sources.addresses:
            for source, address in zip(self._sources, self._addresses, strict=True):
                source.address = address
            self._sources = SourceTable(self._sources)
        self._sources.identities = identities
        return self._sources

    def _identities(self) -> list[tuple[int, ...]]:
        """Re-read all addresses, and return each stable array's with its size. NumPy has no version counters."""
        before, self._hash = self._hash, self._hash_arrays(self._in_order) if self._hash_arrays else None
        if before is None or before != self._hash:  # `resize(refcheck=False)` can move an array
            self._addresses = array_addresses(self._in_order)
            self._stable_identities = [(self._addresses[i], self._in_order[i].nbytes) for i in range(self._stable)]
        return self._stable_identities

    def _state_fingerprint(self) -> object:
        return None

    def _capture_aux_state(self, reason: CaptureReason) -> dict[str, object]:
        return self._read_extra()

    def _read_aux_state(self, reason: CaptureReason) -> object:
        extra = self._capture_aux_state(reason)
        return {**extra, _MARK: self._policy.aux_state()[MARK]} if self._policy.is_new else extra

    def _read_extra(self) -> dict[str, object]:
        extra = self._extra
        return dict(extra() if callable(extra) else extra or {})

    def _detach(self) -> None:
        self._objects.close()

    # ------------------------------------------------------------ loading

    def _open_checkpoint(self, resumed: Resumed) -> AbstractContextManager[Resumed]:
        return nullcontext(resumed)  # every stored tensor can be attached by its name

    def _saved_aux_state(self, resumed: Resumed) -> dict[str, Any]:
        """Return only baftd's own item, so that none of the script's is taken for one."""
        saved = super()._saved_aux_state(resumed)
        return {MARK: saved[_MARK]} if _MARK in saved else {}

    def _load(self, resumed: Resumed) -> None:
        shards = resumed.shards
        if resumed.image is not None:
            self._load_shard(resumed.image)
        elif shards is not None and self._has_same_layout(shards):
            self._load_shard(shards.image(self.rank))
        elif shards is not None:
            self._load_parts(shards)
        self.extra_restored.pop(_MARK, None)
        if self._load_extra is not None:
            self._load_extra(self.extra_restored)

    def _load_shard(self, image: ShardReader | DedupShardReader) -> None:
        """Load the shard that this rank saved."""
        load_own_shard(image, self._by_stored_name)
        self.extra_restored = dict(cast(dict[str, Any], image.small))

    def _has_same_layout(self, shards: SavedShards) -> bool:
        """Return whether this rank's arrays match those that the same rank saved."""
        if shards.world != self.world:
            return False
        saved = shards.image(self.rank).entries
        return {name: source.entry for name, source in self._by_stored_name.items()} == saved

    def _load_parts(self, shards: SavedShards) -> None:
        """Reshard: assemble the local arrays from the shards of all ranks."""
        aux_states = read_aux_states(shards)
        try:
            load_resharded(shards, self._sources, self.rank)
        except LayoutError as error:
            error.hint = error.hint or _MISSING_PARTS_HINT
            raise
        self.extra_restored, self._not_carried = split_aux_state(aux_states)
        if self._not_carried:
            note = "these items differed between the ranks that saved them, so they were not restored"
            self._log.warning("not_carried", items=", ".join(self._not_carried), note=note)
