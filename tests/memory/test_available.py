"""Available memory and the trainers' peaks, on made-up /proc and /sys trees. Sizes are in MiB."""

from __future__ import annotations

import mmap
from dataclasses import replace
from pathlib import Path

import pytest

from baftd.errors import NoRoom
from baftd.memory import preflight
from baftd.memory.kernel import Kernel
from baftd.memory.peaks import HOST, NUMA, PeakTracker, Trainer

MIB = 1 << 20
RANK = Trainer("job", "first", 0, 100)


class Host:
    """A host on which the daemon runs in the cgroup /job/step."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.kernel = Kernel(*(str(root / name) for name in ("proc", "cgroup", "node", "dax")))
        self.trainers = [RANK]
        self.peaks = PeakTracker(self.kernel)
        self.peaks.trainers = lambda: self.trainers
        self.write("proc/self/cgroup", "0::/job/step")
        self.table("proc/meminfo", {"MemTotal": 9000, "MemAvailable": 8000})

    def write(self, path: str, *lines: object) -> None:
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text("".join(f"{line}\n" for line in lines))

    def table(self, path: str, sizes: dict[str, int], prefix: str = "") -> None:
        self.write(path, *(f"{prefix}{name}:\t {size * 1024} kB" for name, size in sizes.items()))

    def cgroup(self, path: str, files: dict[str, int], **stat: int) -> None:
        for name, size in files.items():
            self.write(f"cgroup/{path}/memory.{name}", size * MIB)
        self.write(f"cgroup/{path}/memory.stat", *(f"{name} {size * MIB}" for name, size in stat.items()))

    def process(self, anonymous: int, mapped: int, peak: int, *, pid: int = 100, cgroup: str = "0::/job/step") -> None:
        self.table(f"proc/{pid}/status", {"VmHWM": peak, "RssAnon": anonymous, "RssFile": 1, "RssShmem": mapped - 1})
        self.write(f"proc/{pid}/cgroup", cgroup)

    def numa(self, cpuset: str, policy: str) -> None:
        """Add three nodes, with 100, 200 and 300 MiB available."""
        self.write("node/has_memory", "0-2")
        self.write("proc/self/status", f"Mems_allowed_list:\t{cpuset}")
        self.write("proc/self/numa_maps", f"00400000 {policy} file=/usr/bin/python3 mapped=31 N0=31")
        pages, zones = MIB // mmap.PAGESIZE, []
        for node in range(3):
            sizes = {"MemTotal": 3000, "MemFree": 80 + 100 * node, "Active(file)": 30, "Inactive(file)": 10, "Dirty": 5}
            self.table(f"node/node{node}/meminfo", sizes, f"Node {node} ")
            for name, managed, protection in (("DMA", 10, 50), ("Normal", 2990, 0)):
                zones += [f"Node {node}, zone {name}", f"  high     {5 * pages}", f"  managed  {managed * pages}"]
                zones += [f"  protection: (0, {protection * pages})", "  pagesets", "    high:  378"]
        self.write("proc/zoneinfo", *zones)

    def movable_node(self, cpuset: str = "0-3") -> None:
        """Add to those three a node without CPUs that has 5,000 MiB free, like a GPU in its driver's NUMA mode."""
        self.numa(cpuset, "default")
        for name, nodes in (("has_memory", "0-3"), ("has_cpu", "0-1"), ("has_normal_memory", "0-2")):
            self.write(f"node/{name}", nodes)
        self.table("node/node3/meminfo", {"MemTotal": 6000, "MemFree": 5000}, "Node 3 ")
        self.table("proc/meminfo", {"MemTotal": 15000, "MemAvailable": 5600})

    def read(self) -> preflight.MemoryLimits:
        return replace(preflight.read(self.root, **vars(self.kernel)), fs_free=1 << 40)

    def available(self) -> float:
        return preflight.available(self.read()) / MIB

    def margin(self, scope: str = "/job") -> float:
        return self.peaks.sample()[scope] / MIB

    def margin_at(self, anonymous: int, used: int = 500, peak: int = 500) -> float:
        self.cgroup("job", {"max": 1000, "current": used, "peak": peak}, anon=anonymous)
        return self.margin()


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


@pytest.mark.parametrize(
    ("stat", "expected"),
    [
        ({"file": 300, "active_file": 290, "inactive_file": 10}, 310),
        ({"file": 300, "inactive_file": 300, "file_dirty": 200, "file_writeback": 50}, 60),
        ({"file": 300, "shmem": 200, "inactive_anon": 200, "unevictable": 100}, 10),
        ({"slab_reclaimable": 100, "slab_unreclaimable": 100}, 60),
        ({"file_dirty": 50}, 10),
        ({"active_file": 500}, 400),  # the statistics lag behind
    ],
)
def test_only_clean_cache_is_available(host: Host, stat: dict[str, int], expected: int) -> None:
    host.cgroup("job", {"max": 400, "current": 390}, **stat)
    assert host.available() == expected


def test_a_sibling_fills_the_parent(host: Host) -> None:
    host.cgroup("job/step", {"max": 400, "current": 100}, active_file=50)
    host.cgroup("job", {"max": 1000, "current": 990}, active_file=60)
    assert host.available() == 70


def test_version_1_with_swap(host: Host) -> None:
    host.write("proc/self/cgroup", "4:memory:/job/step", "0::/")
    stat = {"active_file": 1, "total_active_file": 200, "total_dirty": 30, "total_writeback": 20, "total_swap": 60}
    host.cgroup("memory/job", {"limit_in_bytes": 400, "usage_in_bytes": 300}, **stat)
    assert host.available() == 250
    host.cgroup("memory/job", {"memsw.limit_in_bytes": 400}, **stat)
    assert host.available() == 190


def test_version_1_in_a_container_whose_parent_has_the_limit(host: Host) -> None:
    host.write("proc/self/cgroup", "4:memory:/pod/daemon", "0::/")
    host.cgroup("memory", {"limit_in_bytes": 1 << 42, "usage_in_bytes": 100}, hierarchical_memory_limit=400)
    assert host.available() == 300
    for container in ("daemon", "trainer"):
        host.process(1, 1, 2, cgroup=f"4:memory:/pod/{container}\n0::/")
        assert host.kernel.is_charged_to(100, *host.kernel.cgroups()) == (container == "daemon")


@pytest.mark.parametrize(
    ("cpuset", "policy", "mount", "expected"),
    [
        ("0-2", "default", "rw", 8000),
        ("0-2", "bind:0-2", "rw", 8000),
        ("0-2", "prefer (many):0-1", "rw", 8000),
        ("0-2", "interleave:0-1", "rw", 8000),
        ("0-2", "bind:0,2", "rw", 400),
        ("1-2", "prefer:1", "rw", 500),
        ("1-2", "bind=static:0-1", "rw", 200),
        ("0-2", "bind:1", "rw,mpol=bind:0,2,noswap", 400),
        ("0-2", "bind:1", "rw,mpol=local", 8000),
    ],
)
def test_bindings(host: Host, cpuset: str, policy: str, mount: str, expected: int) -> None:
    host.numa(cpuset, policy)
    host.write("proc/self/mounts", f"shm / tmpfs {mount} 0 0")
    assert host.available() == expected


def test_a_binding_is_named_and_bounds_private_buffers(host: Host) -> None:
    host.numa("0-2", "bind:0")
    with pytest.raises(NoRoom, match=r"NUMA node 0, .*: 100 MiB available"):
        preflight.check(host.root, own=101 * MIB, readings=host.read())
    assert preflight.available_private(host.read(), host=False) == 100 * MIB


@pytest.mark.parametrize(("cpuset", "expected"), [("0-3", 600), ("0-2", 600), ("0,3", 100)])
def test_gpu_memory_is_not_available(host: Host, cpuset: str, expected: int) -> None:
    host.movable_node(cpuset)
    assert host.available() == expected
    assert preflight.available_private(host.read()) == expected * MIB


def test_a_refusal_says_that_gpu_memory_is_left_out(host: Host) -> None:
    host.movable_node()
    with pytest.raises(NoRoom, match=r"8.79 GiB total \(without GPU memory\): 600 MiB available"):
        preflight.check(host.root, own=601 * MIB, readings=host.read())


def test_a_container_s_own_meminfo_still_counts_beside_a_gpu(host: Host) -> None:
    host.movable_node()
    host.table("proc/meminfo", {"MemTotal": 500, "MemAvailable": 400})
    assert host.available() == 400


def test_a_memory_expander_is_available(host: Host) -> None:
    host.movable_node()
    host.write("dax/dax0.0/target_node", 3)
    assert host.available() == 5600


def test_samples_cover_processes_that_the_daemon_cannot_see(host: Host) -> None:
    host.trainers = [replace(RANK, pid=None)]
    assert [host.margin_at(used) for used in (100, 300, 100, 250)] == [0, 0, 200, 50]
    assert preflight.available(replace(host.read(), peak_margins=host.peaks.sample())) == 450 * MIB


def test_each_scope_has_its_own_peak(host: Host) -> None:
    host.numa("0", "default")
    for used in (300, 100):
        host.table("proc/meminfo", {"AnonPages": 2 * used})
        host.table("node/node0/meminfo", {"AnonPages": used}, "Node 0 ")
        host.margin_at(100)
    assert [host.margin(scope) for scope in (HOST, NUMA, "/job")] == [400, 200, 0]


@pytest.mark.parametrize(
    ("mapped", "mark", "cgroup_peak", "expected"),
    [
        pytest.param(50, 225, 500, 75, id="brief peak"),
        pytest.param(150, 250, 575, 75, id="brief peak, then a slot is mapped"),
        pytest.param(150, 250, 500, 0, id="a slot is mapped"),
        pytest.param(1, 150, 500, 0, id="a slot is released"),
        pytest.param(50, 150, 1000, 0, id="page cache comes and goes"),
    ],
)
def test_between_two_samples(host: Host, mapped: int, mark: int, cgroup_peak: int, expected: int) -> None:
    host.process(100, 50, 150)
    assert host.margin_at(100) == 0
    host.process(100, mapped, mark)
    assert host.margin_at(100, peak=cgroup_peak) == expected
    assert host.margin() == expected


def test_loading_the_model_is_no_peak(host: Host) -> None:
    host.process(100, 50, 900)
    assert host.margin_at(100, peak=1000) == host.margin() == 0


def test_brief_peaks_add_up_where_the_ranks_are_charged(host: Host) -> None:
    paths = ["/job/step", "/job/other", "/job2", "/../job"]
    host.trainers = [replace(RANK, rank=rank, pid=100 + rank) for rank in range(len(paths))]
    for mark in (150, 160):
        for rank, path in enumerate(paths):
            host.process(100, 50, mark, pid=100 + rank, cgroup=f"0::{path}")
        host.margin_at(200)
    assert (host.margin(), host.margin(HOST)) == (20, 40)


def test_a_peak_lasts_for_one_more_attempt(host: Host) -> None:
    host.margin_at(300)
    host.trainers = []
    assert host.margin_at(0) == 0
    for attempt_id, expected in (("second", 200), ("third", 0)):
        host.trainers = [replace(RANK, attempt_id=attempt_id)]
        assert host.margin_at(100) == expected
    host.peaks.forget("job")
    assert host.margin_at(50) == 0
