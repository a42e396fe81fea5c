"""Registering a rank's layout with the daemon: when to try, and what to do after a failure."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from baft_client.connection.handshake import request_reply
from baft_client.connection.io_thread import IoThread, LinkState
from baft_client.connection.session_state import SessionState
from baft_client.device.copier import StreamCopier
from baft_client.policy import Obstacle
from baft_client.snapshot._replicas import Peek, ReplicaReader
from baft_client.snapshot.aux_state import AuxState
from baft_client.snapshot.registration import RegisteredLayout
from baft_client.snapshot.skips import SkipReporter
from baft_client.snapshot.spare_slots import SpareSlots
from baft_client.source import Source, SourceTable
from baftd.checkpoint.health.equality import is_optimizer_state
from baftd.checkpoint.planning.node_dedup import can_deduplicate
from baftd.errors import (
    BaftError,
    Degraded,
    NoRoom,
    NoRoomYet,
    ProtocolError,
    StateTreeError,
    TryAgain,
    Unreachable,
    UsageError,
)
from baftd.settings import Settings
from baftd.settings.explicit import is_explicit
from baftd.telemetry import get_logger
from baftd.wire.messages import Declare, Declared, ReserveBuffers, ScheduleInfo, WireToken
from baftd.wire.messages.durable_check import CheckDurable, DurableChecked
from baftd.wire.messages.equality import DeclaredFingerprints, DigestsNeeded

__all__ = ["LayoutRegistrar", "RankDescription"]

REGISTER_RETRY_DELAY = 30.0
"""Seconds before a layout registration that the daemon rejected is retried."""
DEVICE_TIMEOUT = 600.0
"""Seconds that a registration waits for the device before it hashes the optimizer state. Steps may be queued first."""
DURABLE_CHECK_TIMEOUT = 15.0
"""Seconds that a new job waits for the check of its durable tier. The daemon gives up sooner."""


@dataclass(eq=False)
class RankDescription:
    """What the adapter reports about a rank. See the attributes of `Session` with the same names."""

    device: StreamCopier | None = None
    stages: tuple[int, ...] = ()
    coordinates: dict[str, int] = field(default_factory=dict)
    schedule: ScheduleInfo | None = None
    updates: Callable[[], int] | None = None
    collectives_ok: Callable[[], bool] | None = None
    fetch: Callable[[Sequence[Source]], None] | None = None
    peek: Peek | None = None
    caller_copies: bool = False
    """Whether the caller fills the slots itself (`baft_client.explicit`)."""
    run_specific: list[str] = field(default_factory=lambda: ["extra.baftd.training.record"])  # has the ID of the run
    fences_updates: bool = False


class LayoutRegistrar:
    """Registers the layout of one rank. Use it from the training thread."""

    def __init__(
        self,
        settings: Settings,
        rank_info: RankDescription,
        *,
        layout: RegisteredLayout,
        state: SessionState,
        link: IoThread,
        skips: SkipReporter,
        clock: Callable[[], float],
        wait_idle: Callable[[], bool],
        on_registered: Callable[[], None],
    ) -> None:
        """Initialize the registrar. `wait_idle` returns False if a device keeps writing to the current slots."""
        self.retry_at = 0.0
        """Earliest time at which a rejected registration may be retried."""
        self.spare_slots = SpareSlots()
        self._settings = settings
        self._rank_info = rank_info
        self._layout = layout
        self._state = state
        self._link = link
        self._skips = skips
        self._clock = clock
        self._wait_idle = wait_idle
        self._on_registered = on_registered
        self._error: BaftError | None = None
        self._is_durable_checked = False
        self._can_register_early = True
        """Whether to register the layout before the first snapshot is due."""
        self._log = get_logger("client").bind(job=state.identity.job, rank=state.identity.rank)

    @property
    def needs_registration(self) -> bool:
        """Whether `register_early` should be called now."""
        if not self._can_register_early or self._layout.writer is not None:
            return False
        return self._state.token is not None and self._link.state is LinkState.UP

    def register_early(self, step: int, sources: Sequence[Source], small: object) -> None:
        """Register the layout at a step without a snapshot.

        This makes the job known to the daemon, and reports insufficient memory now instead of hours later. A failure is
        not retried until a snapshot is due, unless it may stop the job. A strict session raises it at its next call.
        """
        token, self._can_register_early = self._state.token, False
        assert token is not None
        problem: Exception | None
        try:
            problem = self.register(token, sources, len(AuxState(small).encoded))
        except Exception as error:  # noqa: BLE001 - never raise into the training loop
            problem = error
        if isinstance(problem, TryAgain):
            self._can_register_early = True  # other ranks have not registered yet
        elif problem is not None:
            note = "snapshots cannot be taken yet; registration is retried when the first one is due"
            why = f"{type(problem).__name__}: {problem}"
            if not self._can_register_early:  # otherwise the next step succeeds, or the job stops with this error
                self._log.warning("not_declared", step=step, why=why, note=note)
            if not isinstance(problem, BaftError):
                job, rank = self._state.identity.job, self._state.identity.rank
                problem = BaftError(f"job {job}, rank {rank}, step {step}: layout registration failed: {why}")
            elif isinstance(problem, StateTreeError):
                self._state.record_unsavable(step, problem)
            self._skips.defer_error(problem)

    def register(self, token: WireToken, sources: Sequence[Source], small_bytes: int) -> BaftError | None:
        """Register the layout, blocking until the daemon replies. Return the error, if any.

        `TryAgain` means that other ranks have not registered yet.
        """
        if self._link.state is not LinkState.UP:
            return self._link.unreachable("no answer")
        if self._error is not None and self._clock() < self.retry_at:
            return self._error
        if self._layout.writer is not None and small_bytes > self._layout.aux_capacity:
            note = "the slots are being reallocated"
            self._log.warning("small_state_grew", bytes=small_bytes, had=self._layout.aux_capacity, note=note)
        rank_info = self._rank_info
        if not self._wait_idle():
            self._error = Degraded("the slots cannot be replaced while the device is copying into them.")
            self.retry_at = self._clock() + REGISTER_RETRY_DELAY
            return self._error
        self._state.begin_registration()
        try:
            reply = self._layout.register(
                token,
                sources,
                small_bytes,
                ask=partial(self._declare, SourceTable.of(sources)),
                device=rank_info.device,
                staging_bytes=self._settings.device_staging,
                skip_frozen=self._settings.device_skip_frozen,
                spare_slots=self.spare_slots.count,
                stages=rank_info.stages,
                coordinates=rank_info.coordinates,
                schedule=rank_info.schedule,
                caller_copies=rank_info.caller_copies,
                peek=rank_info.peek,
            )
        except BaftError as caught:
            obstacle = _as_obstacle(caught)
            # Warnings and metrics have one code for a lack of memory.
            error = NoRoom(caught.message, hint=caught.hint) if isinstance(caught, NoRoomYet) else caught
            if not isinstance(error, TryAgain):
                self._error, self.retry_at = error, self._clock() + REGISTER_RETRY_DELAY
            if obstacle is not None and self._state.record_obstacle(obstacle):
                self.retry_at, self._can_register_early = 0.0, True  # the next step shows whether it lasts
            self._state.must_register |= not isinstance(error, TryAgain)  # the old slots may have been freed
            return error
        self._error = None
        self._layout.publish(step=self._state.steps.entered)
        self._state.end_registration(reply)
        self._on_registered()
        self._state.unpinned_slots = list
        if (pinner := self._layout.pinner) is not None:
            if self._layout.is_large_on_device and not self._state.identity.strict:  # others wait for their slot
                self._state.unpinned_slots = lambda: pinner.unpinned
            report = partial(self._link.send_best_effort, self._state.make_ping, now=True)
            report()
            pinner.start(report, self._reserve_buffers)
        return None

    @property
    def needs_durable_check(self) -> bool:
        """Whether `check_durable` should be called now."""
        has_tried = self._layout.writer is not None or self._error is not None
        if self._is_durable_checked or not has_tried:
            return False
        return self._state.policy.can_stop("durable_unusable") and self._link.state is LinkState.UP

    def check_durable(self) -> None:
        """Ask once whether the durable tier can take the job's checkpoints.

        Call this a step after the registration, when the other ranks have registered their sizes too.
        """
        self._is_durable_checked = True
        try:
            reply = self._link.request(CheckDurable(), DURABLE_CHECK_TIMEOUT, patient=False)
        except BaftError as error:  # an outage, which has warnings of its own
            self._log.debug("durable_not_checked", why=str(error))
            return
        if isinstance(reply, DurableChecked) and reply.problem:
            self._state.record_obstacle(Obstacle("durable_unusable", reply.problem, reply.is_local), tries=1)

    def _declare(self, sources: SourceTable, message: Declare) -> Declared:
        """Send the registration, and again with the digests of the optimizer state if the daemon asks for them."""
        rank_info, fixed = self._rank_info, is_explicit(self._settings, "declare_timeout")

        def ask(fingerprints: DeclaredFingerprints) -> Declared:
            request, timeout = replace(message, fingerprints=fingerprints), self._settings.declare_timeout
            return request_reply(self._link, request, timeout, Declared, log=self._log, fixed=fixed)

        declared = DeclaredFingerprints(self._state.identity.framework, max(0, self._state.steps.current))
        try:
            return ask(declared)
        except DigestsNeeded:
            if rank_info.fetch is not None and rank_info.peek is None:  # the sources have no addresses yet
                return ask(replace(declared, digests=b""))
        indices = [i for i, one in enumerate(sources.entries) if is_optimizer_state(one.name) and can_deduplicate(one)]
        with closing(ReplicaReader(sources, indices, rank_info.device, rank_info.peek)) as reader:
            reader.wait_for_step(DEVICE_TIMEOUT)
            declared = replace(declared, ids=reader.ids, digests=reader.digests(sources, DEVICE_TIMEOUT))
        return ask(declared)

    def _reserve_buffers(self, allocated: int, requested: int) -> bool:
        """See `HostMemory.reserve`. Only a request waits, and raises `Degraded` if it is refused. Any thread."""
        state = self._state
        state.buffer_bytes = allocated
        if requested:
            try:
                self._link.request(ReserveBuffers(allocated, requested), self._settings.declare_timeout, patient=False)
            except Unreachable:
                return False
            except BaftError as error:
                raise Degraded(error.message, hint=error.hint) from error
        else:
            state.report_buffers()
        return True


def _as_obstacle(error: BaftError) -> Obstacle | None:
    """Return the obstacle that a failed registration shows, or None if its cause may pass."""
    if isinstance(error, NoRoom) and not isinstance(error, NoRoomYet):
        return Obstacle("slots_do_not_fit", str(error), is_local=True)
    if isinstance(error, UsageError | ProtocolError):
        return Obstacle("state_not_savable", str(error))
    return None
