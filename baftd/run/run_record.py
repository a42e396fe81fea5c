"""What one `baftd run` has learned from its ranks, across attempts. This module has no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from baftd.supervision.rank_state import Phase, RankState

__all__ = ["RunRecord"]


class RunRecord:
    """Accumulates the states of the local ranks.

    Attributes:
        ranks: The ranks of the current attempt.
        resumed: The step from which each job first resumed in it.
        finished: The last step of each job that it has trained to the end.
        attached: The jobs that the command has opened in any attempt.
        epochs: Those that it has resumed, with their newest epochs. A job that was refused is not included.
        superseded: The jobs that the command has closed before it went on to another, as in a sweep.
        audited: The jobs whose ranks have all passed an audit in an earlier attempt, and have not failed one since.
    """

    def __init__(self, job: str | None = None) -> None:
        self._job = job
        self.ranks: Sequence[RankState] = ()
        self.resumed: dict[str, int] = {}
        self.finished: dict[str, int] = {}
        self.attached: set[str] = set()
        self.epochs: dict[str, int] = {}
        self.audited: set[str] = set()
        self.superseded: set[str] = set()
        self._opened: set[str] = set()
        """The jobs of the current attempt."""
        self._earlier_jobs: set[str] = set()

    def begin_attempt(self) -> None:
        """Close the record of the previous attempt. Its ranks stay until the next `observe`."""
        self.audited |= {r.job for r in self.ranks} - {r.job for r in self.ranks if not r.passed_audit}
        self.audited -= {rank.job for rank in self.ranks if rank.failed_audit}
        self.resumed, self.finished = {}, {}
        self._earlier_jobs = set(self.epochs)
        self._opened = set()

    def observe(self, ranks: Sequence[RankState]) -> None:
        """Record the state of all ranks of the current attempt."""
        self.ranks = ranks
        self._note_new_jobs()
        for rank in ranks:
            self.attached.add(rank.job)
            if rank.phase is Phase.FINISHED:
                self.finished[rank.job] = rank.step
            if rank.epoch is not None:
                self.epochs[rank.job] = max(rank.epoch, self.epochs.get(rank.job, 0))
                self.resumed.setdefault(rank.job, rank.resumed_step)

    def _note_new_jobs(self) -> None:
        new = {rank.job for rank in self.ranks} - self._opened
        if not new:
            return
        still_open = {rank.job for rank in self.ranks if rank.is_attached}
        # Of jobs that have come and gone between two observations, any may have been the last.
        earlier = self.attached | new if new & still_open else self.attached - new
        self.superseded = earlier - still_open
        self._opened |= new

    def has_finished_other_job(self, job: str) -> bool:
        """Return whether the command is done with any job other than this one."""
        return bool(self.superseded.union(self.finished) - {job})

    @property
    def expected(self) -> list[str]:
        """The jobs that the command has opened, or else the one that `--job` names."""
        return sorted(self.attached or filter(None, [self._job]))

    def current_epochs(self) -> dict[str, int]:
        """Return the jobs that are attached, or else the last that were. The epoch is 0 until a job has resumed."""
        attached = [rank.job for rank in self.ranks if rank.is_attached]
        latest = [job for job in self.resumed if job not in self.superseded]
        jobs = attached or latest or list(self.resumed)[-1:] or self.expected
        return {job: self.epochs[job] if job in self.resumed else 0 for job in jobs}

    def explain_not_resumed(self, job: str, ranks: Sequence[RankState], *, has_succeeded: bool) -> str:
        """Return what a restarted command has done instead of resuming `job`, with advice, or "" if it still may."""
        if any(rank.epoch and rank.job == job for rank in ranks):
            return ""
        if new := {rank.job for rank in ranks if rank.step > rank.resumed_step} - self._earlier_jobs:
            return (
                f"the restarted command trained job {min(new)} instead of resuming job {job}. Launch it again with "
                "the old name, or as it is if you want the other job"
            )
        if has_succeeded and self.attached:
            return f"the restarted command exited without resuming job {job}. Check why it skips its training"
        return ""

    def abandoned(self) -> Iterator[RankState]:
        """Yield an unfinished rank of each job that the attempt shared with other nodes."""
        for job in self.resumed:
            epoch = max((rank.epoch or 0 for rank in self.ranks if rank.job == job), default=0)
            members = [rank for rank in self.ranks if (rank.job, rank.epoch) == (job, epoch)]
            unfinished = [rank for rank in members if rank.phase is not Phase.FINISHED]
            if unfinished and len(members) < members[0].world:
                yield unfinished[0]
