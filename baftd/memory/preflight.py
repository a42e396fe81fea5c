"""Decide how much memory is available, and check that an allocation fits before reserving any of it.

Each limit fails differently. A full tmpfs returns ENOSPC. Beyond a cgroup limit, `fallocate` succeeds and the daemon is
killed when it touches the pages. Too little memory on the host, or on the NUMA nodes that the daemon is bound to,
causes swapping or invokes the OOM killer. All limits are therefore checked up front, and the error reports the total
and what to change. All sizes are in bytes.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from baftd.errors import NoRoom
from baftd.memory import freeing
from baftd.memory.kernel import CgroupLimit, Kernel, NumaLimit
from baftd.memory.peaks import HOST, NUMA
from baftd.system.cgroups import read_text
from baftd.system.mounts import MEMORY_FILE_SYSTEMS
from baftd.text.display import format_bytes

__all__ = [
    "MEMORY_FILE_SYSTEMS",
    "CgroupLimit",
    "Headroom",
    "Limit",
    "MemoryLimits",
    "MemoryRequest",
    "available",
    "available_private",
    "check",
    "read",
    "tightest",
    "unmet_margin",
]

DOCKER_SHM = 64 << 20
"""The default size of /dev/shm in Docker and Kubernetes containers."""
_UNLIMITED = 1 << 62


@dataclass(frozen=True)
class Limit:
    """One bound on allocations, with advice on how to raise it."""

    name: str
    total: int
    available: int
    advice: str


@dataclass(frozen=True)
class MemoryLimits:
    """The host's memory limits and usage.

    `fs_type` is "" if unknown. `numa` is None without a memory binding. `omits_gpu_memory` is set if the kernel counts
    GPUs as part of the host's memory, which `memory_total` and `memory_available` do not.

    The daemon's `MemoryBudget` adds the bytes that are `reserved` but not yet allocated, `memory_limit` (0 for none),
    and `arena_used`, which counts toward that limit. For an optional slot it also adds `peak_margins`, a result of
    `PeakTracker.sample`.
    """

    shm_dir: str
    fs_total: int
    fs_free: int
    fs_type: str
    memory_total: int
    memory_available: int
    swap_total: int = 0
    swap_free: int = 0
    cgroups: tuple[CgroupLimit, ...] = ()
    reserved: int = 0
    memory_limit: int = 0
    arena_used: int = 0
    numa: NumaLimit | None = None
    peak_margins: Mapping[str, int] = field(default_factory=dict)
    omits_gpu_memory: bool = False


@dataclass(frozen=True)
class MemoryRequest:
    """The memory that a job needs.

    The restored checkpoint's slots (`held` and `fetched`) are needed until the attempt commits its first step.

    Attributes:
        own: Slots of local ranks.
        others: Buffers for other nodes' shards.
        reserve: Memory that must stay free.
        held: Existing slots of the restored checkpoint.
        fetched: Slots still to be created for the restored checkpoint.
    """

    own: int
    others: int = 0
    reserve: int = 0
    held: int = 0
    fetched: int = 0

    @property
    def total(self) -> int:
        """The total number of bytes."""
        return self.own + self.others + self.reserve + self.held + self.fetched

    def __str__(self) -> str:
        old = self.held + self.fetched
        sizes = {
            "own slots": self.own,
            "slots of the restored step, until the first commit,": old,
            "buffers for other nodes": self.others,
        }
        known = [f"{what} {format_bytes(size, rounding='up')}" for what, size in sizes.items() if size]
        parts = " + ".join(known or [f"own slots {format_bytes(0)}"])
        if self.reserve:
            parts += f" + reserve {format_bytes(self.reserve, rounding='up')}"
        return parts if parts.count("+") == 0 else f"{parts} = {format_bytes(self.total, rounding='up')}"


@dataclass(frozen=True)
class Headroom:
    """The result of a successful check. `available` is the space under the tightest limit, which `limit` names."""

    available: int
    limit: str
    warnings: tuple[str, ...] = field(default=())


def check(
    shm_dir: str | os.PathLike[str],
    *,
    own: int,
    others: int = 0,
    reserve: int = 0,
    held: int = 0,
    fetched: int = 0,
    readings: MemoryLimits | None = None,
) -> Headroom:
    """Check that `own`, `others`, `fetched` and `reserve` bytes fit in addition to the memory in use.

    `held` bytes of the memory in use are slots of the restored checkpoint. They count as both needed and available, so
    that the reported total includes the old and the new slots. See `MemoryRequest`.

    Raises `NoRoom` with the total, every limit that is too small, and what to change.
    """
    found = readings if readings is not None else read(shm_dir)
    need = MemoryRequest(own, others, reserve, held, fetched)
    limits = _limits(found, need)
    lowest = min(limits, key=lambda limit: limit.available)
    exceeded = [limit for limit in limits if limit.available + held < need.total]
    if exceeded:
        details = "; ".join(
            f"{limit.name}: {format_bytes(max(0, limit.available + held), rounding='down')} available"
            for limit in exceeded
        )
        if found.reserved:
            details += f" ({format_bytes(found.reserved, rounding='up')} more is reserved for other allocations)"
        advice = " ".join(dict.fromkeys(limit.advice for limit in exceeded))
        raise NoRoom(
            f"not enough shared memory: {need}, but {details}.",
            hint=f"{advice} Or use fewer slots, lower memory_reserve, or remove old slots (baftd gc --dry-run).",
            missing=need.total - held - lowest.available,
        )
    return Headroom(lowest.available, lowest.name, tuple(_warnings(found)))


def available(readings: MemoryLimits, reserve: int = 0) -> int:
    """Return the size of the largest allocation that `check` accepts. It is negative if a limit is exceeded."""
    return tightest(readings, reserve).available - reserve


def tightest(readings: MemoryLimits, reserve: int = 0) -> Limit:
    """Return the limit that determines `available`."""
    return min(_limits(readings, MemoryRequest(0, reserve=reserve)), key=lambda limit: limit.available)


def unmet_margin(readings: MemoryLimits, nbytes: int) -> int:
    """Return the largest of `peak_margins` that does not fit under its limit beside `nbytes` more, or 0."""
    unmet = 0
    for scope, limit in _kernel_limits(readings, 0).items():
        margin = readings.peak_margins.get(scope, 0)
        if limit.available - readings.reserved < nbytes + margin:
            unmet = max(unmet, margin)
    return unmet


def available_private(readings: MemoryLimits, *, host: bool = True) -> int:
    """Return the bytes that this process can allocate outside the file system. `host` includes the host's limit."""
    limits = _kernel_limits(readings, 0)
    return min((limit.available for scope, limit in limits.items() if host or scope != HOST), default=_UNLIMITED)


def _limits(found: MemoryLimits, need: MemoryRequest) -> list[Limit]:
    """Return every limit on shared memory, less the reservations and the margins for peaks."""
    extra = found.reserved + need.total - need.held
    want = _size_flag(found.fs_total - found.fs_free + extra)
    if found.fs_total <= DOCKER_SHM:
        enlarge = (
            f"{found.shm_dir} has the {format_bytes(found.fs_total)} that containers get by default: start the "
            f"container with --shm-size={want} (Docker), or mount an emptyDir with medium: Memory there "
            "(Kubernetes)."
        )
    else:
        enlarge = f"Enlarge it: mount -o remount,size={want} {found.shm_dir}."
    name = f"file system {found.shm_dir}, {format_bytes(found.fs_total)} total"
    limits = [Limit(name, found.fs_total, found.fs_free, enlarge)]
    for scope, limit in _kernel_limits(found, extra).items():
        margin = found.peak_margins.get(scope, 0)
        name = f"{limit.name}, less {format_bytes(margin)} for the trainers' peaks" if margin else limit.name
        limits.append(replace(limit, name=name, available=limit.available - margin))
    if found.memory_limit:  # The reserve protects other users of the host, so it does not count toward this limit.
        wanted, unit = _whole_units(found.arena_used + extra - need.reserve)
        limits.append(
            Limit(
                f"memory_limit of {format_bytes(found.memory_limit)}{' plus the reserve' if need.reserve else ''}",
                found.memory_limit,
                found.memory_limit - found.arena_used + need.reserve,
                f"Raise memory_limit to {wanted} {unit} or more.",
            )
        )
    return [replace(limit, available=limit.available - found.reserved) for limit in limits]


def _kernel_limits(found: MemoryLimits, extra: int) -> dict[str, Limit]:
    """Return the limits that the OOM killer enforces, by scope. The advice makes `extra` more bytes fit."""
    source = "without GPU memory" if found.omits_gpu_memory else "MemAvailable"
    limits = {
        HOST: Limit(
            f"host memory, {format_bytes(found.memory_total)} total ({source})",
            found.memory_total,
            found.memory_available,
            "Use a host with more memory, or stop other processes that use it.",
        )
    }
    if numa := found.numa:
        noun = "node" if len(numa.nodes) == 1 else "nodes"
        limits[NUMA] = Limit(
            f"memory binding to NUMA {noun} {','.join(map(str, numa.nodes))}, {format_bytes(numa.total)} total",
            numa.total,
            numa.available,
            "Let the daemon use more NUMA nodes (numactl --membind, cpuset.mems, or the mpol option of shm_dir).",
        )
    for group in found.cgroups:
        wanted, unit = _whole_units(group.used - group.reclaimable + extra + found.peak_margins.get(group.path, 0))
        limits[group.path] = Limit(
            f"memory limit of the daemon's cgroup {group.path}, {format_bytes(group.limit)} total",
            group.limit,
            group.available,
            f"Raise the limit of {group.path} to {wanted} {unit} or more (Slurm: --mem; Docker: --memory; Kubernetes: "
            "resources.limits.memory; systemd: MemoryMax); beyond the limit, the daemon would be killed.",
        )
    return limits


def _warnings(found: MemoryLimits) -> list[str]:
    warnings = []
    if found.fs_type and found.fs_type not in MEMORY_FILE_SYSTEMS:
        warnings.append(
            f"{found.shm_dir} is on {found.fs_type}, not on tmpfs: slots will be written to a device. "
            "Set shm_dir to a tmpfs."
        )
    if found.swap_total:
        warnings.append(
            f"swap of {format_bytes(found.swap_total)} is enabled: the kernel may swap slots out, which makes "
            "snapshot copies wait for the disk."
        )
    return warnings


# ---------------------------------------------------------------------------------------------- reading


def read(
    shm_dir: str | os.PathLike[str],
    *,
    proc: str = Kernel.proc,
    cgroup: str = Kernel.cgroup,
    nodes: str = Kernel.nodes,
    dax: str = Kernel.dax,
) -> MemoryLimits:
    """Read this host's limits, ignoring any that are unreadable. Raise `OSError` if `shm_dir` does not exist."""
    path = os.fspath(shm_dir)
    freeing.wait_until_freed()
    space = os.statvfs(path)
    kernel = Kernel(proc, cgroup, nodes, dax)
    memory = kernel.host()
    fs_type, options = _file_system(path, f"{proc}/self/mounts")
    policy = re.search(r"\bmpol=([^:,]+(:[\d,-]+)?)", options)
    total = memory.get("MemTotal", _UNLIMITED)
    memory_available = memory.get("MemAvailable", total)
    if own := kernel.host_without_gpus():  # A container may have a meminfo of its own, with lower figures.
        total = min(total, own.total)
        memory_available = min(memory_available, own.available)
    return MemoryLimits(
        shm_dir=path,
        fs_total=space.f_blocks * space.f_frsize,
        fs_free=space.f_bavail * space.f_frsize,
        fs_type=fs_type,
        memory_total=total,
        memory_available=memory_available,
        swap_total=memory.get("SwapTotal", 0),
        swap_free=memory.get("SwapFree", 0),
        cgroups=kernel.cgroups(),
        numa=kernel.numa_limit(policy[1] if policy else ""),
        omits_gpu_memory=own is not None,
    )


def _file_system(path: str, mounts: str) -> tuple[str, str]:
    """Return the type and options of the longest mount point that contains `path`. The last mount wins a tie."""
    real = os.path.realpath(path)
    best = kind = options = ""
    for line in read_text(mounts).splitlines():
        fields = line.split()
        if len(fields) < 4:
            continue
        point = fields[1].replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
        inside = real == point or real.startswith(point.rstrip("/") + "/")
        if inside and len(point) >= len(best):
            best = point
            kind, options = fields[2:4]
    return kind, options


def _whole_units(count: int) -> tuple[int, str]:
    """Round a byte count up to whole units, as Docker and mount require."""
    count = max(count, 0)
    for shift, unit in ((0, "B"), (10, "KiB"), (20, "MiB")):
        if count < (10 * 1024) << shift:
            return -(-count >> shift), unit
    return -(-count >> 30), "GiB"


def _size_flag(count: int) -> str:
    """Format a size for Docker and mount, such as "3g"."""
    number, unit = _whole_units(count)
    return f"{number}{unit[0].lower().replace('b', '')}"
