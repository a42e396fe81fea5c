"""Memory cgroups and cpusets in an emulated machine, with one interface for both versions."""

from __future__ import annotations

from tests.machine.emulator import Machine
from tests.machine.guest.trainer import MIB

MOUNT = "/sys/fs/cgroup"


class Cgroups:
    """Mounts the controllers. A boot can use only one version."""

    def __init__(self, machine: Machine, version: int) -> None:
        self.machine = machine
        self._version = version
        if version == 2:
            machine.shell(f"mount -t cgroup2 cgroup2 {MOUNT}; echo +memory +cpuset >{MOUNT}/cgroup.subtree_control")
            return
        machine.shell(f"mount -t tmpfs tmpfs {MOUNT}")
        for controller in ("memory", "cpuset"):
            machine.shell(f"mkdir {MOUNT}/{controller}; mount -t cgroup -o {controller} cgroup {MOUNT}/{controller}")

    def _create(self, controller: str) -> str:
        parent = MOUNT if self._version == 2 else f"{MOUNT}/{controller}"
        return self.machine.shell(f"mktemp -d {parent}/job-XXXXXX")

    def limited_to(self, mib: int) -> str:
        """Return a new cgroup. As under Slurm, the limit is on its parent."""
        job = self._create("memory")
        if self._version == 2:
            self.machine.shell(f"echo {mib}M >{job}/memory.max; echo +memory >{job}/cgroup.subtree_control")
        else:
            self.machine.shell(f"echo {mib}M >{job}/memory.limit_in_bytes")
        self.machine.shell(f"mkdir {job}/step")
        return f"{job}/step"

    def cpuset(self, memory_nodes: str) -> str:
        """Return a new cgroup that may use only these NUMA nodes."""
        job = self._create("cpuset")
        self.machine.shell(f"echo 0 >{job}/cpuset.cpus; echo {memory_nodes} >{job}/cpuset.mems")
        return job

    def used_mib(self, cgroup: str) -> int:
        name = "memory.current" if self._version == 2 else "memory.usage_in_bytes"
        return int(self.machine.read(f"{cgroup}/{name}")) // MIB

    def stat_mib(self, cgroup: str, counter: str) -> int:
        """Return a counter of memory.stat, by its name in version 2."""
        counters = dict(line.split() for line in self.machine.read(f"{cgroup}/memory.stat").splitlines())
        return int(counters[counter if self._version == 2 else counter.removeprefix("file_")]) // MIB
