"""Names of files in a durable directory, and of those on their way there.

    <root>/<job>/EPOCH-<n>                              the fence: token of the newest epoch
    <root>/<job>/TAG-<kind>-<name>                      a tag, such as a pin
    <root>/<job>/step-<k>.e<epoch>/rank-00000.safetensors, rank-00000.manifest, MANIFEST
                              ...BY-<n>                a later start, which began from this, writes it: that of epoch n
    .tmp~<owner>~<machine>~<pid>~<start>~<n>~<name>     being written, by that process
                              ...~READING, ...~DELETING  the checkpoint beside it is being read; is about to be deleted
    .trash~<n>~<process>~<step directory>               being deleted, by anybody

`owner` is the node's name with a short hash (two names never become one), `machine` stands for one boot and one PID
namespace: after a reboot, or in another container, the same PID means another process.
"""

from __future__ import annotations

import functools
import itertools
import os
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import xxhash

from baftd.checkpoint.model.ids import CheckpointId, parse_step_directory, step_directory
from baftd.procfs import start_time

__all__ = [
    "CHECKPOINT_MANIFEST",
    "DELETING",
    "READING",
    "Writer",
    "checkpoint_of",
    "fence_epoch",
    "fence_name",
    "is_temporary",
    "is_trash",
    "meant_for",
    "rank_of_manifest",
    "shard_manifest_name",
    "shard_name",
    "trash_target",
    "writing_epoch",
    "writing_name",
]

CHECKPOINT_MANIFEST = "MANIFEST"
READING = "READING"
"""Temporary file of whoever reads a checkpoint: so long it is not deleted."""
DELETING = "DELETING"
"""A checkpoint's manifest while whoever wants to delete it looks for readers."""

_numbers = itertools.count(1)  # one sequence for the whole process: no two writers in it share a temporary name

_FENCE = re.compile(r"EPOCH-([1-9][0-9]{0,15})")
_WRITING = re.compile(r"BY-([1-9][0-9]{0,15})")
_SHARD_MANIFEST = re.compile(r"rank-([0-9]{5,7})\.manifest")
_TEMPORARY = re.compile(r"\.tmp~([A-Za-z0-9._-]+)~([0-9a-f]{8})~([0-9]+)~([0-9]+)~([0-9]+)~(.+)")
_TRASH = re.compile(r"\.trash~[0-9]+~[0-9]+~(.+)")


def shard_name(rank: int) -> str:
    """File of a rank's shard."""
    return f"rank-{rank:05d}.safetensors"


def shard_manifest_name(rank: int) -> str:
    """File that says what is in the shard."""
    return f"rank-{rank:05d}.manifest"


def rank_of_manifest(name: str) -> int | None:
    """The rank whose manifest has this name; None for any other file."""
    match = _SHARD_MANIFEST.fullmatch(name)
    return int(match[1]) if match and shard_manifest_name(int(match[1])) == name else None


def fence_name(epoch: int) -> str:
    """File that fences epochs older than `epoch`."""
    return f"EPOCH-{epoch}"


def fence_epoch(name: str) -> int | None:
    """The epoch of a fence file; None for any other file."""
    match = _FENCE.fullmatch(name)
    return int(match[1]) if match else None


def writing_name(epoch: int) -> str:
    """File in a checkpoint that the start of a later epoch writes: what lies there is not left over."""
    return f"BY-{epoch}"


def writing_epoch(checkpoint: CheckpointId, names: Iterable[str]) -> int:
    """The newest epoch whose start has written to the checkpoint that holds these names."""
    return max([checkpoint.epoch, *(int(found[1]) for found in map(_WRITING.fullmatch, names) if found)])


def checkpoint_of(name: str) -> CheckpointId | None:
    """The checkpoint that a directory stands for; None for any other name, such as one with padded numbers."""
    found = parse_step_directory(name)
    return found if found is not None and found.epoch >= 1 and step_directory(found) == name else None


def is_temporary(name: str) -> bool:
    """A file that has not got its name yet."""
    return name.startswith(".tmp~")


def meant_for(name: str) -> str:
    """The name that a temporary file is to get; empty for any other file."""
    match = _TEMPORARY.fullmatch(name)
    return match[6] if match else ""


def is_trash(name: str) -> bool:
    """A directory that is being deleted."""
    return name.startswith(".trash~")


def trash_target(name: str) -> str:
    """What a trash directory was called."""
    match = _TRASH.fullmatch(name)
    return match[1] if match else name


@functools.lru_cache(maxsize=1)
def _this_process(pid: int) -> tuple[int, int]:
    return pid, start_time(pid) or 0


def boot_id() -> str:
    """Return the kernel's ID for this boot. PIDs and process start times are only comparable within one boot."""
    with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
        return file.read().strip()


def _machine() -> str:
    return xxhash.xxh32_hexdigest(f"{boot_id()} {os.readlink('/proc/self/ns/pid')}".encode())


@dataclass(frozen=True)
class Writer:
    """The process that writes: makes names for its temporary files and knows those of others.

    `alive` says whether a process (pid, start) still runs on this machine. `process`: instead of this one.
    """

    owner: str
    machine: str
    alive: Callable[[int, int], bool]
    process: tuple[int, int] | None = None

    @classmethod
    def of_node(cls, node: str, alive: Callable[[int, int], bool] | None = None) -> Writer:
        """This process, on the node called `node`."""
        readable = re.sub(r"[^A-Za-z0-9._-]", "_", node)[:48] or "node"
        owner = f"{readable}-{xxhash.xxh32_hexdigest(node.encode())}"
        return cls(owner, _machine(), alive or _runs)

    def temporary(self, final: str) -> str:
        """A name that nobody else uses, for a file to be called `final`."""
        pid, start = self.process or _this_process(os.getpid())
        return f".tmp~{self.owner}~{self.machine}~{pid}~{start}~{next(_numbers)}~{final}"

    def trash(self, directory: str) -> str:
        """A name for a directory to be deleted, which no other node gives it."""
        process = xxhash.xxh64_intdigest(f"{self.owner} {self.machine} {os.getpid()}".encode())
        return f".trash~{next(_numbers)}~{process}~{directory}"

    def is_live(self, name: str) -> bool:
        """A temporary name whose writer may still be at work: of this node and running, or of another node."""
        match = _TEMPORARY.fullmatch(name)
        if match is None:
            return False
        owner, machine, pid, start = match[1], match[2], int(match[3]), int(match[4])
        if owner != self.owner:
            return True  # nobody here can know
        return machine == self.machine and self.alive(pid, start)

    def is_ours(self, name: str) -> bool:
        """A temporary name made on this node, by this process or an earlier one."""
        match = _TEMPORARY.fullmatch(name)
        return match is not None and match[1] == self.owner

    def whose(self, name: str) -> str:
        """Who made a temporary name, for people."""
        match = _TEMPORARY.fullmatch(name)
        return f"process {match[3]} of node {match[1].rpartition('-')[0]}" if match else "somebody"


def _runs(pid: int, start: int) -> bool:
    return start_time(pid) == start
