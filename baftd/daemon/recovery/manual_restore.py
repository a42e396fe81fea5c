"""Answer `baftd restore`: run a `Selection`, report its progress, and cancel it if the command ends first."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial

from msgspec import structs

from baftd.checkpoint.model.ids import MANUAL_SUFFIX
from baftd.checkpoint.model.metadata import StoredShard
from baftd.checkpoint.recovery.parity_sources import ParityRebuild
from baftd.coordination.cancellation import cancel_and_wait
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.restore_spec import RestoreSpec
from baftd.daemon.recovery.planning import Restorer, format_searched_tier
from baftd.daemon.recovery.selection import Selection
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.errors import NothingRestorable, TryAgain
from baftd.wire.messages import Progress, RestoreReply, RestoreRequest, RestoreSource, ResumeProgress
from baftd.wire.messages.operator import RestoreQuery, RestoreState
from baftd.wire.server import Peer

__all__ = ["ManualRestoreHandler"]


PROGRESS_INTERVAL = 0.5
"""Seconds between progress reports, which also show whether a local command is still there."""
QUIET_SECONDS = 3.0
POLL_TIMEOUT = 15.0
"""Seconds without a `RestoreQuery` after which a command on another host counts as gone."""
CANCEL_TIMEOUT = 5.0
"""Seconds for which the reply to a cancellation waits for the restore to clean up or to finish."""
COMMAND_RETENTION = 60.0
"""Seconds for which a command is remembered after its end."""


@dataclass
class _Command:
    """One `baftd restore`. It is remembered after its end, because its messages may come late or twice."""

    started: float
    task: asyncio.Task[RestoreReply] | None = None
    selection: Selection | None = None
    is_canceled: bool = False
    polled: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_applied(self) -> bool:
        return self.selection is not None and self.selection.is_applied

    def progress(self, now: float) -> Progress | None:
        """Return what to show. A phase with nothing to count is shown only if the command takes a while."""
        report = self.selection.progress if self.selection is not None else None
        report = report or Progress(what="choosing a checkpoint", done=0, total=0)
        return report if report.total or now - self.started >= QUIET_SECONDS else None

    def cancel(self) -> None:
        """Stop the restore, unless it has fenced the job."""
        if not self.is_applied and not self.is_canceled:
            self.is_canceled = True
            if self.task is not None:
                self.task.cancel()


class ManualRestoreHandler:
    """Answers `RestoreRequest` and `RestoreQuery`."""

    def __init__(
        self,
        context: DaemonContext,
        restorer: Restorer,
        open_job: Callable[[str], Awaitable[LocalJob]],
        known_jobs: Callable[[list[str]], Awaitable[set[str]]],
    ) -> None:
        """Create the handler.

        `known_jobs` returns the names of the jobs that have any stored state, and appends errors in reading the durable
        tier to its argument.
        """
        self._context = context
        self._restorer = restorer
        self._open_job = open_job
        self._known_jobs = known_jobs
        self._commands: dict[str, _Command] = {}

    async def restore(self, peer: Peer, message: RestoreRequest) -> RestoreReply:
        """Answer a command on this node, and report the progress to it."""
        return await self.select(message, f"pid {peer.pid} on node {self._context.node}", peer)

    async def select(self, message: RestoreRequest, sender: str, peer: Peer | None = None) -> RestoreReply:
        """Select the checkpoint that the job resumes from next. With `dry_run`, only report the selection."""
        command = self._find_command(message.command or secrets.token_hex(8))
        check = partial(self._check_command, command, message, peer)
        if command.task is None and not command.is_canceled:
            command.task = start_optional_task(self._select(command, message, sender, check))
        if command.task is not None:
            watcher = start_optional_task(_repeat(check))
            try:
                await asyncio.wait([command.task])
            finally:
                await cancel_and_wait(watcher, command.task)
        if command.task is None or command.task.cancelled():
            self._context.log.info("restore_canceled", job=message.job, by=sender)
            raise _canceled_error(message.job)
        return command.task.result()

    async def query(self, message: RestoreQuery) -> RestoreState:
        """Return the state of a command's restore, after canceling it if that is requested and still possible."""
        command = self._find_command(message.command)
        command.polled.set()
        if message.cancel:
            command.cancel()
            if command.task is not None:
                await asyncio.wait([command.task], timeout=CANCEL_TIMEOUT)
        changes = command.selection.describe_changes() if command.selection is not None else ""
        progress = command.progress(self._context.clock())
        return RestoreState(
            is_known=command.task is not None,
            progress=progress,
            is_applied=command.is_applied,
            changes=changes,
        )

    def _find_command(self, name: str) -> _Command:
        if name not in self._commands:
            self._commands[name] = _Command(self._context.clock())
            self._context.tasks.start(self._expire(name), "record of a restore")
        return self._commands[name]

    async def _expire(self, name: str) -> None:
        await asyncio.sleep(COMMAND_RETENTION)  # Its request may not have arrived yet.
        if (task := self._commands[name].task) is not None:
            await asyncio.wait([task])
            await asyncio.sleep(COMMAND_RETENTION)
        del self._commands[name]

    async def _check_command(self, command: _Command, message: RestoreRequest, peer: Peer | None) -> None:
        """Cancel the restore and raise `TryAgain`, unless the command is known to be waiting now.

        That cannot be known of a request from another host without `command`, such as the dry run of `baftd export`.
        """
        if peer is not None:
            report = command.progress(self._context.clock()) or ResumeProgress(phase="restoring")
            if not self._context.server.send(peer, structs.replace(report, id=message.id)):
                command.cancel()
        elif message.command:
            command.polled.clear()
            try:
                await asyncio.wait_for(command.polled.wait(), POLL_TIMEOUT)
            except asyncio.TimeoutError:
                command.cancel()
        if command.is_canceled:
            raise _canceled_error(message.job)

    async def _select(
        self, command: _Command, message: RestoreRequest, sender: str, check: Callable[[], Awaitable[None]]
    ) -> RestoreReply:
        problems: list[str] = []
        names = await self._known_jobs(problems)
        if message.job not in names:
            tier = format_searched_tier(self._context.settings)
            if problems:
                tier = f"The durable tier could not be read: {problems[0]}"
            raise NothingRestorable(
                f"job {message.job} is not known on node {self._context.node}. {tier}",
                hint=f"Known: {', '.join(sorted(names))}." if names else "This node knows no jobs.",
            )
        job = await self._open_job(message.job)
        spec = RestoreSpec(
            secrets.token_hex(8) + MANUAL_SUFFIX,
            takeover=message.force,
            step=message.step,
            at_most=message.at_most,
            epoch=message.epoch,
            dry_run=message.dry_run,
        )
        async with self._restorer.exclusive(job, f"baftd restore ({sender})"):
            command.selection = Selection(job, spec, check)
            job.manual_restore_active = True
            try:
                return await self._restore(job, command.selection, message, command.started)
            finally:
                job.manual_restore_active = False

    async def _restore(
        self, job: LocalJob, restore: Selection, message: RestoreRequest, started: float
    ) -> RestoreReply:
        try:
            await (restore.preview() if message.dry_run else restore.run())
        except NothingRestorable as error:
            history = job.machine.history
            is_training = history.head is not None and len(restore.survey.live_trainers) >= history.head.world
            is_selected = restore.progress is not None or message.step is not None or message.at_most is not None
            if not is_training or not history.highest_step or is_selected:
                raise
            raise TryAgain(
                f"job {job.name} is training but has no complete step yet: its ranks are at step "
                f"{restore.highest_step}.",
                hint="`baftd status` shows when there is one.",
            ) from error
        plan, survey, lost = restore.plan, restore.survey, restore.lost_steps
        reply = RestoreReply(
            job=job.name,
            epoch=plan.checkpoint.epoch if plan.checkpoint else 0,
            step=plan.step,
            updates=plan.updates,
            world=plan.world,
            sources=[
                RestoreSource(
                    rank,
                    held.source.tier,
                    _format_parity_source(held) or self._format_location(job, held),
                    held.shard.image_length,
                )
                for rank, held in sorted(plan.sources.items())
            ],
            passed_over=[text[:4000] for text in plan.passed_over],
            fenced=list(survey.live_trainers),
            lost_steps=lost,
            seconds=self._context.clock() - started,
            dry_run=message.dry_run,
            nodes=max(1, len(survey.holdings)),
        )
        job.log.info("restore_fixed", step=plan.step, dry_run=message.dry_run, lost_steps=lost, node=self._context.node)
        return reply

    def _format_location(self, job: LocalJob, held: StoredShard) -> str:
        if held.source.tier == "peer" and held.source.node != self._context.node:
            return f"node {held.source.node}, peer replica"
        if held.source.tier == "peer":
            return job.arena.replica_path(held.shard.rank, int(held.source.place["copy"]))
        if held.source.tier == "memory" and held.source.node != self._context.node:
            return f"node {held.source.node}, slot {held.source.place['slot']}"
        if held.source.tier == "memory":
            return job.arena.slot_path(held.shard.rank, int(held.source.place["slot"]))
        prefix = f"node {held.source.node}, " if held.source.node not in ("", self._context.node) else ""
        return f"{prefix}{held.source.place['path']}"


async def _repeat(check: Callable[[], Awaitable[None]]) -> None:
    while True:
        await asyncio.sleep(PROGRESS_INTERVAL)
        await check()


def _canceled_error(job: str) -> TryAgain:
    return TryAgain(
        f"the restore of job {job} was canceled, because its command was interrupted or stopped responding.",
        hint="The job was neither fenced nor rolled back. Repeat the command.",
    )


def _format_parity_source(held: StoredShard) -> str:
    """Describe the parity that a lost shard is reconstructed from; empty if the shard is stored directly."""
    decode_plan = ParityRebuild.from_source(held.source)
    return f"rebuilt from parity on nodes {', '.join(decode_plan.holders)}" if decode_plan is not None else ""
