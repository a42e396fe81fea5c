"""Pending requests that wait for a step to become durable (`save`) or for the job to end (`finish`)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import dataclass

from baftd.checkpoint.model.ids import CheckpointId
from baftd.daemon.job.local_job import JobOnNode
from baftd.errors import BaftError, Degraded
from baftd.wire.codec import error_reply
from baftd.wire.messages import Saved
from baftd.wire.server import Peer, Server

__all__ = ["Waiters"]


@dataclass(frozen=True)
class _Waiter:
    peer: Peer
    id: int
    step: int
    finish: bool


class Waiters:
    """The pending `save` and `finish` requests of all jobs. A repeated request replaces the earlier one."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._waiting: dict[str, list[_Waiter]] = {}
        self.wanted: Callable[[JobOnNode], None] = lambda job: None
        """Called when a request is added."""
        self.durable_path: Callable[[JobOnNode], str] = lambda job: ""
        """Returns the path of the job's newest durable checkpoint."""
        self._news: dict[str, asyncio.Event] = {}

    async def news(self, job: JobOnNode, timeout: float) -> None:
        """Wait for the next coordinator event of the job, for at most `timeout` seconds."""
        event = self._news.setdefault(job.name, asyncio.Event())
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(event.wait(), timeout)

    def anybody(self, job: JobOnNode) -> bool:
        """Return True if the job has a pending request."""
        return bool(self._waiting.get(job.name))

    def is_waiting(self, job: JobOnNode, peer: Peer, id: int) -> bool:
        """Return True if this request has not been answered yet."""
        return any((one.peer, one.id) == (peer, id) for one in self._waiting.get(job.name, ()))

    def want(self, job: JobOnNode, peer: Peer, id: int, step: int, *, finish: bool) -> None:
        """Add a pending request."""
        self.drop(job, peer, id)
        self._waiting.setdefault(job.name, []).append(_Waiter(peer, id, step, finish))
        self.wanted(job)

    def drop(self, job: JobOnNode, peer: Peer, id: int) -> None:
        """Remove a pending request without answering it."""
        kept = [w for w in self._waiting.get(job.name, []) if (w.peer, w.id) != (peer, id)]
        self._waiting[job.name] = kept

    def settle(self, job: JobOnNode) -> None:
        """Wake the callers of `wait_for_event`, and answer the saves whose step is now durable."""
        event = self._news.pop(job.name, None)
        if event is not None:
            event.set()
        view = job.view
        if view is None or view.durable is None or not view.line:
            return
        step, at = view.durable.step, view.line[0].at
        kept: list[_Waiter] = []
        for waiter in self._waiting.get(job.name, []):
            if waiter.finish or at(waiter.step) > view.durable:
                kept.append(waiter)
            else:
                saved = Saved(id=waiter.id, step=step, tier="durable", path=self.durable_path(job))
                self._server.send(waiter.peer, saved)
        self._waiting[job.name] = kept

    def failed(self, job: JobOnNode, checkpoint: CheckpointId, error: BaftError) -> None:
        """Record a failed durable write, and fail the saves that wait for this step or an earlier one."""
        job.training.record_durable_failure(checkpoint, error, job.context.clock())
        kept: list[_Waiter] = []
        for waiter in self._waiting.get(job.name, []):
            if waiter.finish or waiter.step > checkpoint.step:
                kept.append(waiter)
            else:
                self._server.send(waiter.peer, error_reply(error, id=waiter.id))
        self._waiting[job.name] = kept

    def dead(self, job: JobOnNode, checkpoint: CheckpointId, reason: str) -> None:
        """Record that a step will never be committed, and fail the saves that wait for it."""
        if job.training.aborted is None or checkpoint > job.training.aborted[0]:
            job.training.aborted = (checkpoint, reason)
        kept: list[_Waiter] = []
        for waiter in self._waiting.get(job.name, []):
            if waiter.finish or waiter.step != checkpoint.step:
                kept.append(waiter)
            else:
                error = Degraded(f"step {checkpoint.step} cannot be made durable: {reason}.")
                self._server.send(waiter.peer, error_reply(error, id=waiter.id))
        self._waiting[job.name] = kept

    def finished(self, job: JobOnNode, saved: Saved) -> None:
        """Answer all pending requests after every rank has finished."""
        for waiter in self._waiting.pop(job.name, []):
            if not waiter.finish and (saved.tier != "durable" or saved.step < waiter.step):
                error = Degraded(f"job {job.name} finished before step {waiter.step} was durable.")
                self._server.send(waiter.peer, error_reply(error, id=waiter.id))
                continue
            reply = Saved(id=waiter.id, step=saved.step, tier=saved.tier, path=saved.path, note=saved.note)
            self._server.send(waiter.peer, reply)
