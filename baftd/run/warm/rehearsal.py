"""The command with which a spare gets its templates: the real one, as if this node were the job's only one."""

from __future__ import annotations

import os
import re
import shutil
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path

from baftd.run.launchers import Assignment, rank_command
from baftd.run.warm.profile import Profile

LOOPBACK = "127.0.0.1"


def lone_assignment() -> Assignment:
    """Return the assignment of a rehearsal."""
    with socket.create_server((LOOPBACK, 0)) as probe:
        return Assignment(node_rank=0, nnodes=1, host=LOOPBACK, port=probe.getsockname()[1], attempt_id="")


def check_can_be_held(command: Sequence[str], environment: Mapping[str, str]) -> None:
    """Raise `ValueError` unless the command is a Python program that baftd can stop at the end of its prefix."""
    arguments = list(command)
    if program := shutil.which(command[0], path=environment.get("PATH")):
        with open(program, "rb") as file:
            if match := re.match(rb"#!\s*(?:\S*/env\s)?(.*)", file.readline(256)):
                arguments[:1] = [*os.fsdecode(match[1]).split(), program]
    if not _is_python(arguments):
        raise ValueError(f"{command[0]} is not a Python program. Give the launcher to `baftd run` without a wrapper")
    if not Profile("", arguments, {}).loads_hooks:
        raise ValueError("its interpreter runs with -I, -E, -S or -i, or without a script")


def may_start_ranks(launcher: Profile) -> bool:
    """Return whether a process is a launcher whose ranks can be stopped. Any other is stopped itself."""
    rank = rank_command(launcher.arguments, launcher.environment)
    return rank is not None and _is_python(rank) and Profile("", rank, {}).loads_hooks


def _is_python(arguments: Sequence[str]) -> bool:
    return bool(re.fullmatch(r"python[\d.]*", Path(arguments[0]).name))
