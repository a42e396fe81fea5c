"""An attempt whose processes may be forks of templates, which live below the shims of an earlier attempt."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import threading
import time
from collections.abc import Collection
from dataclasses import dataclass, field, replace

from baftd.bootstrap._baftd_warm import send
from baftd.run.attempt import Attempt
from baftd.run.signals import SETTLE_TIME
from baftd.system.processes import Process, find_process

__all__ = ["Hosts", "WarmAttempt", "Worker"]


@dataclass(eq=False)
class Worker:
    """A fork of a template that runs the script.

    Attributes:
        process: The fork, with the process group that stands for that of the stand-in.
        host: The retired attempt whose shim has adopted it.
        stand_in: The PID of the process whose place it takes.
        channel: The connection from that process, until either has exited.
    """

    process: Process
    host: Attempt
    stand_in: int
    channel: socket.socket | None

    def release_stand_in(self) -> None:
        """Close the connection from the stand-in."""
        if self.channel is not None:
            self.channel.close()
            self.channel = None


@dataclass
class Hosts:
    """What outlives an attempt. The pool's thread shares it, so `lock` guards this and each `WarmAttempt`.

    Attributes:
        retired: The earlier attempts that have left templates.
        templates: The PIDs of the templates whose exits the shims have not reported yet.
    """

    lock: threading.RLock = field(default_factory=threading.RLock)
    retired: list[Attempt] = field(default_factory=list)
    templates: set[int] = field(default_factory=set)


class WarmAttempt:
    """Has the interface of `Attempt`. Each worker appears as the child of its stand-in, and templates do not appear.

    Attempts do not overlap, so every other process below the retired shims belongs to this one.

    Attributes:
        tree: The shims of the command, with all that it has started itself.
    """

    def __init__(self, tree: Attempt, hosts: Hosts) -> None:
        self.tree, self.pid = tree, tree.pid
        self.exits: dict[int, int] = {}
        self.workers: list[Worker] = []
        self.is_over = self.is_closed = False
        self._hosts = hosts
        self._may_be_over = False
        """Whether a process has exited, or has turned out to be a template, since the last search for others."""
        self._signals: dict[int, tuple[float, set[Worker]]] = {}
        """For each signal that stand-ins have received: when to forward it, and to whom."""

    @property
    def shim_died(self) -> bool:
        """Whether the command's shim was killed."""
        return self.tree.shim_died

    @property
    def trees(self) -> list[Attempt]:
        """The shims below which its processes may be."""
        return [self.tree, *(host for host in self._hosts.retired if host is not self.tree)]

    def fileno(self) -> int:
        """Return a descriptor that is readable when `poll` has something to read."""
        return self.tree.fileno()

    def is_command(self, pid: int) -> bool:
        """Return whether a process is the command itself, or has taken its place."""
        with self._hosts.lock:
            return pid in (self.pid, *(worker.process.pid for worker in self.workers if worker.stand_in == self.pid))

    def poll(self) -> None:
        """Update `exits` and `is_over` without blocking."""
        with self._hosts.lock:
            self._collect(self.trees)
            has_command_ended = self.pid in self.exits or self.shim_died
            is_unreported = any(tree.shim_died for tree in self.trees)
            if has_command_ended and not self.is_over and (self._may_be_over or is_unreported):
                self.is_over = self._has_only_templates()

    def poll_workers(self) -> None:
        """Let the stand-ins of the workers that have exited do the same. The command's shim is left to `poll`."""
        self._collect(self._hosts.retired)

    def note_template(self, pid: int) -> None:
        """Leave a process out from now on."""
        self._hosts.templates.add(pid)
        self._may_be_over = True

    def _collect(self, trees: Collection[Attempt]) -> None:
        for tree in trees:
            tree.poll()
            for pid, returncode in tree.exits.items():
                self._may_be_over = True
                if pid in self._hosts.templates:
                    self._hosts.templates.remove(pid)
                else:
                    self.exits.setdefault(pid, returncode)
            tree.exits.clear()
        for worker in self.workers:
            if worker.host.shim_died and worker.process.pid not in self.exits:
                worker.process.send(signal.SIGKILL)  # nobody would report its exit
                self.exits[worker.process.pid] = -signal.SIGKILL
            if worker.channel is not None and worker.process.pid in self.exits:
                send(worker.channel, "exited", self.exits[worker.process.pid])
                worker.release_stand_in()

    def _has_only_templates(self) -> bool:
        """A search can miss a process whose parent exits meanwhile, so it counts only if no exit follows."""
        while self._may_be_over or any(tree.shim_died for tree in self.trees):
            self._may_be_over = False
            if self._search():
                return False
            for tree in self.trees:
                if not tree.is_over:
                    tree.collect_exits()
            self._collect(self.trees)
            if not self._may_be_over:
                break
        return True

    def _search(self) -> list[Process]:
        found = [process for tree in self.trees for process in tree.processes()]
        templates = self._hosts.templates
        return [process for process in found if process.pid not in templates and process.parent not in templates]

    def processes(self) -> list[Process]:
        """Return the running processes of the attempt, parents first."""
        with self._hosts.lock:
            stand_ins = {worker.process: worker.stand_in for worker in self.workers if worker.channel is not None}
            found = [replace(process, parent=stand_ins.get(process, process.parent)) for process in self._search()]
            self.poll()
        parents = {process.pid: process.parent for process in found}

        def depth(pid: int) -> int:
            return 1 + depth(parents[pid]) if pid in parents else 0

        return sorted(found, key=lambda process: depth(process.pid))

    def take_recipients(self, number: int, processes: Collection[Process]) -> list[Process]:
        """Return which of `processes` a signal has reached, directly or through a stand-in."""
        with self._hosts.lock:
            pids = {process.pid for process in self.tree.take_recipients(number, processes)}
            for worker in self.workers:
                if worker.stand_in in pids:
                    pids |= {process.pid for process in processes if process.group == worker.process.group}
        return [process for process in processes if process.pid in pids]

    @property
    def has_signals(self) -> bool:
        """Whether `forward_signals` has work ahead."""
        return bool(self._signals)

    def note_signal(self, worker: Worker, number: int) -> None:
        """Forward a signal that a stand-in has received, once its sender has had the time to reach the worker too."""
        self._signals.setdefault(number, (time.monotonic() + SETTLE_TIME, set()))[1].add(worker)

    def forward_signals(self, now: float) -> None:
        """Pass on the signals that are due, to the processes that they would have reached in a cold start."""
        for number in [number for number, (due, _) in self._signals.items() if now >= due]:
            _, workers = self._signals.pop(number)
            for host in {worker.host for worker in workers}:
                hosted = [worker for worker in workers if worker.host is host]
                stand_ins = filter(None, (find_process(worker.stand_in) for worker in hosted))
                reached = host.take_recipients(number, [*(worker.process for worker in hosted), *stand_ins])
                pids = {process.pid for process in reached}
                for worker in hosted:
                    if worker.stand_in not in pids:
                        worker.process.send(number)
                    elif worker.process.pid not in pids and worker.process.pid not in self.exits:
                        with contextlib.suppress(ProcessLookupError):  # its exit is about to be reported
                            os.killpg(worker.process.group, number)

    def close(self) -> None:
        """Retire the shims if templates need them. If processes are still running, all shims terminate theirs."""
        with self._hosts.lock:
            if self.is_closed:
                return
            self.poll()
            self.is_closed = True
            for worker in self.workers:
                worker.release_stand_in()
            self.workers.clear()
            trees, self._hosts.retired = self.trees, []
            for tree in trees:
                if self.is_over and not tree.is_over and not tree.shim_died:
                    tree.retire()
                    self._hosts.retired.append(tree)
                else:
                    tree.close()
            if not self._hosts.retired:
                self._hosts.templates.clear()
