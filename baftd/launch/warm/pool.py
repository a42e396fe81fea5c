"""Keep one parked process for each long-running Python process of the command, and hand them over."""

from __future__ import annotations

import contextlib
import getpass
import os
import re
import secrets
import select
import signal
import socket
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from baftd.bootstrap._baftd_warm import SOCKET_VARIABLE, peer, receive, send
from baftd.errors import BaftError
from baftd.launch.attempt import Attempt, CannotExecute, Shims
from baftd.launch.auto_attach import BOOTSTRAP_DIRECTORY, with_bootstrap
from baftd.launch.signals import SETTLE_TIME
from baftd.launch.warm._messages import Preload, format_readiness, format_start
from baftd.launch.warm._recipes import Recipe, python_arguments
from baftd.launch.warm.profile import Profile
from baftd.launch.warm.worker import WarmAttempt, Worker
from baftd.system import syscalls
from baftd.system.processes import Process, find_process
from baftd.system.procfs import stat_fields

__all__ = ["WarmPool"]

PARK_DELAY = 3.0
"""Seconds that a process must have run before one is parked for it. This skips helpers and spares the first steps."""
CATCH_UP_DELAY = 15.0
"""Seconds for which the replacement of a used process waits at most while the job catches up."""
HANDOVER_TIMEOUT = 120.0
"""Seconds that a parked process may take to finish its current import."""
MAX_LOSSES = 2
"""The number of parked processes that may die before their role waits for the next attempt."""
MAX_FAILURES = 2
"""The number of attempts without progress after which a warm attempt is followed by a cold one."""
START_SPREAD = 0.5
"""Seconds for which the report of a restart waits for a further process."""
TICK = 0.1
_SPAWNED = (
    "the trainer always starts cold: it runs in an interpreter that cannot be parked, such as one that "
    "multiprocessing has spawned. Start the ranks with a launcher such as torchrun"
)


@dataclass(eq=False)
class _Role:
    """A launcher or a rank, across attempts."""

    profile: Profile
    process: Process
    """The process that has had this role last."""
    attempt: int
    park_at: float
    journal: int = field(default_factory=lambda: syscalls.memfd_create("imports"))
    established: bool = False
    """Whether it has run for `PARK_DELAY`."""
    worker: Worker | None = None
    limit: Sequence[str] = ("", "")
    """The first module that must not be preloaded, and why."""
    losses: int = 0
    problem: str = ""
    """Why no process is parked."""
    request: tuple[Profile, Process, float] | None = None
    """The stand-in that waits for `worker`, and the deadline."""
    predicted: bytes | None = None
    """The journal from another node, until the role has run on this one."""

    @property
    def journal_path(self) -> str:
        return f"/proc/{os.getpid()}/fd/{self.journal}"

    @property
    def preload(self) -> Preload | None:
        if self.worker is not None:
            return self.worker.preload
        return Preload(self.profile, self.problem) if self.problem else None

    @property
    def is_taken(self) -> bool:
        return self.request is not None or find_process(self.process.pid) == self.process


class WarmPool:
    """Starts the attempts of a command, and serves their Python processes from a thread.

    Args:
        report: Prints a message.
        park_delay: See `PARK_DELAY`.

    Attributes:
        is_catching_up: Set this while a job is repeating what a failure has lost. Imports would slow that down.
    """

    def __init__(self, report: Callable[[str], None], park_delay: float = PARK_DELAY) -> None:
        self.is_catching_up = False
        self._print = report
        self._park_delay = park_delay
        self._lock = threading.RLock()
        self._name = f"baftd-warm-{secrets.token_hex(16)}"
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(f"\0{self._name}")
        self._listener.listen(socket.SOMAXCONN)
        self._callers: set[socket.socket] = set()
        self._roles: list[_Role] = []
        self._attempt: WarmAttempt | None = None
        self._number = 0
        self._grace = 0.0
        self._base_rank: tuple[str | None, ...] = ()
        self._was_warm = False
        self._compile_cache = ""
        """Where torch.compile's cache is kept, once a new TMPDIR has moved its default location."""
        self._spare: Shims | None = None
        self._children: list[int] = []
        self._reported: set[str] = set()
        self._starts: list[Preload] = []
        """The processes of this restart that have not been reported."""
        self._report_at = 0.0
        self._readiness = ""
        """The last verdict about the next restart."""
        self._had_roles = self._is_spawned = False
        self._trainers: set[int] = set()
        self._command: Profile | None = None
        """The command's own process, as it was last seen or as it is expected."""
        self._offered: Sequence[tuple[Recipe, bytes]] = ()
        self._closing = False
        self._thread = threading.Thread(target=self._serve, name="baftd-warm", daemon=True)
        self._thread.start()

    def start(
        self, command: Sequence[str], environment: Mapping[str, str], *, directory: Path, grace: float,
        ignored_signals: Iterable[int],
    ) -> Attempt:  # fmt: skip
        """Start the next attempt. The arguments and errors are those of `Attempt`."""
        if not self._thread.is_alive():
            return Attempt(command, environment, directory=directory, grace=grace, ignored_signals=ignored_signals)
        environment = {**with_bootstrap(environment), SOCKET_VARIABLE: self._name}
        with self._lock:
            self._report_starts()
            self._number += 1
            self._grace, self._base_rank = grace, Profile.rank_in(environment)
            self._reported.clear()
            self._trainers.clear()
            for role in list(self._roles):
                role.park_at = 0.0  # after a second failure, the ranks can at least import while their launcher does
                if not role.established or (role.attempt < self._number - 2 and role.predicted is None):
                    self._drop(role)
            if self._number > 1 and not self._roles and not self._was_warm:
                self.report(
                    f"starting cold: no Python process of the command ran for {self._park_delay:g} s with PYTHONPATH "
                    "intact and without -I, -E or -S"
                )
            self._was_warm, self._had_roles = False, bool(self._roles)
            shims, self._spare = self._spare, None
            self._attempt = WarmAttempt(
                self._lock, command, environment, directory=directory, grace=grace, ignored_signals=ignored_signals,
                shims=shims if shims is not None and find_process(shims.pid) else self._new_shims(instead_of=shims),
            )  # fmt: skip
            return self._attempt

    def expect(self, command: Sequence[str], environment: Mapping[str, str], ignored_signals: Iterable[int]) -> None:
        """Prepare a spare for `offer`, with the arguments that `start` would get for any node rank."""
        try:
            own, arguments = Profile.read(os.getpid()), python_arguments(command, environment.get("PATH"))
        except (OSError, ValueError) as error:
            self.report(f"a spare will start cold: {error}")
            return
        environment = {**with_bootstrap(environment), SOCKET_VARIABLE: self._name}
        ignored = [*own.ignored_signals, *ignored_signals]
        self._command = replace(own, arguments=arguments, environment=environment, ignored_signals=ignored)

    def offer(self, recipes: Sequence[tuple[Recipe, bytes]]) -> None:
        """Park those processes of another node that have not run here. Each comes with its journal."""
        with self._lock:
            self._offered = recipes

    def journals(self) -> list[tuple[Profile, bytes, str]]:
        """Return the input of `describe`: what the parked processes have preloaded. It is empty until all are ready."""
        with self._lock:
            roles = [one for one in self._roles if one.attempt == self._number and not one.problem]
            roles.sort(key=lambda role: role.profile is not self._command)
            found = [
                (role.profile, os.pread(role.journal, role.worker.position, 0), role.limit[0])
                for role in roles
                if role.worker is not None and role.worker.ready
            ]
            return found if found and len(found) == len(roles) and found[0][0] is self._command else []

    def note_failures(self, failures: int, limit: int, *, attached: bool) -> None:
        """Make the next attempt cold if warm starts may be the cause of a crash loop.

        Args:
            failures: The number of attempts in a row that have failed without progress.
            limit: The number at which the run stops. The last attempt before it is always cold.
            attached: Whether the command uses baftd. If not, its progress is unknown and every failure counts.
        """
        with self._lock:
            self._report_starts()
            if self._was_warm and failures and (failures >= limit - 1 or (attached and failures >= MAX_FAILURES)):
                self.report("starting cold: the last attempt was warm and committed no newer step")
                self._command = None
                for role in list(self._roles):
                    self._drop(role)

    def note_trainers(self, pids: Iterable[int]) -> None:
        """Notice trainers that are neither a process that the pool serves nor a fork of one."""
        for pid in set(pids) - self._trainers:
            self._trainers.add(pid)
            with self._lock:
                served = {_stack_address(role.process.pid) for role in self._roles}
                # A parked process or its fork runs the script without waiting until the handover is recorded here.
                served |= {_stack_address(role.worker.pid) for role in self._roles if role.worker is not None}
                if (address := _stack_address(pid)) is not None:
                    self._is_spawned = address not in served

    def close(self) -> None:
        """End the parked processes."""
        self._closing = True
        self._thread.join(HANDOVER_TIMEOUT)
        deadline = time.monotonic() + 5.0
        while self._reap() and time.monotonic() < deadline:
            time.sleep(0.01)

    def report(self, message: str) -> None:
        """Print a message, once per attempt."""
        if message not in self._reported:
            self._reported.add(message)
            self._print(f"warm restart: {message}.")

    def _note_start(self, start: Preload) -> None:
        self._starts.append(start)
        self._report_at = time.monotonic() + START_SPREAD

    def _report_starts(self) -> None:
        if self._starts:
            suffix = ". Still ready" if self._format_readiness().startswith("ready") else ""
            self._print(f"warm restart: {_SPAWNED if self._is_spawned else format_start(self._starts)}{suffix}.")
            self._starts.clear()

    def _format_readiness(self) -> str:
        """Describe the next restart, or return "" while a process has yet to be parked."""
        if self._is_spawned:
            return f"not ready, because {_SPAWNED}"
        found = [role.preload for role in self._roles if role.preload is not None]
        return format_readiness(found) if found and len(found) == len(self._roles) else ""

    def _report_changes(self, now: float) -> None:
        """Report a restart once its processes have started, and after that any news about the next one."""
        have_started = self._trainers or all(role.attempt == self._number for role in self._roles)
        if have_started and now >= self._report_at and not any(role.request for role in self._roles):
            self._report_starts()
        readiness = self._format_readiness()
        # Only the verdict before the colon counts as news. The details change as each rank meets the same limit.
        if readiness and not self._starts and readiness.partition(":")[0] != self._readiness:
            self._readiness = readiness.partition(":")[0]
            self._print(f"warm restart: {readiness}.")

    def _serve(self) -> None:
        try:
            while not self._closing:
                with self._lock:
                    descriptors = list(self._handlers())
                _readable(descriptors, TICK)
                with self._lock:  # the main thread may have closed descriptors, and so may each handler
                    while ready := _readable(handlers := self._handlers(), 0.0):
                        handlers[ready[0]]()
                    due = self._maintain(time.monotonic())
                    self._report_changes(time.monotonic())
                if due is not None:
                    self._park(due)
        except (OSError, BaftError) as error:
            self.report(f"further attempts start cold: {error}")
        finally:
            with self._lock:
                self._report_starts()
                for role in list(self._roles):
                    self._drop(role)
                for connection in (self._listener, *self._callers):
                    connection.close()
                if self._spare is not None:
                    self._spare.close()

    def _handlers(self) -> dict[int, Callable[[], None]]:
        handlers: dict[int, Callable[[], None]] = {self._listener.fileno(): self._accept}
        handlers |= {caller.fileno(): partial(self._greet, caller) for caller in self._callers}
        for role in self._roles:
            if (worker := role.worker) is not None:
                if worker.channel is not None:
                    handlers[worker.channel.fileno()] = partial(self._on_parked, role, worker, worker.channel)
                else:
                    handlers[worker.tree.fileno()] = partial(self._on_early_exit, role, worker)
        for worker in self._attempt.workers if self._attempt is not None else ():
            if worker.stand_in is not None:
                handlers[worker.stand_in[1].fileno()] = partial(self._on_stand_in, worker, worker.stand_in[1])
                handlers[worker.tree.fileno()] = worker.poll
        return handlers

    def _accept(self) -> None:
        caller, _ = self._listener.accept()
        if peer(caller)[1] == os.geteuid():
            self._callers.add(caller)
        else:
            caller.close()

    def _greet(self, caller: socket.socket) -> None:
        """Handle a Python process that is starting. Closing the connection makes it start cold."""
        self._callers.remove(caller)
        with contextlib.ExitStack() as unused, contextlib.ExitStack() as stack:
            unused.enter_context(caller)
            (kind, *_), streams = receive(caller)
            for descriptor in streams:
                stack.callback(os.close, descriptor)
            process = find_process(peer(caller)[0])
            if kind != "hello" or process is None:
                return
            try:
                profile = Profile.read(process.pid)
            except OSError:  # it has exited, or /proc hides it
                return
            parked = next((one for one in self._roles if one.worker and one.worker.tree.pid == process.pid), None)
            if parked is not None:
                keep = self._instruct(parked, profile, caller)
            else:
                keep = len(streams) == 3 and self._serves(process, profile)
                keep = keep and self._assign(process, profile, caller, streams)
            if keep:
                unused.pop_all()

    def _serves(self, process: Process, profile: Profile) -> bool:
        """Return whether a process may be a launcher or a rank of the current attempt."""
        if self._attempt is None or os.path.basename(profile.program) in ("", "baftd", "baftd.cli.main"):
            return False
        if profile.program == "-c" and any("multiprocessing" in argument for argument in profile.arguments):
            return False  # it depends on pipes from its parent
        shims = {self._attempt.shim_pid, *(worker.tree.shim_pid for worker in self._attempt.workers)}
        ranks = {role.process for role in self._roles if role.profile.rank == profile.rank != self._base_rank}
        ancestor: Process | None = process
        while ancestor is not None and ancestor.parent not in shims:
            ancestor = find_process(ancestor.parent)
            if ancestor is not None and ancestor in ranks:
                return False  # a helper of a rank
        return ancestor is not None

    def _assign(self, process: Process, profile: Profile, caller: socket.socket, streams: Sequence[int]) -> bool:
        """Offer a process's place to its parked process, and return whether there is one."""
        if self._attempt is not None and process.pid == self._attempt.pid:
            self._command = profile
        similar = [role for role in self._roles if role.profile.identity == profile.identity and not role.is_taken]
        similar.sort(key=lambda role: role.profile.rank != profile.rank)
        role = min(similar, key=lambda role: role.profile.difference(profile) is not None, default=None)
        if role is not None and role.established:
            worker, difference = role.worker, role.profile.difference(profile)
            if difference is None and worker is not None and worker.channel is not None:
                environment = profile.environment
                changed = worker.profile.changed_variables(profile)
                variables = [f"{name}={environment[name]}" if name in environment else name for name in changed]
                arguments = zip(worker.profile.arguments, profile.arguments, strict=True)
                variables += [new for old, new in arguments if old != new]
                send(worker.channel, "run", profile.name, *variables, descriptors=streams)
                worker.stand_in = (process.pid, caller)
                role.request = (profile, process, time.monotonic() + HANDOVER_TIMEOUT)
                return True
            what = "changed since the last start" if role.predicted is None else "its parked process differs in"
            reason = f"{what}: {difference}" if difference else role.problem
            self._note_start(Preload(profile, reason or "no process was parked yet"))
        elif self._had_roles and profile.rank != self._base_rank:
            self._note_start(Preload(profile, "it did not run on this node before"))
        self._start_cold(role, process, profile, caller)
        return False

    def _start_cold(self, previous: _Role | None, process: Process, profile: Profile, caller: socket.socket) -> None:
        if previous is not None and "TMPDIR" in previous.profile.changed_variables(profile):
            self._compile_cache = self._compile_cache or _find_compile_cache(previous.profile.environment.get("TMPDIR"))
        role = _Role(profile, process, self._number, time.monotonic() + self._park_delay)
        self._roles.append(role)
        send(caller, "record", role.journal_path, self._compile_cache, profile.program)
        if previous is not None:
            role.established = previous.established
            self._drop(previous)

    def _park(self, role: _Role) -> None:
        """Start a parked process. This takes a while, so it does not hold the lock."""
        try:
            (BOOTSTRAP_DIRECTORY / "sitecustomize.py").stat()  # without it, the process would run the script
            with open(os.devnull, "wb") as null:
                worker = Worker(role.profile, self._new_shims(null.fileno()), self._grace)
        except (CannotExecute, BaftError, OSError) as error:
            with self._lock:
                self._give_up(role, f"a parked process could not be started: {str(error).rstrip('.')}")
            return
        with self._lock:
            if role in self._roles:
                role.worker = worker
            else:
                worker.close()

    def _instruct(self, role: _Role, profile: Profile, caller: socket.socket) -> bool:
        """Tell a new parked process what to import, and return whether it is usable."""
        assert role.worker is not None
        if role.predicted is not None:  # the handover compares it with the real process
            role.profile = role.worker.profile = profile
        if (difference := role.profile.difference(profile)) is not None:
            self._give_up(role, f"a parked process cannot have the same {difference}")
            return False
        with open(syscalls.memfd_create("stdout")) as stdout, open(syscalls.memfd_create("stderr")) as stderr:
            outputs = (stdout.fileno(), stderr.fileno())
            mode = "recorded" if role.predicted is None else "predicted"
            send(caller, "park", role.journal_path, profile.program, *role.limit, mode, descriptors=outputs)
        role.worker.channel = caller
        return True

    def _on_early_exit(self, role: _Role, worker: Worker) -> None:
        worker.poll()
        if worker.returncode is not None:
            self._give_up(role, "a parked process exited at startup")

    def _on_parked(self, role: _Role, worker: Worker, channel: socket.socket) -> None:
        kind, *fields = receive(channel)[0]
        if kind == "preloaded":
            worker.position = int(fields[0])
            worker.exports = fields[1], dict(variable.split("=", 1) for variable in fields[2:])
            self._predict()
        elif kind == "ready":
            if worker.preload is None and self._readiness.startswith("ready"):  # it has not been ready in between
                self._readiness = ""
            worker.ready, worker.preload = True, Preload(role.profile, fields[0], fields[1:])
        elif kind == "running":
            self._hand_over(role, worker, int(fields[0]), *fields[1:])
        elif role.request is not None:
            self._refuse(role, fields[-1] if fields else "its parked process has died")
        else:
            self._discard_worker(role)
            if kind == "limit":
                role.limit = fields
            elif (losses := role.losses + 1) < MAX_LOSSES:
                role.losses = losses
            else:
                self._give_up(role, f"its parked process has died {losses} times")

    def _hand_over(self, role: _Role, parked: Worker, pid: int, stopped: str, *preloaded: str) -> None:
        assert role.request is not None
        assert parked.stand_in is not None
        assert self._attempt is not None
        if find_process(role.request[1].pid) != role.request[1]:  # its attempt may be over
            self._discard_worker(role)
            return
        send(parked.stand_in[1], "running", pid)
        worker = parked.hand_over(pid)
        self._attempt.workers.append(worker)
        self._was_warm = True
        role.profile, role.process = role.request[0], find_process(pid) or role.request[1]
        role.request, role.attempt, role.losses = None, self._number, 0
        role.worker = None if worker is parked else parked
        if role.predicted is not None and stopped:  # a process with the real ranks can preload more
            self._discard_worker(role)
            role.limit = ("", "")
        role.predicted = None
        for one in self._roles:  # the launcher's replacement must not slow down the first steps either
            if one.attempt == self._number:
                one.park_at = time.monotonic() + self._park_delay
        self._note_start(Preload(role.profile, stopped, preloaded))

    def _refuse(self, role: _Role, reason: str) -> None:
        """Let the stand-in that waits for a parked process start cold."""
        assert role.request is not None
        assert role.worker is not None
        assert role.worker.stand_in is not None
        profile, process, _ = role.request
        self._note_start(Preload(profile, reason))
        role.worker.send(signal.SIGKILL)
        self._start_cold(role, process, profile, role.worker.stand_in[1])

    def _on_stand_in(self, worker: Worker, channel: socket.socket) -> None:
        kind, *fields = receive(channel)[0]
        if kind == "signal":
            worker.signals.setdefault(int(fields[0]), time.monotonic() + SETTLE_TIME)
        else:
            worker.send(signal.SIGKILL)
            worker.release_stand_in()

    def _maintain(self, now: float) -> _Role | None:
        """Do what has become due, and return a role that needs a parked process."""
        self._reap()
        self._predict()
        for worker in self._attempt.workers if self._attempt is not None else ():
            for number in [number for number, due in worker.signals.items() if now >= due]:
                del worker.signals[number]
                worker.forward(number)
        for role in list(self._roles):
            if role.request is not None:
                if find_process(role.request[1].pid) != role.request[1]:
                    self._discard_worker(role)
                elif now >= role.request[2]:
                    self._refuse(role, f"its parked process did not respond within {HANDOVER_TIMEOUT:g} s")
            elif not role.established and not role.is_taken:
                self._drop(role)
            elif not role.established and now >= role.park_at:
                self._establish(role)
        due = [one for one in self._roles if one.established and not (one.worker or one.problem) and now >= one.park_at]
        if self.is_catching_up and self._was_warm:
            due = [one for one in due if now >= one.park_at + CATCH_UP_DELAY]
        if self._spare is None and any(role.worker and role.worker.ready for role in self._roles):
            self._spare = self._new_shims()
        return due[0] if due else None

    def _predict(self) -> None:
        """Add the offered roles. Ranks follow their launcher, whose imports may set variables for them."""
        is_starting = self._number and not self._trainers  # the roles that are missing may yet appear
        if self._command is None or not self._offered or is_starting:
            return
        (_, journal), *ranks = self._offered
        launcher = self._add_predicted(self._command, journal)
        if launcher.worker is not None and launcher.worker.exports is not None:
            executable, exported = launcher.worker.exports
            inherited = {**launcher.profile.environment, **exported}
            for recipe, journal in ranks:
                self._add_predicted(
                    recipe.profile(replace(launcher.profile, environment=inherited), executable), journal
                )
            self._offered = ()

    def _add_predicted(self, profile: Profile, journal: bytes) -> _Role:
        role = next((one for one in self._roles if one.profile.identity == profile.identity), None)
        if role is not None and (role.predicted is None or role.request is not None):
            return role
        if role is not None and not journal.startswith(role.predicted or b""):
            self._drop(role)
        if role is None or role not in self._roles:
            self._roles.append(role := _Role(profile, Process(0, 0), attempt=-1, park_at=0.0, established=True))
            if not profile.can_park:
                self._give_up(role, "its interpreter runs with -I, -E or -S, or without a script")
        os.write(role.journal, journal[len(role.predicted or b"") :])
        role.predicted = journal
        return role

    def _establish(self, role: _Role) -> None:
        """Keep a role. It replaces the earlier stages of a script, so that their number stays bounded."""
        role.established = True
        for other in list(self._roles):
            is_launcher = other.profile.rank == self._base_rank != role.profile.rank  # msrun returns early
            if other.established and other.attempt == self._number and not other.is_taken and not is_launcher:
                self._drop(other)

    def _give_up(self, role: _Role, problem: str) -> None:
        self._discard_worker(role)
        role.problem = problem

    def _discard_worker(self, role: _Role) -> None:
        if role.worker is not None:
            role.worker.close()
        role.worker = role.request = None

    def _drop(self, role: _Role) -> None:
        if role in self._roles:
            self._roles.remove(role)
            self._discard_worker(role)
            os.close(role.journal)

    def _new_shims(self, output: int | None = None, *, instead_of: Shims | None = None) -> Shims:
        if instead_of is not None:
            instead_of.close()
        shims = Shims(output)
        with self._lock:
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


def _stack_address(pid: int) -> bytes | None:
    """Return a value that a process shares with its forks, or None if it has exited or is hidden."""
    fields = stat_fields(pid) if find_process(pid) else None
    return fields[25] if fields and int(fields[25]) else None


def _readable(descriptors: Iterable[int], timeout: float) -> list[int]:
    poller = select.poll()
    for descriptor in descriptors:
        poller.register(descriptor, select.POLLIN)
    return [descriptor for descriptor, _ in poller.poll(1000 * timeout)]


def _find_compile_cache(temporary: str | None) -> str:
    """Return torch.compile's cache in a process's TMPDIR if that still exists, and otherwise the one in ours."""
    try:
        name = "torchinductor_" + re.sub(r'[\\/:*?"<>|]', "_", getpass.getuser())
    except (KeyError, OSError):  # a container user without a name
        name = f"torchinductor_uid_{os.getuid()}"
    previous = os.path.join(temporary or "/tmp", name)
    return previous if os.path.isdir(previous) else os.path.join(tempfile.gettempdir(), name)
