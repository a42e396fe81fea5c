"""Read the kernel's memory accounting: the host, this process's cgroups and NUMA binding, and other processes.

A file that is missing or unreadable sets no limit. All sizes are in bytes.
"""

from __future__ import annotations

import glob
import mmap
import re
from collections import Counter
from dataclasses import dataclass

from baftd.memory.numa import NODE_DIRECTORY, parse_list
from baftd.system.cgroups import levels, memberships, read_text
from baftd.system.procfs import memory_policy, status_fields, status_size

_NO_LIMIT_V1 = 1 << 60
_COUNTER = re.compile(r"^(?:Node \d+ )?([\w()]+):?[ \t]+(\d+)( kB)?$", re.MULTILINE)


@dataclass(frozen=True)
class CgroupLimit:
    """One level of a memory cgroup.

    Attributes:
        reclaimable: The part of `used` that the kernel can free without writing anything.
        anonymous: The part that is private memory of processes.
        peak: The highest `used` so far, which includes page cache, or 0 if the kernel does not report it.
    """

    path: str
    limit: int
    used: int
    reclaimable: int = 0
    anonymous: int = 0
    peak: int = 0

    @property
    def available(self) -> int:
        """Bytes that can still be allocated."""
        return max(0, self.limit - max(0, self.used - self.reclaimable))


@dataclass(frozen=True)
class NumaLimit:
    """The NUMA nodes to which allocations are confined."""

    nodes: tuple[int, ...]
    total: int
    available: int


@dataclass(frozen=True)
class ProcessMemory:
    """A process's resident memory. `mapped` counts files and shared memory, and `peak` is the highest sum so far."""

    anonymous: int
    mapped: int
    peak: int


@dataclass(frozen=True)
class Kernel:
    """The directories in which the kernel reports on memory."""

    proc: str = "/proc"
    cgroup: str = "/sys/fs/cgroup"
    nodes: str = str(NODE_DIRECTORY)
    dax: str = "/sys/bus/dax/devices"

    def host(self) -> Counter[str]:
        """Return the fields of /proc/meminfo."""
        return _counters(f"{self.proc}/meminfo")

    def process(self, pid: int) -> ProcessMemory | None:
        """Return the memory of a process, or None if it is hidden or has exited."""
        status = self._status(pid)
        if "RssAnon" not in status:
            return None
        mapped = status_size(status, "RssFile") + status_size(status, "RssShmem")
        return ProcessMemory(status_size(status, "RssAnon"), mapped, status_size(status, "VmHWM"))

    def _status(self, process: int | str) -> dict[str, str]:
        try:
            return status_fields(process, self.proc)
        except OSError:
            return {}

    def cgroups(self) -> tuple[CgroupLimit, ...]:
        """Return every level of this process's memory cgroup that has a limit, innermost first."""
        limits = (
            _limit_v2(directory, name) if version == 2 else _limit_v1(directory, name)
            for version, directory, name in levels("memory", self.proc, self.cgroup)
        )
        return tuple(limit for limit in limits if limit is not None)

    def is_charged_to(self, pid: int, group: CgroupLimit) -> bool:
        """Return whether the memory of a process counts toward one of the levels that `cgroups` returns."""
        version, path = self._membership(str(pid))
        if not path or ".." in path.split("/"):  # outside this cgroup namespace
            return False
        # Version 1 shows a container its own cgroup as the root, but names it by its path on the host.
        is_container = version == 1 and group.path == "/"
        ancestor = self._membership("self")[1] if is_container else group.path
        return f"{path}/".startswith(f"{ancestor.rstrip('/')}/")

    def _membership(self, process: str) -> tuple[int, str]:
        # If both versions are mounted, a controller that version 1 lists is absent from version 2.
        return min(memberships("memory", f"{self.proc}/{process}"), default=(2, ""))

    def _nodes_with(self, feature: str) -> set[int]:
        return parse_list(read_text(f"{self.nodes}/has_{feature}"))

    def _gpu_nodes(self) -> set[int]:
        """Return the NUMA nodes that are a GPU's memory, as on GH200 and GB200.

        They have no CPUs and only movable memory. So do CXL and persistent memory, but those belong to a DAX device.
        """
        if not (normal := self._nodes_with("normal_memory")):
            return set()
        nodes = self._nodes_with("memory") - normal - self._nodes_with("cpu")
        for path in glob.glob(f"{self.dax}/*/target_node") if nodes else ():
            nodes.discard(_number(path))
        return nodes

    def host_without_gpus(self) -> NumaLimit | None:
        """Return the host's own memory if /proc/meminfo also counts that of GPUs, or else None."""
        if not (gpus := self._gpu_nodes()):
            return None
        return self._node_limit(tuple(sorted(self._nodes_with("memory") - gpus)))

    def bound_nodes(self, policy: str = "") -> tuple[int, ...]:
        """Return the NUMA nodes that this process's cpuset and memory policy allow, or () if they allow all.

        The memory of GPUs does not count.

        Args:
            policy: The `mpol` option of a tmpfs, which takes the place of the process's policy.
        """
        present = self._nodes_with("memory") - self._gpu_nodes()
        if len(present) < 2:
            return ()
        allowed = present
        if cpuset := self._status("self").get("Mems_allowed_list"):
            allowed = present & parse_list(cpuset)
        mode, _, nodes = (policy or self._policy()).partition(":")
        if mode.startswith("bind"):  # The other modes fall back to any node.
            allowed = (allowed & parse_list(nodes)) or allowed
        return () if allowed == present else tuple(sorted(allowed))

    def _policy(self) -> str:
        try:
            return memory_policy("self", self.proc)
        except OSError:
            return ""

    def node_usage(self, nodes: tuple[int, ...]) -> Counter[str]:
        """Return the fields of the nodes' meminfo files, added up."""
        return sum((_counters(f"{self.nodes}/node{node}/meminfo") for node in nodes), Counter())

    def numa_limit(self, policy: str = "") -> NumaLimit | None:
        """Return the memory of `bound_nodes`, or None without a binding."""
        return self._node_limit(self.bound_nodes(policy))

    def _node_limit(self, nodes: tuple[int, ...]) -> NumaLimit | None:
        """Return the memory of some nodes. Linux has no MemAvailable for a node."""
        usage = self.node_usage(nodes)
        if not usage["MemTotal"]:
            return None
        reclaimable = _reclaimable(
            cache=usage["Active(file)"] + usage["Inactive(file)"],
            unwritten=usage["Dirty"] + usage["Writeback"],
            slab=usage["SReclaimable"],
        )
        available = usage["MemFree"] + reclaimable - self._kernel_reserve(nodes)
        return NumaLimit(nodes, usage["MemTotal"], max(0, available))

    def _kernel_reserve(self, nodes: tuple[int, ...]) -> int:
        """Return what the kernel keeps free on the nodes: each zone's high watermark and low-memory protection."""
        pages = 0
        for zone in read_text(f"{self.proc}/zoneinfo").split("Node ")[1:]:
            if int(zone.partition(",")[0]) not in nodes:
                continue
            if found := re.search(r" high +(\d+).*? managed +(\d+).*? protection: \((.*?)\)", zone, re.DOTALL):
                high, managed, protection = found.groups()
                pages += min(int(managed), int(high) + max(map(int, protection.split(","))))
        return pages * mmap.PAGESIZE


def _reclaimable(*, cache: int, unwritten: int, slab: int = 0) -> int:
    """Return the bytes that the kernel can free at once.

    Args:
        cache: The active and inactive file lists. Shared memory and locked pages are on other lists.
        unwritten: The pages among them that are dirty or being written.
        slab: Cached inodes and directory entries. Some are in use, so half of them count.
    """
    return max(0, cache - unwritten) + slab // 2


def _limit_v2(directory: str, name: str) -> CgroupLimit | None:
    limits = [_number(f"{directory}/{file}") for file in ("memory.max", "memory.high")]
    given = [limit for limit in limits if limit is not None]
    if not given or (used := _number(f"{directory}/memory.current")) is None:
        return None
    stat = _counters(f"{directory}/memory.stat")
    reclaimable = _reclaimable(
        cache=stat["active_file"] + stat["inactive_file"],
        unwritten=stat["file_dirty"] + stat["file_writeback"],
        slab=stat["slab_reclaimable"],
    )
    return CgroupLimit(name, min(given), used, reclaimable, stat["anon"], _number(f"{directory}/memory.peak") or 0)


def _limit_v1(directory: str, name: str) -> CgroupLimit | None:
    limit = _number(f"{directory}/memory.limit_in_bytes")
    used = _number(f"{directory}/memory.usage_in_bytes")
    if limit is None or used is None:
        return None
    # Only the real root has a release agent. The statistics of a large hierarchy are slow to read.
    has_hidden_ancestors = name == "/" and not read_text(f"{directory}/release_agent")
    if limit >= _NO_LIMIT_V1 and not has_hidden_ancestors:
        return None
    stat = _counters(f"{directory}/memory.stat")
    if has_hidden_ancestors:
        limit = min(limit, stat.get("hierarchical_memory_limit", limit))
    if limit >= _NO_LIMIT_V1:
        return None
    if (limit_with_swap := _number(f"{directory}/memory.memsw.limit_in_bytes")) is not None:
        limit = min(limit, limit_with_swap - stat["total_swap"])
    reclaimable = _reclaimable(
        cache=stat["total_active_file"] + stat["total_inactive_file"],
        unwritten=stat["total_dirty"] + stat["total_writeback"],
    )
    peak = _number(f"{directory}/memory.max_usage_in_bytes") or 0
    return CgroupLimit(name, limit, used, reclaimable, stat["total_rss"], peak)


def _counters(path: str) -> Counter[str]:
    """Parse lines such as "anon 4096", "MemFree: 4 kB" and "Node 0 MemFree: 4 kB"."""
    lines = _COUNTER.findall(read_text(path))
    return Counter({name: int(value) * (1024 if unit else 1) for name, value, unit in lines})


def _number(path: str) -> int | None:
    """Read an integer from a file. Return None if the file is missing or contains other text, such as "max"."""
    text = read_text(path).strip()
    return int(text) if text.isdigit() else None
