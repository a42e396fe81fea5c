"""Watch the trainers that held a slot when the previous daemon stopped, until they reconnect or exit."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from baftd.checkpoint.model.ids import WriterId
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.rank_failures import RankFailureNotifier
from baftd.daemon.runtime.clients import POLL_INTERVAL
from baftd.memory.processes import HeldLock, ProcessHandle, is_process_key
from baftd.system.procfs import start_time

__all__ = ["watch_orphan"]


def watch_orphan(job: LocalJob, writer: WriterId) -> None:
    """Add `writer` to `job.orphans` if it is alive. Release its slots once it has exited."""

    def on_exit() -> None:
        stop = job.orphans.pop(writer, None)
        if stop is not None:
            stop()
        if not job.closed:
            headers = job.files.headers(job.machine.granted_to(writer))
            job.log.info("writer_dead", pid=writer.pid)
            for rank, slot in headers:
                if (token := job.machine.tables[rank].slots[slot].token) is not None:
                    RankFailureNotifier(job.context).on_rank_death(job, token, rank)
            job.apply(job.machine.writer_dead(writer, headers))

    if (handle := _open_process(writer)) is not None:
        job.orphans[writer] = _watch_process(handle, on_exit)
    elif (lock := _open_lock(job, writer)) is not None:
        job.orphans[writer] = _watch_lock(lock, on_exit)
    else:
        on_exit()


def _open_process(writer: WriterId) -> ProcessHandle | None:
    if is_process_key(writer.start):
        return None
    try:
        return ProcessHandle.open(writer.pid, writer.start)
    except OSError:
        return None


def _open_lock(job: LocalJob, writer: WriterId) -> HeldLock | None:
    """Return the record lock that the writer holds, if any.

    A writer without a process key was recorded in another PID namespace, by a slot header or by an earlier daemon. Any
    lock of its rank may then be its own, unless the holder is visibly another process.
    """
    keyed = is_process_key(writer.start)
    for rank in sorted({rank for rank, _ in job.machine.granted_to(writer)}):
        for path in [job.arena.lock_path(rank, writer.start)] if keyed else job.arena.lock_paths(rank):
            lock = HeldLock.open(path)
            if lock is None:
                continue
            started = None
            with contextlib.suppress(OSError):  # /proc hides the holder
                started = start_time(lock.holder.pid)
            if keyed or started in (None, writer.start):
                return lock
            lock.close()
    return None


def _watch_process(handle: ProcessHandle, on_exit: Callable[[], None]) -> Callable[[], None]:
    """Call `on_exit` when the process exits. Return a function that stops watching."""
    loop = asyncio.get_running_loop()
    loop.add_reader(handle.fileno(), on_exit)

    def stop() -> None:
        loop.remove_reader(handle.fileno())
        handle.close()

    return stop


def _watch_lock(lock: HeldLock, on_exit: Callable[[], None]) -> Callable[[], None]:
    """Call `on_exit` when the lock is released. Return a function that stops watching."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def poll() -> None:
        nonlocal timer
        if lock.is_held():
            timer = loop.call_later(POLL_INTERVAL, poll)
        else:
            on_exit()

    def stop() -> None:
        timer.cancel()
        lock.close()

    timer = loop.call_later(POLL_INTERVAL, poll)
    return stop
