"""One execution of the command, with all processes that it starts. See `baftd.run.shim`."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import select
import signal
import socket
import sys
import threading
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import baftd
from baftd.errors import BaftError, UsageError
from baftd.run import shim
from baftd.system import syscalls
from baftd.system.processes import Process, descendants, find_process

__all__ = ["Attempt", "CannotExecute", "Shims", "check_command"]

_SHIM_PROGRAM = (
    "import sys; sys.path = [*filter(None, sys.path), sys.argv[1]]; "  # the working directory must not shadow imports
    "from baftd.run.shim import main; main(sys.argv[2:])"
)
_START_TIMEOUT = 120.0
_REPLY_TIMEOUT = 2.0
_SPAWN_LOCK = threading.Lock()
"""Held while descriptors are inheritable, so that they do not leak into another thread's shims."""


class CannotExecute(Exception):
    """The command cannot be executed. `exit_code` is 127 if it was not found and 126 otherwise, as in a shell."""

    def __init__(self, program: str, code: int) -> None:
        self.exit_code = 127 if code == errno.ENOENT else 126
        hint = ""
        if program.endswith(".py"):
            hint = f" To run a script, use `baftd run -- python {program}`."
        elif code == errno.ENOENT:
            hint = " Check its name and PATH, and for a script also the interpreter on its first line."
        super().__init__(f"cannot execute {program}: {os.strerror(code)}.{hint}")


def check_command(command: Sequence[str], subcommand: str) -> None:
    """Raise `UsageError` if `baftd SUBCOMMAND` has no command, or could not track its processes."""
    if not command or not command[0]:
        hint = f"Put it after `--`, as in `baftd {subcommand} -- python train.py`."
        raise UsageError("no command was given.", hint=hint)
    if Path("/proc/self").resolve().name != str(os.getpid()):
        raise UsageError(
            "/proc does not belong to this PID namespace, so the command's processes cannot be tracked.",
            hint="Mount a new /proc in the namespace, for example with `unshare --mount-proc`.",
        )


class Attempt:
    """A running command. It shares the terminal, the process group and by default the standard streams of this process.

    Attributes:
        pid: PID of the command.
        shim_pid: PID of the session shim, from which all processes of the attempt descend.
        exits: Return codes by PID, negative for a signal, of the command and of the orphans that it left.
        shim_died: Whether the session shim was killed, after which exits are no longer reported.
    """

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        *,
        directory: Path | None,
        grace: float,
        ignored_signals: Iterable[int] = (),
        output: int | None = None,
        shim_variables: Mapping[str, str] | None = None,
        shims: Shims | None = None,
    ) -> None:
        """Start the command.

        Args:
            command: The program and its arguments.
            environment: Its environment.
            directory: A directory to remove if this process dies.
            grace: Seconds between SIGTERM and SIGKILL if this process dies.
            ignored_signals: Signals that the command ignores until it installs a handler.
            output: A descriptor for its stdout and stderr. If one is given, its stdin is empty.
            shim_variables: Additions to the environment of the shims, which the command cannot change.
            shims: Shims that were started earlier, in place of `output` and `shim_variables`.

        Raises:
            CannotExecute: The program is missing or not executable.
            BaftError: The shim did not start.
        """
        self.exits: dict[int, int] = {}
        self.shim_died = False
        self._empty = False
        self._known: list[Process] = []
        specification = {
            "command": list(command),
            "environment": dict(environment),
            "directory": directory and str(directory),
            "grace": grace,
            "ignored_signals": list(ignored_signals),
        }
        shims = shims or Shims(output, shim_variables)
        shims.start(specification)
        self._group, self._session = shims.group, shims.session
        ready = select.select([self._session], [], [], _START_TIMEOUT)[0]
        report = shim.receive(self._session) if ready else None
        if report is None or report[0] != "started":
            self.close()
            if report is not None:
                raise CannotExecute(command[0], report[1])
            raise BaftError(f"the helper process that runs the command did not start with {sys.executable}.")
        self.shim_pid: int = report[1]
        self.pid: int = report[2]

    def fileno(self) -> int:
        """Return a descriptor that is readable when `poll` has something to read."""
        return self._session.fileno()

    def is_command(self, pid: int) -> bool:
        """Return whether a process is the command itself, so that no wrapper or launcher sees it exit."""
        return pid == self.pid

    def poll(self) -> None:
        """Update `exits` without blocking."""
        while self._read(0.0) is not None:
            pass

    def processes(self) -> list[Process]:
        """Return the running processes of the attempt, parents first."""
        if self._empty:
            return []
        found = [] if self.shim_died else descendants([self.shim_pid])
        self.poll()
        if self.shim_died:  # its children went to init, so follow the processes that were seen before
            alive = [now for one in self._known if (now := find_process(one.pid)) is not None and now == one]
            found = list(dict.fromkeys([*alive, *descendants(process.pid for process in alive)]))
        self._known = found
        return found

    @property
    def is_over(self) -> bool:
        """Whether all processes had exited, and their exits were reported, at the last `poll`."""
        return self._empty or (self.shim_died and not self.processes())

    def take_recipients(self, number: int, processes: Collection[Process]) -> list[Process]:
        """Return which of `processes` the sender of a signal has reached itself, since the previous call."""
        shim.send(self._group, "query", number)
        reached_all = self._query_session(number)
        reply = shim.receive(self._group) if select.select([self._group], [], [], _REPLY_TIMEOUT)[0] else None
        reached_group = reply is not None and reply[1]
        return [one for one in processes if reached_all or (reached_group and one.group == os.getpgrp())]

    def collect_exits(self) -> None:
        """Wait until `exits` has every process that has exited by now."""
        self._query_session(signal.SIGKILL)  # which is never pending

    def _query_session(self, number: int) -> bool:
        shim.send(self._session, "query", number)
        deadline = time.monotonic() + _REPLY_TIMEOUT
        while (reply := self._read(max(0.0, deadline - time.monotonic()))) is not None and reply[0] != "signal":
            pass
        return reply is not None and bool(reply[1])

    def forget_signals(self) -> None:
        """Make `take_recipients` disregard the signals so far."""
        shim.send(self._group, "forget")
        shim.send(self._session, "forget")

    def retire(self) -> None:
        """Keep the shims for the templates that the command has left, and for their forks."""
        shim.send(self._session, "retire")

    def close(self) -> None:
        """Release the shims. If processes are still running, the session shim terminates them."""
        self._group.close()
        self._session.close()

    def _read(self, timeout: float) -> list[Any] | None:
        if self.shim_died or not select.select([self._session], [], [], timeout)[0]:
            return None
        message = shim.receive(self._session)
        if message is None:
            self.shim_died = True
        elif message[0] == "exited":
            self.exits.setdefault(message[1], message[2])
        elif message[0] == "empty":
            self._empty = True
        return message


class Shims:
    """The shims of one attempt, which wait for their command. Starting them early takes them off a restart's path.

    Args:
        output: A descriptor for the command's stdout and stderr. If one is given, its stdin is empty.
        variables: Additions to the environment of the shims, which the command cannot change.
    """

    def __init__(self, output: int | None = None, variables: Mapping[str, str] | None = None) -> None:
        self.group, group_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self.session, session_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with contextlib.ExitStack() as stack, _SPAWN_LOCK, group_end, session_end:
            stack.enter_context(self.group)
            stack.enter_context(self.session)
            self._file = stack.enter_context(open(syscalls.memfd_create("command"), "w+"))
            descriptors = [group_end.fileno(), session_end.fileno(), self._file.fileno()]
            for descriptor in descriptors:
                os.set_inheritable(descriptor, True)
            root = str(Path(baftd.__file__).parent.parent)
            arguments = [sys.executable, "-S", "-c", _SHIM_PROGRAM, root, *map(str, descriptors)]
            streams: list[tuple[Any, ...]] = []
            if output is not None:
                streams = [(os.POSIX_SPAWN_DUP2, output, 1), (os.POSIX_SPAWN_DUP2, output, 2)]
                streams.append((os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0))
            environment, blocked = {**os.environ, **(variables or {})}, signal.valid_signals()
            self.pid = os.posix_spawn(sys.executable, arguments, environment, file_actions=streams, setsigmask=blocked)
            os.set_inheritable(self._file.fileno(), False)
            stack.pop_all()

    def start(self, specification: Mapping[str, object]) -> None:
        """Make the shims run a command."""
        with self._file:
            json.dump(specification, self._file)
            self._file.seek(0)
        shim.send(self.session, "start")

    def close(self) -> None:
        """Release the shims."""
        self._file.close()
        self.group.close()
        self.session.close()
