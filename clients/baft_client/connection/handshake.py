"""Session startup: connect to the daemon, rendezvous with the other ranks, open the checkpoint and confirm the load."""

from __future__ import annotations

import contextlib
import itertools
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from typing import Literal, TypeVar

from baft_client.connection.io_thread import IoThread
from baft_client.connection.session_state import SessionState
from baft_client.engine.base import CopyEngine
from baft_client.engine.factory import load_engine
from baft_client.restore._own_checkpoint import OwnCheckpoint
from baft_client.restore.checkpoint_reader import SavedShards
from baft_client.restore.dedup_reader import DedupShardReader
from baft_client.restore.shard_reader import ShardReader
from baft_client.source import Resumed
from baftd.errors import BaftError, Fenced, ProtocolError, Unreachable, UsageError
from baftd.settings import Settings
from baftd.telemetry import Logger, get_logger
from baftd.wire.messages import (
    Message,
    Progress,
    RankShard,
    Restored,
    Resume,
    ResumePlan,
    ResumeProgress,
)
from baftd.wire.messages.chunk_lease import Chunk, ChunksLeased, LeaseChunks, to_runs
from baftd.wire.messages.shard_list import ListShards, ShardList

__all__ = ["Handshake", "ProgressLogger", "request_reply"]

FRESH_CONNECT_TIMEOUT = 0.5
"""Seconds that `resume(fresh=True)` waits for a daemon before it starts without one."""
WARN_AFTER = 5.0
"""Seconds after which a waiting process logs what it is waiting for."""
NORMAL_WAIT_SHARE = 0.2
"""The share of a rendezvous deadline that may pass without a warning. Large jobs' ranks do not arrive together."""
FAILURE_REPORT_TIMEOUT = 5.0
"""Seconds that a rank waits for the daemon to acknowledge a failed load."""

_ReplyT = TypeVar("_ReplyT", bound=Message)
_ReaderT = TypeVar("_ReaderT", ShardReader, SavedShards)


class Handshake:
    """The part of a session that runs before the first step."""

    def __init__(
        self,
        settings: Settings,
        state: SessionState,
        link: IoThread,
        *,
        prefer: Literal["auto", "native", "python"],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Initialize the handshake. `prefer` selects the engine that copies out of the slot."""
        self.plan: ResumePlan | None = None
        self.own_checkpoint = OwnCheckpoint()
        self.waiting: Callable[[], AbstractContextManager[None]] = nullcontext
        """Keeps the start timeout of `baftd run` from running during a block."""
        self._settings = settings
        self._state = state
        self._link = link
        self._prefer = prefer
        self._clock = clock
        self._all_shards: SavedShards | None = None
        """`Resumed.shards`, until the load has succeeded or failed."""
        self._reader: ShardReader | SavedShards | None = None
        self._engine: CopyEngine | None = None
        self._lease_numbers = itertools.count(1)
        self._log = get_logger("client").bind(job=state.identity.job, rank=state.identity.rank)

    def resume(
        self,
        *,
        fresh: bool,
        takeover: bool,
        reshard: bool,
        timeout: float | None,
        initial_step: int,
        follows_rollback: bool,
    ) -> Resumed:
        """Request the resume plan and open its checkpoint. Implements `Session.resume`."""
        wait = self._settings.connect_timeout if timeout is None else timeout
        identity = self._state.identity
        own = self.own_checkpoint
        own.step = initial_step or own.step
        launch = self._state.launch
        needs_daemon = not fresh or launch.may_repeat  # only the daemon knows whether a restart has a checkpoint
        if not self._wait_for_daemon(wait if needs_daemon or timeout is not None else FRESH_CONNECT_TIMEOUT):
            error = self._state.rejection or self._link.unreachable(f"no answer within {wait:g} s")
            if needs_daemon or not isinstance(error, Unreachable):
                raise error
            self._state.steps.initial = initial_step
            self._start_without_daemon()
            return Resumed(step=0, updates=0, epoch=0, image=None, initial_step=initial_step)
        message = Resume(
            job=identity.job, rank=identity.rank, fresh=fresh, takeover=takeover, reshard=reshard, launch=launch
        )
        with closing(_RestoreWait(self._log, self.waiting)) as progress:
            limit = self._rendezvous_timeout(wait)
            plan = request_reply(self._link, message, limit, ResumePlan, log=self._log, progress=progress)
        self._state.set_token(plan.token)
        self.plan = plan
        # A caller that ignores the rollback reports the step that it keeps, and the daemon refuses that.
        rollback = plan.rollback if follows_rollback else None
        own.set_plan(plan.step, rollback)
        if refusal := own.find_refusal(identity.job):
            self.restored(ok=False, reason=str(refusal))
            raise refusal
        self._state.steps.initial = initial_step if own.choice == "own" else 0
        if identity.rank == 0:  # all ranks have the same plan
            for line in plan.passed_over:
                self._log.warning("passed_over" if plan.step else "starting_over", why=line)
        image: ShardReader | DedupShardReader | None = None
        shards: SavedShards | None = None
        if plan.lists_shards:
            self._reader = opened = self._open_reader(lambda engine: self._open_shards(plan, engine))
            if plan.divided:
                with self._reporting_failure():
                    image = opened.image(identity.rank)
            else:
                shards = self._all_shards = opened
        elif plan.source is not None:
            source = plan.source
            self._reader = image = self._open_reader(
                lambda engine: ShardReader(source, engine, job=identity.job, rank=identity.rank)
            )
        self._log.debug("resuming", step=plan.step, epoch=plan.token.epoch, tier=plan.tier, seconds=plan.seconds)
        return Resumed(
            step=plan.step,
            updates=plan.updates,
            epoch=plan.token.epoch,
            image=image,
            shards=shards,
            tier=plan.tier or "",
            passed_over=tuple(plan.passed_over),
            seconds=plan.seconds,
            durable=plan.durable,
            initial_step=self._state.steps.initial,
        )

    def _rendezvous_timeout(self, wait: float) -> float:
        """Return how many seconds the rendezvous may go without a message from the daemon."""
        return max(wait, self._settings.restore_wait, self._settings.rendezvous_timeout)

    def _wait_for_daemon(self, wait: float) -> bool:
        """Wait for a daemon and return whether one connected.

        Raises immediately if it rejects this process for good.
        """
        began = self._clock()
        deadline = began + wait
        warned = False
        while not self._link.wait_connected(min(0.1, max(0.0, deadline - self._clock()))):
            if isinstance(self._state.rejection, UsageError | ProtocolError | Fenced):
                raise self._state.rejection
            if self._clock() >= deadline:
                return False
            if not warned and self._clock() - began >= WARN_AFTER:
                warned = True
                phase = f"no daemon answers at {self._link.path} yet (`baftd start` starts one)"
                self._log.warning("waiting", phase=phase, waited=WARN_AFTER, deadline=wait)
        return True

    def _start_without_daemon(self) -> None:
        note = "training starts without a daemon and joins one when it appears"
        self._log.warning("no_daemon", socket=str(self._link.path), note=note)
        self._state.started_without_daemon = True
        self._announce(f"starting from step {self._state.steps.initial}")

    def _announce(self, text: str) -> None:
        """Print the resume line on rank 0. It bypasses `logging`, whose default level hides informational records."""
        identity = self._state.identity
        if identity.rank == 0:
            try:
                print(f"baftd: job {identity.job}: {text}", file=sys.stderr, flush=True)
            except (OSError, ValueError) as error:
                self._log.warning("stderr_unwritable", line=text, why=str(error))

    def _open_reader(self, open_reader: Callable[[CopyEngine], _ReaderT]) -> _ReaderT:
        """Open the checkpoint. On failure, notify the other ranks through the daemon."""
        self._engine = load_engine(None, prefer=self._prefer)
        with self._reporting_failure():
            return open_reader(self._engine)

    @contextlib.contextmanager
    def _reporting_failure(self) -> Iterator[None]:
        """Report the load as failed if the block raises."""
        try:
            yield
        except BaseException as error:
            self.restored(ok=False, reason=f"{type(error).__name__}: {error}")
            raise

    def _open_shards(self, plan: ResumePlan, engine: CopyEngine) -> SavedShards:
        identity = self._state.identity
        if plan.world != identity.world and identity.rank == 0:
            self._log.info("another_world", saved_by=plan.world, starting=identity.world, step=plan.step)
        timeout = self._rendezvous_timeout(self._settings.connect_timeout)

        def lease(wanted: Sequence[Chunk], planned: Sequence[Chunk] | None, finished: Sequence[Chunk]) -> int:
            message = LeaseChunks(
                token=plan.token,
                rank=identity.rank,
                sequence=next(self._lease_numbers),
                wanted=to_runs(wanted),
                planned=None if planned is None else to_runs(planned),
                finished=to_runs(finished),
            )
            with self.waiting():
                return request_reply(self._link, message, timeout, ChunksLeased, log=self._log).count

        def list_all() -> list[RankShard]:
            shards: list[RankShard] = []
            while len(shards) < plan.world:
                message = ListShards(token=plan.token, rank=identity.rank, start=len(shards))
                with self.waiting():
                    page = request_reply(self._link, message, timeout, ShardList, log=self._log).shards
                if not page:
                    raise ProtocolError(f"the daemon listed no shard from rank {message.start} on.", field="shards")
                shards += page
            return shards

        return SavedShards(
            plan.shards,
            engine,
            job=identity.job,
            world=plan.world,
            step=plan.step,
            lease=lease,
            list_all=list_all,
            rank=identity.rank,
        )

    def restored(self, ok: bool, reason: str, *, keep_open: bool = False) -> None:
        """Report the result of the load. Implements `Session.restored`.

        With `keep_open`, the checkpoint stays readable until `close`. The daemon keeps it only until the next commit.
        """
        if self.plan is None:
            raise UsageError("restored() must be called after resume().")
        if ok and self._all_shards is not None:
            with self._reporting_failure():
                self._all_shards.keep_metadata()
        self._all_shards = None
        initial = self._state.steps.initial
        summary = f"starting from step {initial}"
        if initial:
            older = f" (the job's checkpoint of step {self.plan.step} is older)" if self.plan.step else ""
            summary += f", which the script has loaded{older}"
        elif self._reader is not None:
            age = _format_age(self._reader.saved_at, time.time())
            summary = f"resumed from step {self.plan.step} ({self.plan.tier} tier, {age})"
        if not keep_open:
            self.close()
        plan, rank = self.plan, self._state.identity.rank
        own = self.own_checkpoint
        message = Restored(
            token=plan.token,
            rank=rank,
            step=plan.step,
            ok=ok,
            reason=reason[:4096],
            keep_open=keep_open,
            initial_step=initial,
            own_step=own.step,
            choice=own.choice,
        )
        if ok:
            timeout = self._rendezvous_timeout(self._settings.connect_timeout)
            self._link.request(message, timeout, on_progress=ProgressLogger(self._log))
            if own.choice == "rolled_back":
                log = self._log.info if rank else self._log.warning
                log("own_checkpoint_abandoned", note=own.format_abandoned())
            self._announce(summary)
            return
        with contextlib.suppress(BaftError):  # the caller's own error is more specific
            self._link.request(message, FAILURE_REPORT_TIMEOUT)

    def close(self) -> None:
        """Unmap the shards and join the engine thread. Safe to call twice."""
        if self._reader is not None:
            self._reader.close()
            self._reader = None
        if self._engine is not None:
            self._engine.stop()
            self._engine = None

    def abandon_in_child(self) -> None:
        """Unmap the shards in a forked child, which has no engine thread to stop."""
        if self._reader is not None:
            self._reader.close()
            self._reader = None
        self._engine = None


def _format_age(saved_at: int | None, now: float) -> str:
    if saved_at is None:
        return "age unknown"
    seconds = max(0.0, now - saved_at)  # the host that saved it may have a faster clock
    for unit, length in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"saved {seconds / length:.0f} {unit} ago"
    return f"saved {int(seconds)} s ago"


def request_reply(
    link: IoThread,
    message: Message,
    timeout: float,
    kind: type[_ReplyT],
    *,
    log: Logger,
    fixed: bool = False,
    progress: ProgressLogger | None = None,
) -> _ReplyT:
    """Send a request, log its progress and return the reply, which must be of type `kind`.

    Raises:
        ProtocolError: The reply has another type.
        BaftError: See `IoThread.request`.
    """
    reply = link.request(message, timeout, on_progress=progress or ProgressLogger(log), fixed=fixed)
    if not isinstance(reply, kind):
        raise ProtocolError(
            f"unexpected reply to {type(message).__name__} from the daemon: expected {kind.__name__}, got "
            f"{type(reply).__name__}.",
            field="type",
        )
    return reply


class ProgressLogger:
    """Logs the daemon's progress reports at debug level.

    Warns once per phase about a long wait, so that a stuck start is explained.
    """

    def __init__(self, log: Logger) -> None:
        self._log = log
        self._warned = ""

    def __call__(self, progress: Progress | ResumeProgress) -> None:
        """Log one report."""
        if not isinstance(progress, ResumeProgress):
            self._log.debug("waiting", phase=progress.what, done=progress.done, total=progress.total)
            return
        # Fetching needs no intervention and has no deadline, so it is never a warning.
        is_long = progress.waited >= max(WARN_AFTER, NORMAL_WAIT_SHARE * progress.deadline)
        should_warn = progress.deadline > 0 and is_long and progress.phase != self._warned
        if should_warn:
            self._warned = progress.phase
        emit = self._log.warning if should_warn else self._log.debug
        emit(
            "waiting",
            phase=progress.phase,
            missing=",".join(map(str, progress.missing[:16])) or None,
            waited=round(progress.waited, 1),
            deadline=round(progress.deadline, 1),
        )


class _RestoreWait(ProgressLogger):
    """Also stays inside `waiting` while the daemons restore the job, or wait for an operator's restore.

    That takes as long as the data needs, and the daemons end it if it stalls. Their other phases have a deadline.
    """

    def __init__(self, log: Logger, waiting: Callable[[], AbstractContextManager[None]]) -> None:
        super().__init__(log)
        self._waiting = waiting
        self._wait = ExitStack()
        self._lock = threading.Lock()
        self._is_closed = False

    def __call__(self, progress: Progress | ResumeProgress) -> None:
        """Handle one report, in the I/O thread."""
        super().__call__(progress)
        is_restoring = isinstance(progress, ResumeProgress) and not progress.deadline
        with self._lock, self._wait.pop_all():  # The previous wait ends after the next one has begun.
            if is_restoring and not self._is_closed:
                self._wait.enter_context(self._waiting())

    def close(self) -> None:
        """End the wait, whatever is reported later."""
        with self._lock:
            self._is_closed = True
            self._wait.close()
