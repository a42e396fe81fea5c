"""Check that a shared-memory allocation fits before reserving any of it.

Each limit fails differently. A full tmpfs returns ENOSPC. Beyond a cgroup limit, `fallocate` succeeds and the daemon is
killed when it touches the pages. Too little host memory causes swapping or invokes the OOM killer. All limits are
therefore checked up front, and the error reports the total and what to change. All sizes are in bytes.
"""

from __future__ import annotations

import os
import resource
from collections.abc import Iterator
from dataclasses import dataclass, field

from baftd.display import format_bytes
from baftd.errors import NoRoom
from baftd.memory import freeing
from baftd.system._cgroups import levels, read_text

__all__ = [
    "MEMORY_FILE_SYSTEMS",
    "CgroupLimit",
    "Headroom",
    "MemoryLimits",
    "MemoryRequest",
    "available",
    "check",
    "read",
]

DOCKER_SHM = 64 << 20
"""The default size of /dev/shm in Docker and Kubernetes containers."""
_NO_LIMIT_V1 = 1 << 60
_ACCELERATORS = ("/dev/nvidiactl", "/dev/kfd", "/dev/davinci_manager")
MEMORY_FILE_SYSTEMS = frozenset({"tmpfs", "ramfs", "hugetlbfs"})


@dataclass(frozen=True)
class CgroupLimit:
    """One level of the daemon's memory cgroup. `reclaimable` counts file pages that the kernel can evict."""

    path: str
    limit: int
    used: int
    reclaimable: int = 0

    @property
    def available(self) -> int:
        """Bytes that can still be allocated."""
        return max(0, self.limit - self.used + self.reclaimable)


@dataclass(frozen=True)
class MemoryLimits:
    """The host's memory limits and usage.

    `fs_type` is "" if unknown, and `memlock` is -1 if unlimited. `accelerator` is set if there is a GPU or NPU, whose
    driver pins the slots that it copies into. The last three fields come from the daemon's `MemoryBudget`: the bytes
    that are reserved but not yet allocated, `memory_limit` (0 for none), and the bytes that count toward that limit.
    """

    shm_dir: str
    fs_total: int
    fs_free: int
    fs_type: str
    memory_total: int
    memory_available: int
    swap_total: int = 0
    swap_free: int = 0
    memlock: int = -1
    accelerator: bool = False
    cgroups: tuple[CgroupLimit, ...] = ()
    reserved: int = 0
    memory_limit: int = 0
    arena_used: int = 0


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
    limits = [(name, free + held, advice) for name, free, advice in _limits(found, need)]
    exceeded = [(name, free, advice) for name, free, advice in limits if free < need.total]
    if exceeded:
        details = "; ".join(
            f"{name}: {format_bytes(max(0, free), rounding='down')} available" for name, free, _ in exceeded
        )
        if found.reserved:
            details += f" ({format_bytes(found.reserved, rounding='up')} more is reserved for other allocations)"
        advice = " ".join(dict.fromkeys(advice for _, _, advice in exceeded))
        raise NoRoom(
            f"not enough shared memory: {need}, but {details}.",
            hint=f"{advice} Or use fewer slots, lower memory_reserve, or remove old slots (baftd gc --dry-run).",
            missing=need.total - min(free for _, free, _ in exceeded),
        )
    name, free, _ = min(limits, key=lambda limit: limit[1])
    return Headroom(free - held, name, tuple(_warnings(found, need)))


def available(readings: MemoryLimits, reserve: int = 0) -> int:
    """Return the size of the largest allocation that `check` accepts. It is negative if a limit is exceeded."""
    return min(free for _, free, _ in _limits(readings, MemoryRequest(0, reserve=reserve))) - reserve


def _limits(found: MemoryLimits, need: MemoryRequest) -> list[tuple[str, int, str]]:
    """Return (name, available bytes, advice) for every limit."""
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
    limits = [
        (f"file system {found.shm_dir}, {format_bytes(found.fs_total)} total", found.fs_free, enlarge),
        (
            f"host memory, {format_bytes(found.memory_total)} total (MemAvailable)",
            found.memory_available,
            "Use a host with more memory, or stop other processes that use it.",
        ),
    ]
    for group in found.cgroups:
        wanted, unit = _whole_units(group.used - group.reclaimable + extra)
        limits.append(
            (
                f"memory limit of the daemon's cgroup {group.path}, {format_bytes(group.limit)} total",
                group.available,
                f"Raise the limit of {group.path} to {wanted} {unit} or more (Docker: --memory; Kubernetes: "
                "resources.limits.memory; systemd: MemoryMax); beyond the limit, the daemon would be killed.",
            )
        )
    if found.memory_limit:  # The reserve protects other users of the host, so it does not count toward this limit.
        wanted, unit = _whole_units(found.arena_used + extra - need.reserve)
        limits.append(
            (
                f"memory_limit of {format_bytes(found.memory_limit)}{' plus the reserve' if need.reserve else ''}",
                found.memory_limit - found.arena_used + need.reserve,
                f"Raise memory_limit to {wanted} {unit} or more.",
            )
        )
    return [(name, free - found.reserved, advice) for name, free, advice in limits]


def _warnings(found: MemoryLimits, need: MemoryRequest) -> list[str]:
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
    if found.accelerator and 0 <= found.memlock < need.own:
        warnings.append(
            f"memlock is {format_bytes(found.memlock)}: slots of {format_bytes(need.own)} cannot be pinned for the "
            "accelerator. Raise it (ulimit -l unlimited, LimitMEMLOCK=infinity), for the training processes too."
        )
    return warnings


# ---------------------------------------------------------------------------------------------- reading


def read(shm_dir: str | os.PathLike[str], *, proc: str = "/proc", cgroup: str = "/sys/fs/cgroup") -> MemoryLimits:
    """Read this host's limits, ignoring any that are unreadable. Raise `OSError` if `shm_dir` does not exist."""
    path = os.fspath(shm_dir)
    freeing.wait_until_freed()
    space = os.statvfs(path)
    memory = _meminfo(f"{proc}/meminfo")
    total = memory.get("MemTotal", 1 << 62)
    soft, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    return MemoryLimits(
        shm_dir=path,
        fs_total=space.f_blocks * space.f_frsize,
        fs_free=space.f_bavail * space.f_frsize,
        fs_type=_file_system(path, f"{proc}/self/mounts"),
        memory_total=total,
        memory_available=memory.get("MemAvailable", total),
        swap_total=memory.get("SwapTotal", 0),
        swap_free=memory.get("SwapFree", 0),
        memlock=-1 if soft == resource.RLIM_INFINITY else soft,
        accelerator=any(map(os.path.exists, _ACCELERATORS)),
        cgroups=tuple(_cgroups(proc, cgroup)),
    )


def _meminfo(path: str) -> dict[str, int]:
    values = {}
    for line in read_text(path).splitlines():
        name, _, rest = line.partition(":")
        fields = rest.split()
        if fields and fields[0].isdigit():
            values[name] = int(fields[0]) * 1024
    return values


def _file_system(path: str, mounts: str) -> str:
    """Return the file system type of `path`, from the longest matching mount point. The last mount wins a tie."""
    real = os.path.realpath(path)
    best, kind = "", ""
    for line in read_text(mounts).splitlines():
        fields = line.split()
        if len(fields) < 3:
            continue
        point = fields[1].replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
        inside = real == point or real.startswith(point.rstrip("/") + "/")
        if inside and len(point) >= len(best):
            best, kind = point, fields[2]
    return kind


def _cgroups(proc: str, mount: str) -> Iterator[CgroupLimit]:
    """Yield every level of the daemon's memory cgroup that has a limit, innermost first."""
    for version, directory, name in levels("memory", proc, mount):
        if (limit := (_limit_v2 if version == 2 else _limit_v1)(directory, name)) is not None:
            yield limit


def _limit_v2(directory: str, name: str) -> CgroupLimit | None:
    limits = [_number(f"{directory}/{file}") for file in ("memory.max", "memory.high")]
    given = [limit for limit in limits if limit is not None]
    used = _number(f"{directory}/memory.current")
    if not given or used is None:
        return None
    return CgroupLimit(name, min(given), used, _stat(f"{directory}/memory.stat", "inactive_file"))


def _limit_v1(directory: str, name: str) -> CgroupLimit | None:
    limit = _number(f"{directory}/memory.limit_in_bytes")
    used = _number(f"{directory}/memory.usage_in_bytes")
    if limit is None or used is None or limit >= _NO_LIMIT_V1:
        return None
    return CgroupLimit(name, limit, used, _stat(f"{directory}/memory.stat", "total_inactive_file"))


def _stat(path: str, key: str) -> int:
    for line in read_text(path).splitlines():
        fields = line.split()
        if len(fields) == 2 and fields[0] == key and fields[1].isdigit():
            return int(fields[1])
    return 0


def _number(path: str) -> int | None:
    """Read an integer from a file. Return None if the file is missing or contains other text, such as "max"."""
    text = read_text(path).strip()
    return int(text) if text.isdigit() else None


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
