"""Pending requests that wait for a step to become durable (`save`) or for the job to end (`finish`)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.coordination.calls import Finish, WantDurable
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.clients import Client
from baftd.errors import BaftError, Degraded
from baftd.wire.codec import error_reply
from baftd.wire.messages import Saved
from baftd.wire.server import Server

__all__ = ["SaveWaiters"]


@dataclass(frozen=True)
class _Waiter:
    client: Client
    id: int
    step: int
    finish: bool


class SaveWaiters:
    """The pending `save` and `finish` requests of all jobs. They outlast a reconnect."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._waiting: dict[str, list[_Waiter]] = {}
        self.on_wait: Callable[[LocalJob], None] = lambda job: None
        """Called when a request is added."""
        self.durable_path: Callable[[LocalJob], str] = lambda job: ""
        """Returns the path of the job's newest durable checkpoint."""

    def has_waiters(self, job: LocalJob) -> bool:
        """Return True if the job has a pending request."""
        return bool(self._waiting.get(job.name))

    def is_waiting(self, job: LocalJob, client: Client, id: int) -> bool:
        """Return True if this request has not been answered yet."""
        return any((one.client, one.id) == (client, id) for one in self._waiting.get(job.name, ()))

    async def request(
        self,
        job: LocalJob,
        client: Client,
        id: int,
        token: FencingToken,
        step: int,
        *,
        finish: bool = False,
        watch: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Ask the coordinator to make `step` or a later one durable, and answer the request `id` once it is.

        If this raises, the request is no longer pending, and the caller answers it.

        Args:
            finish: Report that the rank has finished at `step`, and answer when all ranks have.
            watch: Awaited once the coordinator has accepted the request.
        """
        self._waiting.setdefault(job.name, []).append(_Waiter(client, id, step, finish))
        self.on_wait(job)
        try:
            if finish:
                await job.context.coordinator.submit(job.name, Finish(token, client.rank, step))
            else:
                await job.context.coordinator.submit(job.name, WantDurable(token, step))
                self.on_view(job)
            if watch is not None:
                await watch()
        except BaftError:
            self.remove(job, client, id)
            raise

    def remove(self, job: LocalJob, client: Client, id: int) -> None:
        """Remove a pending request without answering it."""
        kept = [w for w in self._waiting.get(job.name, []) if (w.client, w.id) != (client, id)]
        self._waiting[job.name] = kept

    def on_view(self, job: LocalJob) -> None:
        """Answer the saves whose step is now durable."""
        view = job.view
        if view is None or view.durable is None or not view.lineage:
            return
        durable, at = view.durable, view.lineage[0].checkpoint_at
        for waiter in self._pop_saves(job, lambda step: at(step) <= durable):
            saved = Saved(id=waiter.id, step=durable.step, tier="durable", path=self.durable_path(job))
            self._server.send(waiter.client.peer, saved)

    def on_write_failed(self, job: LocalJob, checkpoint: CheckpointId, error: BaftError) -> None:
        """Record a failed durable write, and fail the saves that wait for this step or an earlier one."""
        job.stats.record_durable_failure(checkpoint, error, job.context.clock())
        for waiter in self._pop_saves(job, lambda step: step <= checkpoint.step):
            self._server.send(waiter.client.peer, error_reply(error, id=waiter.id))

    def on_step_aborted(self, job: LocalJob, checkpoint: CheckpointId, reason: str) -> None:
        """Record that a step will never be committed, and fail the saves that wait for it."""
        if job.stats.aborted is None or checkpoint > job.stats.aborted[0]:
            job.stats.aborted = (checkpoint, reason)
        for waiter in self._pop_saves(job, lambda step: step == checkpoint.step):
            error = Degraded(f"step {checkpoint.step} cannot be made durable: {reason}.")
            self._server.send(waiter.client.peer, error_reply(error, id=waiter.id))

    def _pop_saves(self, job: LocalJob, matches: Callable[[int], bool]) -> list[_Waiter]:
        """Remove and return the pending saves whose step matches."""
        waiting = self._waiting.get(job.name, [])
        popped = [waiter for waiter in waiting if not waiter.finish and matches(waiter.step)]
        self._waiting[job.name] = [waiter for waiter in waiting if waiter not in popped]
        return popped

    def fail_all(self, job: LocalJob, error: BaftError) -> None:
        """Answer all pending requests with `error`."""
        for waiter in self._waiting.pop(job.name, []):
            self._server.send(waiter.client.peer, error_reply(error, id=waiter.id))

    def on_job_finished(self, job: LocalJob, saved: Saved) -> None:
        """Answer all pending requests after every rank has finished."""
        for waiter in self._waiting.pop(job.name, []):
            if not waiter.finish and (saved.tier != "durable" or saved.step < waiter.step):
                error = Degraded(f"job {job.name} finished before step {waiter.step} was durable.")
                self._server.send(waiter.client.peer, error_reply(error, id=waiter.id))
                continue
            reply = Saved(id=waiter.id, step=saved.step, tier=saved.tier, path=saved.path, note=saved.note)
            self._server.send(waiter.client.peer, reply)
