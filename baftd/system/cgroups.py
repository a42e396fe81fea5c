"""The cgroups of this process, and the number of cores that they and its CPU affinity allow."""

from __future__ import annotations

import os
from collections.abc import Iterator

__all__ = ["levels", "memberships", "read_text", "usable_cores"]


def usable_cores(*, proc: str = "/proc", mount: str = "/sys/fs/cgroup") -> int:
    """Return the number of cores that the calling thread may use. A fractional CPU quota is rounded up."""
    cores = len(os.sched_getaffinity(0))
    for version, directory, _ in levels("cpu", proc, mount):
        files = ["cpu.max"] if version == 2 else ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        fields = [field for file in files for field in read_text(f"{directory}/{file}").split()]
        if len(fields) == 2 and all(map(str.isdigit, fields)):  # no quota is "max" or -1
            quota, period = map(int, fields)
            cores = min(cores, -(-quota // period))
    return cores


def levels(controller: str, proc: str, mount: str) -> Iterator[tuple[int, str, str]]:
    """Yield the version, directory and name of each cgroup that may limit this process, innermost first."""
    for version, path in memberships(controller, f"{proc}/self"):
        root = f"{mount}/{controller}" if version == 1 else mount
        # In a container, the path may be a host path that is not mounted, so that only the root level exists.
        parts = [part for part in path.split("/") if part and part != ".."]
        for depth in range(len(parts), -1, -1):
            yield version, "/".join([root, *parts[:depth]]), "/" + "/".join(parts[:depth])


def memberships(controller: str, process: str) -> Iterator[tuple[int, str]]:
    """Yield the version and path of each cgroup that may have the controller. `process` is a directory in /proc."""
    for line in read_text(f"{process}/cgroup").splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers:
            yield 2, path
        elif controller in controllers.split(","):
            yield 1, path


def read_text(path: str) -> str:
    """Return the contents of a kernel file, or an empty string if it is missing or unreadable."""
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read().decode(errors="replace")
    except OSError:
        return ""
