"""Types that adapters exchange with a `Session`."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import TYPE_CHECKING, Any, NamedTuple

from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.formats import extra_tensors

if TYPE_CHECKING:
    import numpy as np

    from baft_client.restore.checkpoint_reader import SavedShards
    from baft_client.restore.dedup_reader import DedupShardReader
    from baft_client.restore.shard_reader import ShardReader

__all__ = ["Counters", "DeferredAuxState", "DeviceCounters", "Outcome", "OutcomeKind", "Resumed", "Source", "dtype_tag"]


def dtype_tag(dtype: np.dtype[Any]) -> str:
    """Return `TensorEntry.dtype` for a numeric dtype of NumPy or ml_dtypes: its safetensors tag, or else its name."""
    return extra_tensors.dtype_tag(dtype.name)


@dataclass(slots=True, eq=False)
class Source:
    """One tensor of the training state and its current address.

    Create the object once and reuse it. Only `address`, `keep` and the fields that track writes change between steps.
    The session recognizes an unchanged layout by the identity of the `entry` objects (about 10 us for 300 tensors).

    A stable tensor is read through its pointer until `Session.fence`, so `keep` must own the *storage*. In PyTorch, use
    `tensor.untyped_storage()`: a reference to the tensor does not survive `p.data = other`. A volatile tensor is copied
    before `Session.boundary` returns.
    """

    entry: TensorEntry
    """Name, dtype, shape, size and kind (stable or volatile), as registered with the daemon."""
    address: int
    """Address of `entry.nbytes` contiguous bytes. Ignored for an empty tensor."""
    keep: object
    """Owner of the memory at `address`. The session holds a reference until the snapshot is sealed."""
    itemsize: int = 1
    """Element size in bytes. The canary check samples whole elements."""
    identity: tuple[int, ...] = ()
    """Storage pointer, storage size and version counter at the step boundary, for the mutation check. May be empty."""
    witness: Callable[[], tuple[int, ...]] | None = None
    """Re-reads `identity` at the staging barrier. If None, it is checked only through `boundary(recheck=)`."""
    device: bool = False
    """Whether the tensor is in accelerator memory. If so, only `Session.device` reads `address`."""
    frozen: bool = False
    """Whether training is not expected to change this stable tensor. It may be set at any step boundary.

    A frozen device tensor is not transferred again while its `identity` and `revision` are the same. Host tensors
    need no such hint.
    """
    revision: int = 0
    """A second version counter of a frozen tensor, for writes that `identity` does not reflect."""


class SourceTable(list[Source]):
    """A rank's sources, with the fields that a snapshot reads as columns, so that it does no work per tensor.

    An adapter may pass the same table at every step boundary. It must build a new one after changing the `entry`,
    `address`, `keep` or `device` of a source, and otherwise only assign `identities`. No column is modified in place.
    """

    def __init__(self, sources: Iterable[Source] = ()) -> None:
        super().__init__(sources)
        self.entries = [source.entry for source in self]
        self.addresses = [source.address for source in self]
        self.keep = [source.keep for source in self]
        self.on_device = [source.device for source in self]
        self.identities: Sequence[tuple[int, ...]] = [each.identity for each in self if each.entry.kind == "stable"]
        """The identity of each stable source, in order. It takes precedence over `Source.identity`."""

    @classmethod
    def of(cls, sources: Sequence[Source]) -> SourceTable:
        """Return `sources` if it is a table, or else a table of their current fields."""
        return sources if isinstance(sources, cls) else cls(sources)

    def detach(self) -> SourceTable:
        """Return a table in which the volatile sources, which must be in host memory, point to private copies."""
        table = SourceTable(_copy_bytes(each) if each.entry.kind == "volatile" else each for each in self)
        table.identities = self.identities
        return table


def freeze_identities(identities: Iterable[tuple[int, ...]]) -> Sequence[tuple[int, ...]]:
    """Return identities that will not change. An adapter may reuse a list, but not a sequence class of its own."""
    return identities if isinstance(identities, Sequence) and not isinstance(identities, list) else list(identities)


def _copy_bytes(source: Source) -> Source:
    buffer = ctypes.create_string_buffer(source.entry.nbytes)
    return replace(source, keep=buffer, address=ctypes.memmove(buffer, source.address, source.entry.nbytes))


class DeferredAuxState(NamedTuple):
    """Auxiliary state with values that are still being read from a device. Pass it to `Session.boundary` as `small`.

    The reads must have been enqueued on the compute stream of a device that holds a source.
    """

    tree: object
    """The state with placeholders, which must not encode to fewer bytes than the values."""
    complete: Callable[[Any], object]
    """Puts the values into a copy of `tree`. Called from any thread once the device has passed the step boundary."""
    wait: Callable[[], None]
    """Waits for the reads. Called before `complete` if this rank saves no device tensor."""


class OutcomeKind(str, Enum):
    """The kind of result of `Session.boundary` or `Session.fence`."""

    BEGAN = "began"
    """From `boundary`: the snapshot is being copied."""
    NOT_DUE = "not_due"
    """From `boundary`: the snapshot schedule does not include this step."""
    SKIPPED = "skipped"
    """The step has no snapshot; see `Outcome.reason`."""
    SEALED = "sealed"
    """From `fence`: the slot holds the step's complete state, and the daemon is notified."""
    PENDING = "pending"
    """From `fence`: the update will wait for the device's copy, and the slot is sealed when that has arrived."""
    TORN = "torn"
    """From `fence`: the snapshot was dropped because the state changed during the copy, or the copy timed out."""
    NOTHING = "nothing"
    """From `fence`: no snapshot was in progress."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """Result of `Session.boundary` and `Session.fence`."""

    kind: OutcomeKind
    step: int = 0
    reason: str = ""
    """Human-readable explanation of a SKIPPED or TORN outcome. Branch on `code`, not on this text."""
    name: str = ""
    """Name of the tensor that changed during the copy, if known."""
    code: str = field(default="", compare=False)
    """Machine-readable cause of a SKIPPED or TORN outcome, such as "no_slot", "late" or "torn". Empty otherwise."""

    def __bool__(self) -> bool:
        """Return False if the snapshot was skipped or torn."""
        return self.kind not in (OutcomeKind.SKIPPED, OutcomeKind.TORN)


@dataclass
class DeviceCounters:
    """Totals of a session's copies from accelerator memory, as measured by device events.

    They lag behind training, because a step is counted once the device has finished it.
    """

    host_memory: str = ""
    """Where the device copies to: "pinned" slots, "bounce" buffers or "pageable" slots. Empty without a device."""
    snapshots: int = 0
    """Number of snapshots that the following totals cover. Audited ones are left out."""
    bytes_in_windows: int = 0
    bytes_overlapped: int = 0
    """Bytes copied while the device was computing."""
    bytes_at_barrier: int = 0
    """Bytes copied while the update, or a device-wide synchronization, was waiting for them."""
    copy_seconds: float = 0.0
    stall_seconds: float = 0.0
    """Time that the compute stream lost at step boundaries, staging barriers and device-wide synchronizations, and in
    windows that the host kept open by enqueuing.
    """
    enqueue_seconds: float = 0.0
    """Time that the training thread spent enqueuing the copies. It is a stall only if the device ran out of work."""


@dataclass
class Counters:
    """Snapshot statistics of a session.

    `skipped` is keyed by the kind of reason; `declares` counts layout registrations.
    """

    boundaries: int = 0
    began: int = 0
    sealed: int = 0
    torn: int = 0
    audits: int = 0
    skipped: dict[str, int] = field(default_factory=dict)
    declares: int = 0
    reconnects: int = 0
    refused: int = 0
    """Number of Begin, Seal and Skip messages that the daemon rejected. Each is logged."""
    committed_memory: int = 0
    """Newest step known to be committed in memory."""
    committed_durable: int = 0
    held_seconds: float = 0.0
    """Total stall time of the training thread in `boundary` and `fence`."""
    last_held_ms: float = 0.0
    """Stall time of the newest sealed snapshot, in milliseconds."""
    bytes_copied: int = 0
    """Tensor bytes that sealed snapshots wrote to their slots."""
    bytes_unchanged: int = 0
    """Tensor bytes of sealed snapshots that were not copied, because the slot already held them."""


@dataclass(frozen=True)
class Resumed:
    """Result of `Session.resume`: the step to resume from and a reader for its state."""

    step: int
    """Number of completed steps, which is also the first step to run. 0 for a new job."""
    updates: int
    epoch: int
    """Fencing epoch of this run. 0 if it started without a daemon (`fresh=True`)."""
    image: ShardReader | DedupShardReader | None
    """Reader for this rank's saved state. None for a new job, or if `shards` is set."""
    tier: str = ""
    passed_over: tuple[str, ...] = ()
    """For each newer checkpoint that was skipped, a sentence that explains why."""
    seconds: float = 0.0
    """Time that the daemon spent planning, fetching and verifying."""
    durable: bool = False
    """Whether a durable tier is configured."""
    shards: SavedShards | None = None
    """Reader for the shards of all saving ranks. Set if any rank of this run passed `reshard=True`."""
    initial_step: int = 0
    """The caller's `initial_step` if the job continues from the caller's state instead of `step`, and otherwise 0."""
