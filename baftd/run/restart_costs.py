"""Print what each restart cost, once the job is back where it was. The daemon does the accounting."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence

from baftd.run.jobs import try_request
from baftd.settings import Settings
from baftd.supervision.rank_state import RankState
from baftd.text.display import pluralize
from baftd.wire.messages import StatusReply, StatusRequest
from baftd.wire.messages.job_reports import RestartCost

__all__ = ["RestartCostReporter", "format_cost"]

MIN_POLL_INTERVAL, MAX_POLL_INTERVAL = 0.5, 30.0
"""Between these limits, the daemon is asked at a tenth of the time that the job has taken to catch up so far."""
QUERY_TIMEOUT = 5.0


def format_cost(job: str, cost: RestartCost) -> str:
    """Return the line that is printed after a restart."""
    phases = ", ".join(f"{phase} {seconds:.1f} s" for phase, seconds in cost.breakdown.items())
    steps = pluralize(cost.steps_redone, "step")
    return f"job {job} has caught up. The restart cost {cost.total:.1f} s ({phases}) and {steps} redone."


class RestartCostReporter:
    """Reports the restarts within one `baftd run`, including those of its launcher.

    It asks the daemon from a thread, and only while a job is catching up, so that it never delays a restart.
    """

    def __init__(self, settings: Settings, report: Callable[[str], None]) -> None:
        self._settings = settings
        self._report = report
        self._reported: dict[str, int] = {}
        """For each job, the epoch up to which there is nothing to report."""
        self._stepping: dict[str, tuple[int, float]] = {}
        """For each job, the newest epoch that has finished a step, and when that was first seen."""
        self._query_at = 0.0
        self._thread = threading.Thread()

    def observe(self, ranks: Sequence[RankState]) -> None:
        """Take note of the ranks' state. Call this regularly."""
        now = time.monotonic()
        for rank in sorted(ranks, key=lambda rank: rank.epoch or 0):
            if rank.epoch:
                self._reported.setdefault(rank.job, rank.epoch)
                if rank.step > rank.resumed_step and rank.epoch > self._stepping.get(rank.job, (0, 0.0))[0]:
                    self._stepping[rank.job] = (rank.epoch, now)
                    self._query_at = now
        if now >= self._query_at and not self._thread.is_alive() and (jobs := self._awaited()):
            waited = now - max(self._stepping[job][1] for job in jobs)
            self._query_at = now + min(max(MIN_POLL_INTERVAL, waited / 10), MAX_POLL_INTERVAL)
            self._thread = threading.Thread(target=self._query, args=(jobs,), name="baftd-costs", daemon=True)
            self._thread.start()

    def flush(self) -> None:
        """Report the restarts that ended shortly before the command did."""
        if self._thread.is_alive():
            self._thread.join(QUERY_TIMEOUT)
        if not self._thread.is_alive():
            self._query(self._awaited())

    def _awaited(self) -> list[str]:
        return [job for job, (epoch, _) in self._stepping.items() if epoch > self._reported[job]]

    def _query(self, jobs: Sequence[str]) -> None:
        for job in jobs:
            request = StatusRequest(job=job, local=True)
            reply = try_request(self._settings, request, QUERY_TIMEOUT)  # the next query is the retry
            progress = reply.progress.get(job) if isinstance(reply, StatusReply) else None
            for cost in progress.restarts if progress is not None else ():
                if cost.epoch > self._reported[job]:
                    self._reported[job] = cost.epoch
                    self._report(format_cost(job, cost))
