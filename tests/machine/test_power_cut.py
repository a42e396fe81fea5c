"""Cut the power while shards are being written. One cut hits several daemons, each with a disk of its own."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from tests.machine.emulator import TIMEOUT, Context, Machine, wait_for
from tests.machine.guest.trainer import MIB, tag
from tests.machine.jobs import Job, start_daemon, verified_steps

pytestmark = [pytest.mark.full, pytest.mark.timeout(4 * TIMEOUT)]

STATE_MIB = 24
THROTTLED_RATE = 128 << 10
"""Bytes per second. A shard then takes minutes, and the cut comes after its first MiB."""


@dataclass(frozen=True)
class Disk:
    index: int
    file_system: str
    commits_journal: bool
    """Whether the journal is committed during the write, so that the partial file survives.

    Otherwise, only what baftd has synced survives.
    """

    @property
    def name(self) -> str:
        return f"vd{'cdef'[self.index]}"

    @property
    def path(self) -> str:
        return f"/mnt/{self.name}"

    @property
    def cgroup(self) -> str:
        return f"/sys/fs/cgroup/{self.name}"

    @property
    def context(self) -> Context:
        return Context(cgroups=[self.cgroup]).with_settings(
            durable_dir=f"{self.path}/durable",
            state_dir=f"{self.path}/state",
            run_dir=f"/run/{self.name}",
            shm_dir=f"/dev/shm/{self.name}",
            slots="2",
        )


DISKS = {
    "ext4": Disk(0, "ext4", commits_journal=False),
    "xfs": Disk(1, "xfs", commits_journal=False),
    "xfs-with-partial-file": Disk(2, "xfs", commits_journal=True),
}


def mount_disks(machine: Machine) -> None:
    """Mount the disks without periodic writeback, which could hide a missing fsync."""
    machine.shell("""
        modprobe xfs
        sysctl -w vm.dirty_writeback_centisecs=0 fs.xfs.xfssyncd_centisecs=360000
        mount -t cgroup2 cgroup2 /sys/fs/cgroup
        echo +io >/sys/fs/cgroup/cgroup.subtree_control
    """)
    for disk in DISKS.values():
        options = "commit=3600,noinit_itable,noauto_da_alloc" if disk.file_system == "ext4" else "defaults"
        machine.shell(f"""
            mkdir -p {disk.path} {disk.cgroup} /dev/shm/{disk.name}
            mount -t {disk.file_system} -o {options} /dev/{disk.name} {disk.path}
        """)


def bytes_written(machine: Machine, disk: Disk) -> int:
    return 512 * int(machine.read(f"/sys/block/{disk.name}/stat").split()[6])


def temporary_files(machine: Machine, disk: Disk) -> list[str]:
    return machine.shell(f"find {disk.path}/durable -type f -name '.tmp*.safetensors'").split()


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    """A machine that has rebooted. Each job had saved step 1, and was writing step 2."""
    with Machine(tmp_path_factory.mktemp("machine"), disks=len(DISKS)) as machine:
        for disk in DISKS.values():
            machine.shell(f"mkfs.{disk.file_system} -q /dev/{disk.name}")
        mount_disks(machine)
        jobs = {}
        for disk in DISKS.values():
            start_daemon(machine, disk.context)
            jobs[disk] = job = Job(machine, disk.context, mib=STATE_MIB)
            assert job.resume() == 0
            job.step_and_save("durable")
            job.step_and_save("memory")

        before = {disk: bytes_written(machine, disk) for disk in jobs}
        for disk, job in jobs.items():
            machine.shell(f"echo $(cat /sys/block/{disk.name}/dev) wbps={THROTTLED_RATE} >{disk.cgroup}/io.max")
            job.send("save", "durable")
        wait_for(lambda: all(bytes_written(machine, disk) > before[disk] + MIB for disk in jobs), "the writes to begin")
        for disk in jobs:
            assert temporary_files(machine, disk)
            if disk.commits_journal:
                machine.shell(f"dd if=/dev/zero of={disk.path}/synced count=1 conv=fsync")
            machine.shell(f"echo lost >{disk.path}/unsynced")
        machine.cut_power()

        machine.boot()
        mount_disks(machine)
        yield machine


@pytest.mark.parametrize("disk", DISKS.values(), ids=DISKS)
def test_the_job_resumes_from_the_last_saved_step(machine: Machine, disk: Disk) -> None:
    machine.shell(f"test ! -s {disk.path}/unsynced")
    elements_on_disk = machine.disks[disk.index].read_bytes().count(tag(step=2, rank=0).to_bytes(4, "little"))
    assert MIB / 2 < 8 * elements_on_disk < (STATE_MIB - 1) * MIB, "the cut did not fall in the middle of the shard"
    if disk.commits_journal:
        assert temporary_files(machine, disk)

    start_daemon(machine, disk.context)
    assert verified_steps(machine, disk.context) == {1}
    job = Job(machine, disk.context, mib=STATE_MIB)
    assert job.resume() == 1
    job.step_and_save("durable")
    assert verified_steps(machine, disk.context) == {1, 2}
    wait_for(lambda: not temporary_files(machine, disk), "the partial shard to be removed", pause=1)
    machine.kill_processes()
