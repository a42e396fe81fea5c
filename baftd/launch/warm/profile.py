"""Everything that a process inherits at startup, and in which a warm start could therefore differ from a cold one."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import resource
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from baftd.bootstrap._baftd_imports import (
    COMPILER_DIRECTORY_VARIABLES,
    PER_ATTEMPT_VARIABLES,
    PLACEMENT_VARIABLES,
    stamp,
)
from baftd.bootstrap._baftd_warm import PARKED_VARIABLE
from baftd.display import join_limited
from baftd.launch._launchers import without_assignment
from baftd.system.procfs import (
    command_line,
    descriptor_info,
    file_id,
    initial_environment,
    memory_policy,
    status_fields,
)

__all__ = ["Profile"]

_RANK_VARIABLES = ("LOCAL_RANK", "MS_ROLE", "MS_NODE_ID", "OMPI_COMM_WORLD_LOCAL_RANK", "SLURM_LOCALID", "RANK")
_STATUS_FIELDS = {
    "user": ("Uid", "Gid", "Groups"),
    "privileges": ("CapEff", "NoNewPrivs", "Seccomp"),
    "blocked signals": ("SigBlk",),
    "memory nodes": ("Mems_allowed",),
    "CPU affinity": ("Cpus_allowed",),
    "umask": ("Umask",),
}
_LIMITS = 16


@dataclass(frozen=True)
class Profile:
    """A Python process that has not yet run its script.

    Attributes:
        name: The name that `top` shows.
        arguments: Its command line.
        environment: The variables with which it was started.
        ignored_signals: The signals that it ignores.
        context: The `context` of an `Attempt` that is to resemble it.
        attributes: The other properties that must match, by their names in messages.
    """

    name: str
    arguments: Sequence[str]
    environment: Mapping[str, str]
    ignored_signals: Sequence[int]
    context: Mapping[str, Any]
    attributes: Mapping[str, object]

    @classmethod
    def read(cls, pid: int) -> Profile:
        """Inspect a process. Raises `OSError` if it has exited or is hidden."""
        root = Path(f"/proc/{pid}")
        status = status_fields(pid)
        ignored = sorted(int(one) for one in signal.valid_signals() if int(status["SigIgn"], 16) >> (one - 1) & 1)
        descriptors = _inherited_descriptors(pid)
        context: dict[str, Any] = {
            "descriptors": list(descriptors),
            "directory": os.readlink(root / "cwd"),
            "umask": int(status.get("Umask", "22"), 8),
            "nice": os.getpriority(os.PRIO_PROCESS, pid),
            "cpus": sorted(os.sched_getaffinity(pid)),
            "memory_policy": memory_policy(pid),
            "limits": [resource.prlimit(pid, number) for number in range(_LIMITS)],
        }
        attributes = {
            "interpreter": stamp(str(root / "exe")),
            "working directory": (context["directory"], file_id(root / "cwd")),
            "resource limits": context["limits"],
            "priority": (context["nice"], os.sched_getscheduler(pid)),
            "cgroup": (root / "cgroup").read_bytes(),
            "namespaces": [file_id(root / name) for name in ("root", "ns/mnt", "ns/pid", "ns/ipc", "ns/uts")],
            "NUMA policy": context["memory_policy"],
            "inherited file descriptors": descriptors,
            "ignored signals": ignored,
            **{label: [status.get(name) for name in names] for label, names in _STATUS_FIELDS.items()},
        }
        return cls(
            status["Name"],
            command_line(pid),
            {name: value for name, value in initial_environment(pid).items() if name != PARKED_VARIABLE},
            ignored,
            context,
            attributes,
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
    def can_park(self) -> bool:
        """Whether its interpreter loads `sitecustomize`. If not, it would run the script instead of parking."""
        options = itertools.takewhile(lambda word: word != self.program, self.arguments[1:])
        return bool(self.program) and not any(re.match(r"-[^cmWX-]*[IES]", word) for word in options)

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

    def changed_variables(self, other: Profile) -> list[str]:
        """Return the names of the variables that differ."""
        return sorted({name for name, _ in self.environment.items() ^ other.environment.items()})

    def difference(self, other: Profile) -> str | None:
        """Return what keeps one process from taking the other's place, or None. Values may be secret."""
        found = [label for label, value in self.attributes.items() if other.attributes[label] != value]
        fixed = without_assignment if self.is_placed else list
        if fixed(self.arguments) != fixed(other.arguments):
            found.append("command line")
        varying = PLACEMENT_VARIABLES | COMPILER_DIRECTORY_VARIABLES if self.is_placed else PER_ATTEMPT_VARIABLES
        found += [name for name in self.changed_variables(other) if name not in varying]
        return join_limited(found) if found else None


def _inherited_descriptors(pid: int) -> dict[int, str]:
    """Return the files other than the standard streams that have survived exec, such as a connection to mpirun."""
    found = {}
    for number in map(int, os.listdir(f"/proc/{pid}/fd")):
        with contextlib.suppress(FileNotFoundError):  # closed meanwhile
            flags = int(descriptor_info(pid, number).get("flags", "0"), 8)
            if number > 2 and not flags & os.O_CLOEXEC:
                found[number] = file_id(f"/proc/{pid}/fd/{number}")
    return found
