"""The Python processes of a command across its attempts, and which of them may start warm."""

from __future__ import annotations

import os
import re
import secrets
import signal
import socket
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field

from baftd.run.attempt import Attempt
from baftd.run.warm.messages import Saving
from baftd.run.warm.profile import Profile
from baftd.system.processes import Process, find_process

TEMPLATE_KILLED = "its template has been killed"
_TRANSPARENT_PARENT = re.compile(r"(python[\d.]*|(ba|da|k|z|tc|c)?sh|busybox|flock|timeout|uv)( \(deleted\))?")
"""The programs that only wait for their child. A profiler or a debugger needs the script to run below it."""


@dataclass(eq=False)
class Template:
    """A sleeping copy of a process. It exits when its `channel` is closed.

    Attributes:
        host: The attempt whose shim has adopted it.
        seconds: How long its process had run when it was taken.
    """

    process: Process
    channel: socket.socket
    host: Attempt
    seconds: float

    def close(self) -> None:
        """End it, even if it is blocked."""
        self.process.send(signal.SIGKILL)
        self.channel.close()


@dataclass(eq=False)
class Role:
    """A launcher, a rank or another Python process of the command.

    Attributes:
        profile: The process that has started cold, and that the template is a copy of.
        process: The process that has had this role last.
        attempt: The number of that process's attempt.
        obstacle: What keeps it from having a template, or a later one. It is "" while the prefix lasts.
        ancestors: The PIDs above the cold process.
        is_notable: Whether a cold start is worth a message, because it is a trainer or has lost its template.
        key: Identifies the role in the messages of the cold process.
    """

    profile: Profile
    process: Process
    attempt: int
    template: Template | None = None
    obstacle: str = ""
    ancestors: Collection[int] = ()
    is_notable: bool = False
    key: str = field(default_factory=lambda: secrets.token_hex(8))

    @property
    def saving(self) -> Saving:
        """What its template saves."""
        return Saving(self.profile, self.template.seconds if self.template else None, self.obstacle)

    def drop_template(self, reason: str) -> None:
        """End the template, if there is one."""
        if self.template is not None:
            self.template.close()
            self.template = None
            self.obstacle = reason
            self.is_notable = True


def choose_role(roles: Sequence[Role], profile: Profile, attempt: int) -> Role | None:
    """Return the role from an earlier attempt that suits a new process best."""
    similar = [role for role in roles if role.profile.identity == profile.identity and role.attempt < attempt]

    def distance(role: Role) -> tuple[bool, bool, bool]:
        return role.profile.difference(profile) is not None, role.template is None, role.profile.rank != profile.rank

    return min(similar, key=distance, default=None)


def is_helper(profile: Profile, ancestors: Collection[Process], workers: Collection[int]) -> bool:
    """Return whether a process only helps the training, or depends on its parent. `workers` are the PIDs of ranks."""
    if os.path.basename(profile.program) in ("baftd", "baftd.cli.main") or not profile.loads_hooks:
        return True
    if profile.program == "-c" and any("multiprocessing" in argument for argument in profile.arguments):
        return True
    return any(ancestor.pid in workers for ancestor in ancestors)


def find_observer(profile: Profile, ancestors: Collection[Process]) -> str:
    """Return the program that may be watching a process, and that would lose sight of a worker, or ""."""
    if profile.is_traced:
        return "a debugger"
    for ancestor in ancestors:
        try:
            program = os.path.basename(os.readlink(f"/proc/{ancestor.pid}/exe"))
        except FileNotFoundError:  # it has exited
            continue
        except PermissionError:
            return "a privileged program"
        if not _TRANSPARENT_PARENT.fullmatch(program):
            return program
    return ""


def ancestors_of(process: Process) -> Iterator[Process]:
    """Yield the parent of a process, its parent, and so on. If one exits meanwhile, its adopter follows."""
    child: Process | None = process
    while child is not None and child.parent:
        parent = find_process(child.parent)
        if parent is None:
            adopted = find_process(child.pid)
            child = adopted if adopted is not None and adopted.parent != child.parent else None
        else:
            yield (child := parent)
