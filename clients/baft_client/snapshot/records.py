"""A snapshot in progress, and the results of sealing it."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field

from baft_client.device.copy import StreamCopy
from baft_client.snapshot.aux_state import AuxState
from baft_client.snapshot.frozen import SkipPlan
from baft_client.snapshot.gate_trust import Overlap
from baft_client.snapshot.standby_budget import Stopwatch
from baft_client.source import Outcome, Source
from baftd.checkpoint.serialization.fingerprints import Fingerprints
from baftd.memory.header import SlotHeader

__all__ = ["Capture", "Sealed", "Snapshot", "Torn"]


@dataclass(slots=True)
class Capture:
    """The state that an adapter has collected at the end of a step. See `Session.boundary`."""

    step: int
    updates: int
    sources: Sequence[Source]
    aux_state: object
    recheck: Callable[[], Iterable[tuple[int, ...]]] | None
    stopwatch: Stopwatch | None


@dataclass
class Snapshot:
    """A snapshot in progress. It keeps all source storage alive until it is sealed or dropped."""

    step: int
    updates: int
    slot: int
    generation: int
    header: SlotHeader
    digests: bytearray
    """One digest per chunk. Those of stable tensors are zero until the seal, and unused if the daemon computes them."""
    sources: Sequence[Source]
    keep: list[object]
    identities: Sequence[tuple[int, ...]]
    canary: bytes
    recheck: Callable[[], Iterable[tuple[int, ...]]] | None
    began: float
    audited: list[bytes] | None = None
    """Digests of the stable sources at the step boundary, if this snapshot is audited."""
    audit_seconds: float = 0.0
    overlap: Overlap | None = None
    """What has run during the audit, if it tests a gate."""
    is_provisional: bool = False
    """Whether it counts only once its launch has ended without an update. See `baft_client.snapshot.gate_trust`."""
    is_compared: bool = False
    """Whether the staging barrier compares the host tensors with their copies, because they were written after it."""
    stall_seconds: float = 0.0
    """Time that the training thread has spent on this snapshot so far."""
    bytes_at_barrier: int = 0
    """Bytes that were still uncopied when the staging barrier began."""
    barrier_wait_ns: int = 0
    """Time that the barrier waited for those bytes."""
    bytes_unchanged: int = 0
    """Bytes that were not copied because the slot already held them."""
    device: StreamCopy | None = None
    """The copy of the tensors in accelerator memory, if there are any."""
    skip_plan: SkipPlan | None = None
    """The frozen ones that it does not transfer."""
    device_reference: Future[list[bytes]] | None = None
    """Digests of the stable ones at the step boundary, if this snapshot is audited."""
    deferred: bool = False
    """Whether an audit left them all for the staging barrier, to catch a write at any time before it."""
    deferred_aux: AuxState | None = None
    """The auxiliary state, while the slot has placeholders for its values on the device."""
    fingerprints: Callable[[], Fingerprints] | None = None
    """Returns the fingerprints that are not in the slot yet, once the device has reached the step boundary."""
    salvageable: bool = True
    """Whether all data that is unique to this rank is in the slot."""
    header_lock: threading.Lock = field(default_factory=threading.Lock)
    """Keeps the thread that sets `salvageable` apart from the training thread."""
    outcome: Outcome | None = None
    """The result, once it has been reported."""


@dataclass(frozen=True)
class Sealed:
    """Result of a successful seal: the slot holds the state and all mutation checks passed."""

    digests: bytes
    busy: bool = False
    """Whether a stuck device copy of the same bytes is still queued."""


@dataclass(frozen=True)
class Torn:
    """Result of a failed seal: the state changed during the copy, or the copy timed out.

    `check` names the failed mutation check ("updates", "identity", "canary" or "audit"), is "late" for a timeout, or
    is "frozen" if a device tensor that was not transferred has changed.
    """

    check: str
    name: str
    detail: str
    intact: bool = False
    """Whether the write happened after the copy, or would have if an audit had not deferred the copy."""
    in_copy: bool = False
    """Whether only the check of the copy failed, so that a copy at the step boundary would have passed."""
