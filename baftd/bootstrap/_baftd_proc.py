"""Read what /proc shows about this process."""

from __future__ import annotations

import os

_PF_EXITING = 0x4
_ALLOCATOR_THREAD = b"jemalloc_bg_thd"
"""PyArrow's allocator returns memory in this thread. A fork does without it."""


def mappings() -> set[tuple[str, str]]:
    """Return the permissions and the file of each memory mapping. An anonymous one has the file ""."""
    with open("/proc/self/maps", "rb") as maps:
        lines = [os.fsdecode(line).rstrip("\n").split(None, 5) for line in maps]
    return {(fields[1], "".join(fields[5:])) for fields in lines}


def open_descriptors() -> set[int]:
    """Return the descriptors of this process."""
    return {int(name) for name in os.listdir("/proc/self/fd") if os.path.lexists(f"/proc/self/fd/{name}")}


def thread_names() -> list[bytes]:
    """Return the names of the threads that a fork would lack, and of the calling one."""
    names = []
    for task in os.listdir("/proc/self/task"):
        try:
            with open(f"/proc/self/task/{task}/stat", "rb") as file:
                name, _, fields = file.read().partition(b"(")[2].rpartition(b")")
        except (FileNotFoundError, ProcessLookupError):  # it has just ended
            continue
        if name != _ALLOCATOR_THREAD and not int(fields.split()[6]) & _PF_EXITING:
            names.append(name)
    return names
