"""A parked process, from its start until the script that it runs has ended, and an attempt that includes such ones."""

from __future__ import annotations

import contextlib
import copy
import os
import signal
import socket
import threading
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

from baftd.bootstrap._baftd_warm import PARKED_VARIABLE, send
from baftd.launch.attempt import Attempt, Shims
from baftd.launch.warm._messages import Preload
from baftd.launch.warm.profile import Profile
from baftd.system.processes import Process, find_process

__all__ = ["WarmAttempt", "Worker"]


class Worker:
    """A process that resembles `profile` and parks. It has its own shims, which end it if `baftd run` dies.

    Attributes:
        profile: The process that it resembles.
        tree: The parked process, its forks and their descendants.
        pid: The parked process, or the fork that this object stands for.
        channel: The connection from it, until it runs the script.
        ready: Whether it has preloaded the whole journal at least once.
        preload: What it had loaded at that time.
        position: The size of the journal at that time.
        exports: Its `sys.executable` and the variables that its imports have set, which a launcher passes on.
        stand_in: The PID of the process whose place it takes, and the connection from that process.
        running: Whether it has taken that place.
        signals: The signals that the stand-in has received, with the times at which to forward them.
    """

    def __init__(self, profile: Profile, shims: Shims, grace: float) -> None:
        self.tree = Attempt(
            profile.arguments, {**profile.environment, PARKED_VARIABLE: "1"}, directory=None, grace=grace,
            ignored_signals=profile.ignored_signals, shims=shims, context=profile.context,
        )  # fmt: skip
        self.profile, self.pid = profile, self.tree.pid
        self._sharers = {self}
        """The open workers with this `tree`."""
        self.channel: socket.socket | None = None
        self.ready = False
        self.preload: Preload | None = None
        self.position = 0
        self.exports: tuple[str, dict[str, str]] | None = None
        self.stand_in: tuple[int, socket.socket] | None = None
        self.running = False
        self.signals: dict[int, float] = {}

    def hand_over(self, pid: int) -> Worker:
        """Return the worker for the process that now runs the script: this one, or a fork while this one stays."""
        worker = self
        if pid != self.pid:
            worker = copy.copy(self)
            worker.pid, worker.signals, self.stand_in, self.ready = pid, {}, None, False
            self._sharers.add(worker)
        elif self.channel is not None:
            self.channel.close()
        worker.channel, worker.running = None, True
        self.tree.forget_signals()
        return worker

    def processes(self) -> list[Process]:
        """Return the running processes, parents first, without a parked one that this was forked from."""
        parked, found = {self.tree.pid} - {self.pid}, []
        for process in self.tree.processes():
            if not parked.isdisjoint((process.pid, process.parent)):
                parked.add(process.pid)
            elif process.pid == self.pid and self.stand_in is not None:
                found.append(replace(process, parent=self.stand_in[0]))
            else:
                found.append(process)
        return found

    def has_ended(self) -> bool:
        """Return whether all its processes have exited, and `tree.exits` has them."""
        if self.tree.is_over or self.pid == self.tree.pid:
            return self.tree.is_over
        if self.returncode is None or self.processes():
            return False
        self.tree.collect_exits()
        return True

    @property
    def returncode(self) -> int | None:
        """The exit status at the last `poll`, negative for a signal."""
        return self.tree.exits.get(self.pid, -signal.SIGKILL if self.tree.shim_died else None)

    def poll(self) -> None:
        """Collect exits, and let the stand-in exit in the same way."""
        self.tree.poll()
        if self.running and self.stand_in is not None and self.returncode is not None:
            send(self.stand_in[1], "exited", self.returncode)
            self.release_stand_in()

    def release_stand_in(self) -> None:
        """Close the connection from the stand-in."""
        if self.stand_in is not None:
            self.stand_in[1].close()
            self.stand_in = None

    def forward(self, number: int) -> None:
        """Pass on a signal that the stand-in has received, to the processes that it would have reached."""
        stand_in = find_process(self.stand_in[0]) if self.stand_in else None
        process = Process(self.pid, 0, group=self.pid)
        reached = self.tree.take_recipients(number, [process, *filter(None, [stand_in])])
        if process not in reached:  # otherwise the sender has signaled every process
            self.send(number, group=bool(reached))
        self.poll()

    def send(self, number: int, *, group: bool = False) -> None:
        """Send a signal to the process or its group, if it is still running."""
        self.tree.poll()
        if self.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(-self.pid if group else self.pid, number)

    def close(self) -> None:
        """Kill the process if it is still parked, and release unshared shims, which terminate what is left."""
        if not self.running:
            self.send(signal.SIGKILL)
        if self.channel is not None:
            self.channel.close()
        self.release_stand_in()
        self._sharers.discard(self)
        if not self._sharers:
            self.tree.close()
        elif not any(one.running for one in self._sharers):  # a later attempt may get the same PIDs
            self.tree.exits = {pid: code for pid, code in self.tree.exits.items() if pid == self.tree.pid}


class WarmAttempt(Attempt):
    """An attempt in which each worker appears as the child of its stand-in.

    Attributes:
        workers: The workers that the pool has added. They are shared with its thread and guarded by `lock`.
    """

    def __init__(
        self, lock: threading.RLock, command: Sequence[str], environment: Mapping[str, str], **options: Any
    ) -> None:
        self._lock = lock
        self._workers_over = True
        self.workers: list[Worker] = []
        super().__init__(command, environment, **options)

    def is_command(self, pid: int) -> bool:
        """Return whether a process is the command itself, or has taken its place."""
        with self._lock:
            return pid in (self.pid, *(one.pid for one in self.workers if one.stand_in and one.stand_in[0] == self.pid))

    def poll(self) -> None:
        """Update `exits` without blocking."""
        with self._lock:
            super().poll()
            self._workers_over = super().is_over and all(worker.has_ended() for worker in self.workers)
            for worker in self.workers:
                worker.poll()
                self.exits.update(worker.tree.exits)

    def processes(self) -> list[Process]:
        """Return the running processes of the attempt, parents first."""
        with self._lock:
            found = list(super().processes())
            for worker in self.workers:
                found += worker.processes()
            self.poll()
            return list(dict.fromkeys(found))

    @property
    def is_over(self) -> bool:
        """Whether all processes had exited, and their exits were reported, at the last `poll`."""
        return super().is_over and self._workers_over

    def take_recipients(self, number: int, processes: Collection[Process]) -> list[Process]:
        """Return which of `processes` a signal has reached, directly or through a stand-in."""
        reached = super().take_recipients(number, processes)
        pids = {process.pid for process in reached}
        with self._lock:
            for worker in self.workers:
                if worker.stand_in and worker.stand_in[0] in pids:
                    pids |= {process.pid for process in processes if process.group == worker.pid}
        return [process for process in processes if process.pid in pids]

    def close(self) -> None:
        """Release the shims of the command and of its workers."""
        with self._lock:
            for worker in self.workers:
                worker.close()
            self.workers.clear()
            super().close()
