"""Start the attempts of a command, keep the templates that its Python processes leave, and hand their forks over."""

from __future__ import annotations

import contextlib
import itertools
import os
import secrets
import select
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from math import inf
from pathlib import Path

from baftd.bootstrap._baftd_warm import MAX_DESCRIPTORS, REHEARSAL_VARIABLE, SOCKET_VARIABLE, peer, receive, send
from baftd.errors import BaftError
from baftd.memory import preflight
from baftd.memory.reclaim import ReclaimListener
from baftd.run.attempt import Attempt, CannotExecute, Shims
from baftd.run.auto_attach import with_bootstrap
from baftd.run.launchers import with_log_directory
from baftd.run.warm import rehearsal
from baftd.run.warm.handover import Handover
from baftd.run.warm.messages import Reporter, Saving
from baftd.run.warm.profile import Profile
from baftd.run.warm.roles import (
    TEMPLATE_KILLED,
    Role,
    Template,
    ancestors_of,
    choose_role,
    find_observer,
    is_helper,
)
from baftd.run.warm.worker import Hosts, WarmAttempt, Worker
from baftd.system.processes import Process, find_process
from baftd.system.procfs import stat_fields, status_fields, status_size

__all__ = ["WarmPool"]

MIN_GAIN = 0.1
"""The seconds that a template must save."""
REHEARSAL_TIMEOUT, CLOSE_TIMEOUT = 1800.0, 60.0
START_SPREAD = 5.0
"""Seconds for which messages wait for a further process, unless a trainer has attached."""
EXIT_TIMEOUT = 5.0
"""Seconds to wait for processes that were sent SIGKILL."""
TICK, MEMORY_INTERVAL = 0.1, 1.0
_NO_MEMORY = "memory has been short"

HEADROOM_FACTOR, HEADROOM_SHARE = 2, 0.05
"""Templates stay while the free memory is so many times their size, and this share of the tightest limit."""


class WarmPool:
    """Starts the attempts of a command, and serves their Python processes from a thread.

    Args:
        report: Prints a message.
        directory: A directory of this run in `run_dir`, in which the daemon can ask for the templates' memory.
        reports_readiness: Whether to describe the next restart ahead of time.
        min_gain: See `MIN_GAIN`.
    """

    def __init__(
        self, report: Callable[[str], None], directory: Path, *, reports_readiness: bool, min_gain: float = MIN_GAIN
    ) -> None:
        self._reporter = Reporter(report, reports_readiness=reports_readiness)
        self._min_gain = min_gain
        self._hosts = Hosts()
        self._lock = self._hosts.lock
        self._name = f"baftd-warm-{secrets.token_hex(16)}"
        self._reclaim = ReclaimListener(directory)
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(f"\0{self._name}")
        self._listener.listen(socket.SOMAXCONN)
        self._callers: list[socket.socket] = []
        """The connections whose first message has not been read, oldest first."""
        self._roles: list[Role] = []
        self._handovers: list[Handover] = []
        self._attempt: WarmAttempt | None = None
        self._number = 0
        self._base_rank: tuple[str | None, ...] = ()
        self._rehearsal_ends: float | None = None
        """The deadline of the attempt, if that is a rehearsal."""
        self._was_warm = self._is_spare = False
        self._trainers: set[int] = set()
        self._greeted_at = inf
        self._next_shims: Shims | None = None
        self._children: list[int] = []
        self._check_memory_at = 0.0
        self._closing = False
        self._thread = threading.Thread(target=self._serve, name="baftd-warm", daemon=True)
        self._thread.start()

    # ------------------------------------------------------------ for the supervisor

    def start(
        self, command: Sequence[str], environment: Mapping[str, str], *, directory: Path, grace: float,
        ignored_signals: Iterable[int],
    ) -> Attempt | WarmAttempt:  # fmt: skip
        """Start the next attempt. The arguments and errors are those of `Attempt`."""
        with self._lock:
            self._end_rehearsal()
            if not self._thread.is_alive():
                return Attempt(command, environment, directory=directory, grace=grace, ignored_signals=ignored_signals)
            self._reporter.report_starts()
            self._number += 1
            self._base_rank = Profile.rank_in(environment)
            self._was_warm, self._is_spare = False, REHEARSAL_VARIABLE in environment
            self._trainers.clear()
            self._greeted_at = inf
            for role in [role for role in self._roles if role.attempt < self._number - 3]:
                self._drop(role)
            environment = {**with_bootstrap(environment), SOCKET_VARIABLE: self._name}
            tree = Attempt(
                command, environment, directory=directory, grace=grace, ignored_signals=ignored_signals,
                shims=self._take_shims(),
            )  # fmt: skip
            self._attempt = WarmAttempt(tree, self._hosts)
            return self._attempt

    @property
    def has_started(self) -> bool:
        """Whether there has been an attempt or a rehearsal."""
        return self._number > 0

    def rehearse(
        self, command: Sequence[str], environment: Mapping[str, str], *, directory: Path, ignored_signals: Iterable[int]
    ) -> None:
        """Get the templates of a spare in the background. The command must have the `lone_assignment`."""
        with self._lock:
            try:
                rehearsal.check_can_be_held(command, environment)
                command = with_log_directory(command, directory / "rehearsal")
                if self._thread.is_alive():
                    environment = {**environment, REHEARSAL_VARIABLE: "1"}
                    self.start(command, environment, directory=directory, grace=0.0, ignored_signals=ignored_signals)
                    self._rehearsal_ends = time.monotonic() + REHEARSAL_TIMEOUT
            except (BaftError, CannotExecute, OSError, ValueError) as error:
                self._reporter.report(f"not ready: this spare will start cold, because {str(error).rstrip('.')}")
            self._number = max(self._number, 1)

    def report_starts(self) -> None:
        """Print how the attempt has started, unless that has been done. Call this when it ends."""
        with self._lock:
            self._reporter.report_starts()

    def note_failures(self, failures: int, limit: int, *, attached: bool) -> None:
        """Make the next attempt cold if a warm start may be why there is no progress.

        Args:
            failures: The number of attempts in a row that have failed without progress.
            limit: The number at which the run stops. The last attempt before it is always cold.
            attached: Whether the command uses baftd. If not, its progress is unknown and every failure counts.
        """
        with self._lock:
            if failures and (failures >= limit - 1 or (attached and self._was_warm)):
                for role in self._roles:
                    role.drop_template("the last attempt has made no progress")

    def note_trainers(self, pids: Iterable[int]) -> None:
        """Take note of the processes that have attached to a job."""
        for pid in set(pids) - self._trainers:
            with self._lock:
                self._trainers.add(pid)
                for role in list(self._roles):
                    role.is_notable |= pid == role.process.pid
                    if pid in role.ancestors and not self._has_own_rank(role):  # such as a compiler's worker
                        self._drop(role)
                served = {_stack_address(role.process.pid) for role in self._roles}
                if (address := _stack_address(pid)) is not None:  # a fork of a served process has the same
                    self._reporter.is_spawned = address not in served
            self._wake()

    def close(self) -> None:
        """End the templates."""
        with self._lock:
            self._end_rehearsal()
            self._closing = True
        self._wake()
        self._thread.join(CLOSE_TIMEOUT)
        deadline = time.monotonic() + EXIT_TIMEOUT
        for host in self._hosts.retired:
            while not host.is_over and _readable([host.fileno()], deadline - time.monotonic()):
                host.poll()
            host.close()
        while self._reap() and time.monotonic() < deadline:
            time.sleep(0.005)

    # ------------------------------------------------------------ the thread

    def _wake(self) -> None:
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as alarm:
            alarm.connect(f"\0{self._name}")  # this fails if the thread has ended

    def _serve(self) -> None:
        try:
            while not self._closing:
                with self._lock:
                    descriptors, timeout = list(self._handlers()), TICK if self._is_busy else MEMORY_INTERVAL
                _readable(descriptors, timeout)
                with self._lock:  # the main thread may have closed descriptors, and so may each handler
                    while not self._closing and (ready := _readable(handlers := self._handlers(), 0.0)):
                        handlers[ready[0]]()
                    self._maintain(time.monotonic())
        except (OSError, BaftError) as error:
            self._reporter.report(f"further attempts start cold: {error}")
        finally:
            with self._lock:
                self._reporter.report_starts()
                for handover in self._handovers:
                    handover.close()
                for role in list(self._roles):
                    self._drop(role)
                self._reclaim.close()
                for connection in (self._listener, *self._callers):
                    connection.close()
                if self._next_shims is not None:
                    self._next_shims.close()

    def _handlers(self) -> dict[int, Callable[[], None]]:
        handlers: dict[int, Callable[[], None]] = {}
        handlers |= {caller.fileno(): partial(self._greet, caller) for caller in self._callers}
        handlers[self._listener.fileno()] = self._accept
        handlers[self._reclaim.fileno()] = partial(self._reclaim.answer, self._give_way)
        for role in self._roles:
            if role.template is not None:
                handlers[role.template.channel.fileno()] = partial(role.drop_template, TEMPLATE_KILLED)
        for handover in self._handovers:
            handlers[handover.fileno()] = partial(self._advance, handover)
        if (attempt := self._running) is not None:
            for worker in attempt.workers:
                if worker.channel is not None:
                    handlers[worker.channel.fileno()] = partial(self._on_stand_in, attempt, worker, worker.channel)
            handlers |= {host.fileno(): attempt.poll_workers for host in self._hosts.retired if not host.shim_died}
        return handlers

    @property
    def _running(self) -> WarmAttempt | None:
        return None if self._attempt is None or self._attempt.is_closed else self._attempt

    @property
    def _is_busy(self) -> bool:
        """Whether something may become due soon without a message. While a job trains, nothing does."""
        has_signals = (attempt := self._running) is not None and attempt.has_signals
        return has_signals or bool(self._handovers) or self._rehearsal_ends is not None

    def _accept(self) -> None:
        caller, _ = self._listener.accept()
        if peer(caller)[1] == os.geteuid():
            self._callers.append(caller)
        else:
            caller.close()

    def _greet(self, caller: socket.socket) -> None:
        """Handle the first message on a connection."""
        self._callers.remove(caller)
        (kind, *fields), descriptors = receive(caller)
        _close_all(descriptors)
        process, attempt = find_process(peer(caller)[0]), self._running
        role = next((role for role in self._roles if [role.key] == fields[:1]), None)
        is_kept = False
        if kind == "ended" and role is not None:
            role.obstacle = role.obstacle or fields[1]
        elif kind == "template" and process is not None and attempt is not None:
            is_kept = self._keep_template(attempt, role, process, caller, float(fields[1]))
        elif kind == "hello" and process is not None and attempt is not None:
            self._greeted_at = time.monotonic()
            is_kept = self._on_hello(attempt, process, caller)
        if not is_kept:
            caller.close()

    def _maintain(self, now: float) -> None:
        self._reap()
        for handover in list(self._handovers):
            handover.check(now)
            self._settle(handover)
        if (attempt := self._running) is not None:
            attempt.forward_signals(now)
            if self._rehearsal_ends is not None:
                attempt.poll()
                if attempt.is_over or now >= self._rehearsal_ends:
                    self._end_rehearsal()
        if self._is_spare and self._rehearsal_ends is None:  # a rank's last message can arrive after its exit
            self._report_readiness()
        if now >= self._check_memory_at and (pids := self._template_pids()):
            self._check_memory_at = now + MEMORY_INTERVAL
            if _is_memory_short(_memory_of(pids)):
                self._give_way(0)
        if (self._trainers or now >= self._greeted_at + START_SPREAD) and not (self._handovers or self._is_spare):
            self._reporter.report_starts()
            self._report_readiness()
            if self._next_shims is None and self._template_pids():
                self._next_shims = self._new_shims()

    # ------------------------------------------------------------ a process starts

    def _on_hello(self, attempt: WarmAttempt, process: Process, caller: socket.socket) -> bool:
        """Tell a new Python process how to start, and return whether its connection is still needed."""
        shims = {tree.shim_pid for tree in attempt.trees}
        lineage = list(ancestors_of(process))
        ancestors = list(itertools.takewhile(lambda ancestor: ancestor.pid not in shims, lineage))
        try:
            profile = Profile.read(process.pid)
        except OSError:  # it has exited, or is hidden
            return False
        if len(ancestors) == len(lineage) or len(profile.descriptors) >= MAX_DESCRIPTORS:
            return False
        current = [role for role in self._roles if role.attempt == self._number]
        if self._rehearsal_ends is not None:
            held = {role.process for role in current if not rehearsal.may_start_ranks(role.profile)}
            if held.intersection(ancestors):
                send(caller, "helper")
            else:
                self._start_cold(process, profile, caller)
            return False
        ranks = {role.process.pid for role in current if self._has_own_rank(role)}
        if is_helper(profile, ancestors, ranks | (self._trainers if profile.rank == self._base_rank else set())):
            return False

        role = choose_role(self._roles, profile, self._number)
        if observer := find_observer(profile, ancestors):
            if role is not None:
                self._drop(role)
            self._roles.append(Role(profile, process, self._number, obstacle=f"it runs under {observer}"))
            return False
        if role is None:
            self._start_cold(process, profile, caller)
            return False
        role.attempt = self._number
        if (difference := role.profile.difference(profile)) is not None:
            role.drop_template(f"it differs from the last start in {difference}")
        if role.template is None:
            self._restart_cold(role, process, profile, caller)
            return False
        self._handovers.append(Handover(role, profile, process, caller))
        return True

    def _start_cold(self, process: Process, profile: Profile, caller: socket.socket) -> None:
        # A loop in a wrapper script runs one program many times.
        for other in list(self._roles):
            has_exited = find_process(other.process.pid) != other.process
            if other.attempt == self._number and other.profile.identity == profile.identity and has_exited:
                self._drop(other)
        role = Role(profile, process, self._number, ancestors={ancestor.pid for ancestor in ancestors_of(process)})
        self._roles.append(role)
        mode = "attempt"
        if self._rehearsal_ends is not None:
            is_command = self._attempt is not None and process.pid == self._attempt.pid
            mode = "pass" if is_command and rehearsal.may_start_ranks(profile) else "hold"
        send(caller, "cold", role.key, "" if profile.is_launcher else profile.program, mode, self._min_gain)

    def _restart_cold(self, previous: Role, process: Process, profile: Profile, caller: socket.socket) -> None:
        if previous.is_notable:
            self._reporter.note_start(Saving(profile, None, previous.obstacle))
        self._drop(previous)
        self._start_cold(process, profile, caller)

    def _keep_template(
        self, attempt: WarmAttempt, role: Role | None, process: Process, channel: socket.socket, seconds: float
    ) -> bool:
        host = next((tree for tree in attempt.trees if tree.shim_pid == process.parent), None)
        if host is not None:
            attempt.note_template(process.pid)
        if role is None or host is None:  # the latter if an ancestor adopts orphans, and would wait for this one
            process.send(signal.SIGKILL)
            return False
        if role.template is not None:
            role.template.close()
        role.template = Template(process, channel, host, seconds)
        send(channel, "kept")
        return True

    # ------------------------------------------------------------ the handover

    def _advance(self, handover: Handover) -> None:
        handover.on_readable(self._running)
        self._settle(handover)

    def _settle(self, handover: Handover) -> None:
        if not handover.is_over:
            return
        role = handover.role
        if handover.worker is not None:
            role.process, self._was_warm = handover.worker.process, True
            self._reporter.note_start(role.saving)
        elif handover.refusal:
            role.drop_template(handover.refusal)
            role.obstacle = handover.refusal
            self._restart_cold(role, handover.stand_in, handover.profile, handover.caller)
        self._handovers.remove(handover)
        handover.close()

    def _on_stand_in(self, attempt: WarmAttempt, worker: Worker, channel: socket.socket) -> None:
        kind, *fields = receive(channel)[0]
        if kind == "signal":
            attempt.note_signal(worker, int(fields[0]))
        else:
            worker.process.send(signal.SIGKILL)
            worker.release_stand_in()

    # ------------------------------------------------------------ ending things

    def _template_pids(self) -> list[int]:
        return [role.template.process.pid for role in self._roles if role.template is not None]

    def _give_way(self, missing: int) -> bool:
        """End all templates if that can free `missing` bytes, and return whether it has. A cold rank delays all."""
        processes = [role.template.process for role in self._roles if role.template is not None]
        if not processes or _memory_of(self._template_pids()) < missing:
            return False
        for role in self._roles:
            role.drop_template(_NO_MEMORY)
        deadline = time.monotonic() + EXIT_TIMEOUT
        while any(find_process(process.pid) == process for process in processes) and time.monotonic() < deadline:
            time.sleep(0.005)
        return True

    def _end_rehearsal(self) -> None:
        attempt, deadline = self._running, time.monotonic() + EXIT_TIMEOUT
        if attempt is None or self._rehearsal_ends is None:
            return
        self._rehearsal_ends = None
        while (processes := attempt.processes()) or not attempt.is_over:
            if time.monotonic() >= deadline:
                break
            for process in processes:
                process.send(signal.SIGKILL)
            time.sleep(0.005)
        attempt.close()

    def _drop(self, role: Role) -> None:
        role.drop_template("")
        if role in self._roles:
            self._roles.remove(role)

    def _take_shims(self) -> Shims:
        shims, self._next_shims = self._next_shims, None
        if shims is not None and find_process(shims.pid) is None:
            shims.close()
            shims = None
        return shims or self._new_shims()

    def _new_shims(self) -> Shims:
        shims = Shims()
        self._children.append(shims.pid)
        return shims

    def _reap(self) -> bool:
        """Collect the shims that have exited, and return whether any are left."""
        for pid in list(self._children):
            with contextlib.suppress(ChildProcessError):  # as PID 1, `baftd run` reaps all children
                if not os.waitpid(pid, os.WNOHANG)[0]:
                    continue
            self._children.remove(pid)
        return bool(self._children)

    # ------------------------------------------------------------ messages

    def _report_readiness(self) -> None:
        current = [role for role in self._roles if role.attempt == self._number]
        # A wrapper or a short helper has no template because it needs none.
        self._reporter.report_readiness([role.saving for role in current if role.template or self._is_rank(role)])

    def _is_rank(self, role: Role) -> bool:
        return role.process.pid in self._trainers or self._has_own_rank(role) or self._is_spare

    def _has_own_rank(self, role: Role) -> bool:
        return role.profile.rank != self._base_rank and not role.profile.is_launcher


def _memory_of(pids: Iterable[int]) -> int:
    """Return the most memory that ending these processes would free. They still share a part with the trainers."""
    size = 0
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has exited
            size += status_size(status_fields(pid), "RssAnon")
    return size


def _is_memory_short(size: int) -> bool:
    """Return whether templates of this size could be what makes a trainer run out of memory."""
    readings = preflight.read(Path("/"))
    limits = [(readings.memory_available, readings.memory_total)]
    limits += [(group.available, group.limit) for group in readings.cgroups]
    if readings.numa is not None:
        limits.append((readings.numa.available, readings.numa.total))
    return any(available < max(HEADROOM_FACTOR * size, HEADROOM_SHARE * total) for available, total in limits)


def _stack_address(pid: int) -> bytes | None:
    """Return a value that a process shares with its forks, or None if it has exited or is hidden."""
    fields = stat_fields(pid) if find_process(pid) else None
    return fields[25] if fields and int(fields[25]) else None


def _close_all(descriptors: Iterable[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


def _readable(descriptors: Iterable[int], timeout: float) -> list[int]:
    poller = select.poll()
    for descriptor in descriptors:
        poller.register(descriptor, select.POLLIN)
    return [descriptor for descriptor, _ in poller.poll(1000 * max(0.0, timeout))]
