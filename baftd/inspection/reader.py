"""List, verify and select checkpoints from the durable tier alone, without a daemon or a coordinator."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from msgspec import structs

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.recovery.availability import RestoreRefused, find_unavailable_step
from baftd.checkpoint.recovery.planner import RestorePlan, format_ranks, plan_restore
from baftd.errors import Degraded, NothingRestorable, TryAgain, UsageError
from baftd.inspection.locations import CheckpointLocations
from baftd.inspection.rows import checkpoint_row, inexact_reason, matches, pin_names
from baftd.inspection.verify_report import Finding, build_report, bytes_to_verify, durable_findings, verify_durable
from baftd.memory.journal import read_journal
from baftd.settings import Settings
from baftd.settings.state_dir import node_state_dir
from baftd.storage.base.interface import DurableCheckpoint, ShardRecord, Tier
from baftd.storage.base.os_errors import translating_os_errors
from baftd.storage.base.paths import CHECKPOINT_MANIFEST, checkpoint_of
from baftd.storage.base.recovery import NO_INSTANCE_ID, StoredJob, assume_epoch
from baftd.storage.factory import open_tier
from baftd.storage.io.file_ops import FileOps, OsFiles, ReadOnlyFiles, intercept
from baftd.system.deadline import call_with_deadline, check_responsive
from baftd.text.display import join_limited
from baftd.wire.messages import CheckpointRow, ListReply, VerifyReply

__all__ = ["DurableReader", "TierNotFound"]

_ATTEMPTS = 5
"""How often a read is tried while a daemon keeps changing the checkpoints."""

_READ_TIMEOUT = 20.0
"""Seconds for one file operation, which reads at most 8 MiB."""

_DAMAGE_EFFECTS = {
    "fence": "its newest fencing epoch is unknown",
    "lineage": "it is unknown which checkpoints were abandoned, so select one explicitly",
}


class TierNotFound(UsageError):
    """A directory or URL is not a durable tier."""


class DurableReader:
    """Reads the durable tier of `settings` and never writes to it. A daemon may write and delete there meanwhile.

    Raises:
        TierNotFound: The directory does not exist.
    """

    def __init__(self, settings: Settings, warn: Callable[[str], None]) -> None:
        """Open the tier. `warn` is called for damaged records that make the results less certain."""
        self.location = settings.durable_place
        self._settings = settings
        self._warn = warn
        self._warned: set[tuple[str, str]] = set()
        local = self.location.removeprefix("file://")
        self._directory = "" if "://" in local else local
        if self._directory:  # check first: opening a file:// URL creates its directory
            check_responsive("durable_dir", self._directory)
            self._list_root()
        self.tier = self._open(ReadOnlyFiles())

    def jobs(self) -> list[str]:
        """Return the sorted job names. Raise `TierNotFound` if the location is evidently not a durable tier."""
        # The default file operations also list the jobs that this user cannot read.
        jobs = list((self._open(OsFiles()) if self._directory else self.tier).jobs())
        if jobs:
            return jobs
        hint = "Pass the location that the daemon writes to; it has one directory for each job."
        if not self._directory:
            raise TierNotFound(f"there are no jobs under {self.location}.", hint=hint)
        names = [name for name in self._list_root() if not name.startswith(".") and name != "lost+found"]
        depth = 2 if CHECKPOINT_MANIFEST in names else 1 if any(map(checkpoint_of, names)) else 0
        if depth:
            root, job, *_ = self.location.rsplit("/", depth)
            hint = f"It belongs to job {job}: pass {root or '/'} and --job {job}."
        if names:
            raise TierNotFound(f"{self.location} is not a durable directory: it contains no jobs.", hint=hint)
        return []

    def list_checkpoints(self, job: str | None) -> ListReply:
        """List the checkpoints of one job or of all jobs. An unreadable job is reported in `durable_problem`."""
        if job is not None:
            return ListReply(rows=self._rows(job))
        rows: list[CheckpointRow] = []
        problems = []
        for name in self.jobs():
            try:
                rows += self._rows(name)
            except Degraded as error:
                problems.append(str(error))
        return ListReply(rows=rows, durable_problem=join_limited(problems, 3, " "))

    def verify(
        self, job: str, step: int | None, epoch: int | None, progress: Callable[[int, int], None]
    ) -> VerifyReply:
        """Verify the matching checkpoints. `progress` receives the bytes read and the total.

        Raises:
            UsageError: No checkpoint matches.
            TryAgain: Every matching checkpoint was deleted before it could be verified.
        """
        for _ in range(_ATTEMPTS):
            chosen = [one for one in reversed(self._read(job).checkpoints) if matches(one.checkpoint, step, epoch)]
            if not chosen:
                subject = f"step {step} of job {job}" if step is not None else f"job {job}"
                raise UsageError(
                    f"no checkpoint was found for {subject} in {self.location}.",
                    hint="`baftd list` shows the available checkpoints.",
                )
            if (reply := self._verify(chosen, progress)) is not None:
                return reply
        raise TryAgain(
            f"the checkpoints of job {job} were deleted faster than they could be verified.",
            hint="Pin one with `baftd pin`, and verify that step.",
        )

    def select(self, job: str, *, step: int | None, at_most: int | None, epoch: int | None) -> RestorePlan:
        """Select the durable checkpoint that a daemon would restore. The plan always has a checkpoint.

        Raises:
            NothingRestorable: No checkpoint qualifies.
            RestoreRefused: A newer checkpoint is unavailable.
            UsageError: `step` exists on several abandoned branches.
        """
        stored = self._read(job)
        if not stored.checkpoints:
            jobs = join_limited(self.jobs(), 5) or "none"
            raise NothingRestorable(f"{self.location} has no checkpoints of job {job}.", hint=f"Jobs found: {jobs}.")
        found = [one.checkpoint for one in stored.checkpoints]
        if any(matches(one, step, epoch, at_most) for one in found):
            try:
                plan = _plan_from_tier(stored, self._history(job, stored), step=step, at_most=at_most, epoch=epoch)
            except NothingRestorable as error:
                hint = f"`baftd list --job {job}` shows the steps; --step also selects abandoned or diverged ones."
                raise NothingRestorable(f"{self.location}: {error.message}", hint=hint) from error
            if plan.checkpoint is not None:
                return plan
        newest = join_limited([str(one) for one in found], 5)
        raise NothingRestorable(
            f"{self.location} has no matching checkpoint of job {job}.", hint=f"The newest are: {newest}."
        )

    def was_deleted(self, job: str, checkpoint: CheckpointId) -> bool:
        """Return whether a checkpoint that was complete has been deleted, or is being deleted."""
        found = self.tier.describe(job, checkpoint)
        return found is None or found.state == "incomplete"

    def _with_deadline(self, file_ops: FileOps) -> FileOps:
        """Make the operations fail with `ETIMEDOUT` while the directory hangs."""
        bounded = intercept(file_ops, lambda operation: call_with_deadline(self._directory, operation, _READ_TIMEOUT))
        bounded.close = file_ops.close  # type: ignore[method-assign]  # refusing it would leak the descriptor
        return bounded

    def _open(self, file_ops: FileOps) -> Tier:
        tier = open_tier(self._settings, node="reader", file_ops=self._with_deadline(file_ops))
        assert tier is not None
        return tier

    def _list_root(self) -> list[str]:
        with translating_os_errors("listing jobs", self._directory):
            try:
                return self._with_deadline(ReadOnlyFiles()).listdir(self._directory)
            except (FileNotFoundError, NotADirectoryError) as error:
                problem = "is not a directory" if os.path.exists(self._directory) else "does not exist"
                raise TierNotFound(
                    f"the durable directory {self._directory} {problem}.",
                    hint="Check the path, and that its file system is mounted.",
                ) from error

    def _read(self, job: str) -> StoredJob:
        """Read a job's records. A concurrent deletion can look like damage or loss, so those must be seen twice."""
        stored = StoredJob.read(self.tier, job)
        for _ in range(_ATTEMPTS):
            states = {one.state for one in stored.checkpoints}
            if "complete" in states and "damaged" not in states:
                break
            previous, stored = stored, StoredJob.read(self.tier, job)
            if previous.checkpoints == stored.checkpoints:
                break
        if not stored.checkpoints:
            self.jobs()  # raises if the location is wrong
        return stored

    def _history(self, job: str, stored: StoredJob) -> History:
        journal = node_state_dir(self._settings) / job / "history"
        with translating_os_errors(f"reading the history of job {job}", str(journal)):
            history = _reconstruct_history(stored, journal)
        is_relocated = any(one.saved_as for one in stored.checkpoints)  # its rows explain the foreign fence
        for record, problem in stored.damage.items():
            if (job, record) not in self._warned and not is_relocated:
                self._warned.add((job, record))
                self._warn(f"job {job}: {_DAMAGE_EFFECTS[record]}: {problem}")
        return history

    def _rows(self, job: str) -> list[CheckpointRow]:
        stored = self._read(job)
        history = self._history(job, stored)
        rows = []
        for found in stored.checkpoints:
            # The reconstructed lineage leads only through complete checkpoints, so it says nothing about the others.
            known = history if found.state == "complete" else History()
            row = checkpoint_row(job, found.checkpoint, CheckpointLocations(durable=found), known, None)
            row.pins = pin_names(stored.tags, found.checkpoint)
            row.inexact = inexact_reason(stored.tags)
            if found.elsewhere and not row.reason:
                nodes = join_limited(sorted({node for _, node in found.elsewhere}))
                row.reason = f"not in this directory: {format_ranks(rank for rank, _ in found.elsewhere)}, on {nodes}"
            rows.append(row)
        return rows

    def _verify(self, chosen: list[DurableCheckpoint], progress: Callable[[int, int], None]) -> VerifyReply | None:
        """Verify `chosen`. Return None if some were deleted meanwhile and none was verified."""
        done, total = 0, sum(map(bytes_to_verify, chosen))
        findings: list[Finding] = []
        deleted = False

        def report(before: int, read: int) -> None:
            progress(before + read, total)

        for found in chosen:
            if total:
                report(done, 0)
            results = verify_durable(self.tier, found, progress=partial(report, done))
            done += bytes_to_verify(found)
            if results or found.state == "incomplete":
                findings += durable_findings(found, results)
            elif self.was_deleted(found.job, found.checkpoint):
                deleted = True
        if deleted and not findings:
            return None
        return structs.replace(
            build_report(findings),
            elsewhere=sorted({f"the durable directory of {node}" for one in chosen for _, node in one.elsewhere}),
            none_whole=not any(one.state in ("complete", "unavailable") for one in chosen),
        )


def _reconstruct_history(stored: StoredJob, journal: Path) -> History:
    """Return the history that the durable tier implies.

    Args:
        journal: The job's history in this node's state directory. Its epochs are used if it knows the attempt that
            last wrote to the tier, because 0.1.0 recorded a pending rollback nowhere else.
    """
    history = History()
    local = _read_local_history(journal)
    if stored.fence is not None and any(epoch.token == stored.fence for epoch in local.epochs()):
        history.merge(local.epochs())
    history.merge(stored.inventory(history, "").epochs)
    # An ancestor epoch has no manifest if it saved only to memory, or if retention has deleted its checkpoints.
    while history.lineage and (parent := history.lineage[-1].parent) and history.find(parent.epoch) is None:
        earlier = [one for one in stored.checkpoints if one.checkpoint.step <= parent.step]
        token = FencingToken(parent.epoch, NO_INSTANCE_ID)
        history.merge([assume_epoch(token, earlier, stored.ancestor_filter(history.epoch))])
    return history


def _read_local_history(journal: Path) -> History:
    try:
        return History.replay(read_journal(journal).all_records)
    except (PermissionError, NotADirectoryError):  # the state directory is not this user's
        return History()


def _plan_from_tier(
    stored: StoredJob, history: History, *, step: int | None, at_most: int | None, epoch: int | None
) -> RestorePlan:
    """Select a checkpoint as `plan_restore` does. With `epoch`, select among its checkpoints, even abandoned ones."""
    checkpoints = [_with_remote_shards(one) for one in stored.checkpoints if epoch in (None, one.checkpoint.epoch)]
    if epoch is not None:
        known, history = history.find(epoch), History()
        history.merge([known] if known is not None else [])
    inventory = replace(stored, checkpoints=checkpoints, fence=None).inventory(history, "")
    plan = plan_restore(history, [inventory], step=step, at_most=at_most)
    skipped = find_unavailable_step(history, None, [inventory], plan.checkpoint, at_most=at_most)
    if step is None and skipped is not None:
        raise RestoreRefused(
            f"step {skipped[0].step} is unavailable and may be intact, so it is not skipped: {skipped[1]}",
            hint=f"Fix the cause and try again, or select step {plan.step} with --step.",
        )
    return plan


def _with_remote_shards(found: DurableCheckpoint) -> DurableCheckpoint:
    """Add placeholders for the shards on other nodes' disks, so that the selection is the same on every node.

    The deduplication plans are dropped: they were compared when the checkpoint was committed.
    """
    if not found.elsewhere:
        return found
    remote = [ShardRecord(rank, node, "", 0, b"", b"", b"") for rank, node in found.elsewhere]
    return replace(found, parts=(*(replace(part, plan=b"") for part in found.parts), *remote))
