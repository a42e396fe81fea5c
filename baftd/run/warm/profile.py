"""Everything that a process inherits at startup, and in which a warm start could therefore differ from a cold one."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from baftd.bootstrap._baftd_sources import stamp
from baftd.bootstrap._baftd_variables import COMPILER_DIRECTORY_VARIABLES, PER_ATTEMPT_VARIABLES, PLACEMENT_VARIABLES
from baftd.run.launchers import is_launcher
from baftd.system.procfs import (
    command_line,
    descriptor_info,
    file_id,
    initial_environment,
    memory_policy,
    status_fields,
)
from baftd.text.display import join_limited

__all__ = ["Profile"]

_RANK_VARIABLES = ("LOCAL_RANK", "MS_ROLE", "MS_NODE_ID", "OMPI_COMM_WORLD_LOCAL_RANK", "SLURM_LOCALID", "RANK")
_STATUS_FIELDS = {
    "user": ("Uid", "Gid", "Groups"),
    "privileges": ("CapEff", "NoNewPrivs", "Seccomp"),
    "blocked signals": ("SigBlk",),
    "ignored signals": ("SigIgn",),
    "memory nodes": ("Mems_allowed",),
    "CPU affinity": ("Cpus_allowed",),
    "umask": ("Umask",),
}


@dataclass(frozen=True)
class Profile:
    """A Python process that has not yet run its script.

    Attributes:
        name: The name that `top` shows.
        arguments: Its command line.
        environment: The variables with which it was started.
        descriptors: The files that it has inherited, including the standard streams.
        attributes: The other properties that must match, by their names in messages.
        is_traced: Whether a debugger or a profiler has attached to it.
    """

    name: str
    arguments: Sequence[str]
    environment: Mapping[str, str]
    descriptors: Sequence[int] = ()
    attributes: Mapping[str, object] = field(default_factory=dict)
    is_traced: bool = False

    @classmethod
    def read(cls, pid: int) -> Profile:
        """Inspect a process. Raises `OSError` if it has exited or is hidden."""
        root = Path(f"/proc/{pid}")
        status = status_fields(pid)
        descriptors = _inherited_descriptors(pid)
        attributes = {
            "interpreter": stamp(str(root / "exe")),
            "working directory": (os.readlink(root / "cwd"), file_id(root / "cwd")),
            "resource limits": (root / "limits").read_bytes(),
            "priority": (os.getpriority(os.PRIO_PROCESS, pid), os.sched_getscheduler(pid)),
            "cgroup": (root / "cgroup").read_bytes(),
            "namespaces": [file_id(root / name) for name in ("root", "ns/mnt", "ns/pid", "ns/ipc", "ns/uts")],
            "NUMA policy": memory_policy(pid),
            "inherited files": descriptors,
            **{label: [status.get(name) for name in names] for label, names in _STATUS_FIELDS.items()},
        }
        is_traced = status.get("TracerPid", "0") != "0"
        return cls(
            status["Name"], command_line(pid), initial_environment(pid), list(descriptors), attributes, is_traced
        )

    @property
    def program(self) -> str:
        """The script or module that the interpreter runs, "-c" for a command, or "" if it reads standard input."""
        arguments = iter(self.arguments[1:])
        for argument in arguments:
            if not argument.startswith("-") or argument == "-":
                return "" if argument == "-" else argument
            if match := re.fullmatch(r"-[a-zA-Z]*?([cmWX])(.*)", argument, re.DOTALL):
                value = match[2] or next(arguments, "")
                if match[1] in "cm":
                    return value if match[1] == "m" else "-c"
        return ""

    @property
    def rank(self) -> tuple[str | None, ...]:
        """The launcher's variables that distinguish the processes of one program."""
        return self.rank_in(self.environment)

    @property
    def is_placed(self) -> bool:
        """Whether it runs under `--nnodes`, where its global rank can change."""
        return "BAFT_NODE_RANK" in self.environment

    @property
    def identity(self) -> tuple[str | None, ...]:
        """What it has in common with the process that takes its place in the next attempt."""
        local = map(self.environment.get, ("LOCAL_RANK", "MS_ROLE", "DEVICE_ID"))
        return self.program, *(local if self.is_placed else self.rank)

    @property
    def is_launcher(self) -> bool:
        """Whether it is torchrun, msrun or `accelerate launch`."""
        return is_launcher(self.arguments)

    @property
    def loads_hooks(self) -> bool:
        """Whether its interpreter loads baftd's `sitecustomize`, and then runs a script without a prompt."""
        options = itertools.takewhile(lambda word: word != self.program, self.arguments[1:])
        return bool(self.program) and not any(re.match(r"-[^cmWX-]*[IESi]", word) for word in options)

    @staticmethod
    def rank_in(environment: Mapping[str, str]) -> tuple[str | None, ...]:
        """Return the `rank` of a process with this environment."""
        return tuple(environment.get(name) for name in _RANK_VARIABLES)

    @property
    def program_name(self) -> str:
        """The program, as messages name it."""
        return "python -c" if self.program == "-c" else os.path.basename(self.program)

    @property
    def label(self) -> str:
        """A short description, such as "train.py (RANK=1)"."""
        name = next((name for name in ("RANK", *_RANK_VARIABLES[2:], "LOCAL_RANK") if name in self.environment), None)
        return self.program_name + (f" ({name}={self.environment[name]})" if name else "")

    def changes_to(self, other: Profile) -> list[str]:
        """Return what turns this environment into the other one: NAME=VALUE to set a variable, NAME to remove it."""
        new = other.environment
        return [f"{name}={new[name]}" if name in new else name for name in self._changed_variables(other)]

    def _changed_variables(self, other: Profile) -> list[str]:
        return sorted({name for name, _ in self.environment.items() ^ other.environment.items()})

    def difference(self, other: Profile) -> str | None:
        """Return what keeps one process from taking the other's place, or None. Values may be secret."""
        found = [label for label, value in self.attributes.items() if other.attributes[label] != value]
        if self._fixed_arguments() != other._fixed_arguments():
            found.append("command line")
        varying = PLACEMENT_VARIABLES | COMPILER_DIRECTORY_VARIABLES if self.is_placed else PER_ATTEMPT_VARIABLES
        found += [name for name in self._changed_variables(other) if name not in varying]
        return join_limited(found) if found else None

    def _fixed_arguments(self) -> Sequence[str]:
        """Return the command line, but without the arguments of a launcher, whose prefix ends before it parses them."""
        if not self.is_launcher:
            return self.arguments
        program = next(index for index, word in enumerate(self.arguments) if index and word.endswith(self.program))
        return self.arguments[: program + 1]


def _inherited_descriptors(pid: int) -> dict[int, object]:
    """Return the files that have survived exec, each with what a library may have found out about it."""
    found: dict[int, object] = {}
    for number in sorted(map(int, os.listdir(f"/proc/{pid}/fd"))):
        with contextlib.suppress(FileNotFoundError):  # closed meanwhile
            info = descriptor_info(pid, number)
            if not int(info.get("flags", "0"), 8) & os.O_CLOEXEC:
                target = os.readlink(f"/proc/{pid}/fd/{number}")  # unlike `stat`, this needs no file system to respond
                is_file = target.startswith("/") and not target.startswith("/dev/")
                found[number] = "file" if is_file else re.sub(r"\d", "", target)
    return found
