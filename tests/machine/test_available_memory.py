"""Check baftd's memory accounting against a real kernel. Daemon and trainer share their limits."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from dataclasses import replace

import pytest

from tests.machine.cgroups import Cgroups
from tests.machine.emulator import TIMEOUT, Context, Machine, wait_for
from tests.machine.guest.trainer import JOB, MIB
from tests.machine.jobs import Job, diagnose, query, start_daemon

pytestmark = [pytest.mark.full, pytest.mark.timeout(4 * TIMEOUT)]

STATE_MIB = 32
LIMIT_MIB = 256
RESERVE_MIB = 16
SMALL_NODE = "1"
SMALL_NODE_MIB = 256
UNLIMITED = Context().with_settings(durable_dir="/data/durable", state_dir="/tmp/state", interval="1 step")


@pytest.fixture(scope="module", params=[1, 2], ids=["v1", "v2"])
def cgroups(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cgroups]:
    with Machine(tmp_path_factory.mktemp("machine"), node_mib=(1280, SMALL_NODE_MIB), disks=1) as machine:
        machine.shell("mkdir /data; mkfs.ext4 -q /dev/vdc; mount /dev/vdc /data")
        machine.shell("sysctl -w vm.dirty_writeback_centisecs=0 vm.dirty_ratio=90 vm.dirty_background_ratio=80")
        yield Cgroups(machine, request.param)


@pytest.fixture
def machine(cgroups: Cgroups) -> Iterator[Machine]:
    yield cgroups.machine
    cgroups.machine.kill_processes()
    cgroups.machine.shell("rm -rf /data/* /dev/shm/* /tmp/state; dmesg -c")


def oom_kills(machine: Machine) -> list[str]:
    """Return the kernel's reports of OOM kills during this test."""
    return [line for line in machine.shell("dmesg").splitlines() if "oom-kill:" in line]


def assert_does_not_fit(machine: Machine, job: Job, mib: int, constraint: str) -> None:
    """Show that nothing was killed so far, and that the kernel kills the trainer if `mib` more are used."""
    assert oom_kills(machine) == []
    job.send("evaluate", mib)
    assert job.ranks[0].wait() == -signal.SIGKILL
    assert f"constraint=CONSTRAINT_{constraint}," in oom_kills(machine)[0]


def assert_trains_without_slots(job: Job) -> None:
    assert job.call("step") == 1
    assert "not enough shared memory" in job.call("save", "memory")
    assert job.call("step") == 2


def fill_page_cache(cgroups: Cgroups, cgroup: str, job: Job) -> None:
    """Make the trainer read data twice, until no slot fits unless the kernel evicts active pages."""
    path = cgroups.machine.shell("mktemp -p /data")
    cgroups.machine.shell(f"truncate -s {LIMIT_MIB - cgroups.used_mib(cgroup) - 8}M {path}")
    job.call("read", path)
    job.call("read", path)
    assert LIMIT_MIB - cgroups.used_mib(cgroup) + cgroups.stat_mib(cgroup, "inactive_file") < STATE_MIB
    assert cgroups.stat_mib(cgroup, "active_file") > 3 * STATE_MIB


def started_job(machine: Machine, context: Context, mib: int = STATE_MIB) -> Job:
    start_daemon(machine, context)
    job = Job(machine, context, mib=mib)
    assert job.resume() == 0
    return job


def test_a_job_saves_and_resumes_although_page_cache_fills_its_cgroup(machine: Machine, cgroups: Cgroups) -> None:
    cgroup = cgroups.limited_to(LIMIT_MIB)
    context = replace(UNLIMITED, cgroups=[cgroup])
    job = started_job(machine, context)
    fill_page_cache(cgroups, cgroup, job)
    job.step_and_save("durable")

    machine.kill_processes()
    machine.shell("rm -r /dev/shm/* /data/tmp.*")
    start_daemon(machine, context)
    job = Job(machine, context, mib=STATE_MIB)
    job.call("evaluate", 1)  # the state has been allocated when this returns
    fill_page_cache(cgroups, cgroup, job)
    assert job.resume() == 1
    job.step_and_save("durable")
    assert oom_kills(machine) == []


@pytest.mark.parametrize("counter", ["shmem", "unevictable"], ids=["shared", "locked"])
def test_cache_that_cannot_be_evicted_is_not_available(machine: Machine, cgroups: Cgroups, counter: str) -> None:
    cgroup = cgroups.limited_to(LIMIT_MIB)
    context = replace(UNLIMITED, cgroups=[cgroup])
    job = started_job(machine, context)
    size = LIMIT_MIB - cgroups.used_mib(cgroup) - STATE_MIB
    if counter == "shmem":
        machine.run(context, "fallocate", "-l", f"{size}M", "/dev/shm/dataset")
    else:
        machine.shell(f"truncate -s {size}M /data/dataset")
        job.call("lock", "/data/dataset")
    assert cgroups.stat_mib(cgroup, counter) > 3 * STATE_MIB

    assert_trains_without_slots(job)
    assert_does_not_fit(machine, job, 2 * STATE_MIB, "MEMCG")


def available_mib(machine: Machine) -> float:
    return query(machine, UNLIMITED, "status")["available_memory"] / MIB


def test_dirty_pages_are_available_only_after_writeback(machine: Machine, cgroups: Cgroups) -> None:
    cgroup = cgroups.limited_to(LIMIT_MIB)
    context = replace(UNLIMITED, cgroups=[cgroup])
    start_daemon(machine, context)
    machine.run(context, "dd", "if=/dev/zero", "of=/data/output", "bs=1M", "count=48")
    machine.shell("sleep 3")  # the kernel updates memory.stat every 2 s
    while_dirty = available_mib(machine)
    assert cgroups.stat_mib(cgroup, "file_dirty") >= 47

    machine.shell("sync; sleep 3")
    assert available_mib(machine) - while_dirty == pytest.approx(48, abs=4)


def test_status_plan_and_doctor_report_what_the_kernel_grants(machine: Machine, cgroups: Cgroups) -> None:
    cgroup = cgroups.limited_to(LIMIT_MIB)
    job = started_job(machine, replace(UNLIMITED, cgroups=[cgroup]).with_settings(slots="2"))
    fill_page_cache(cgroups, cgroup, job)
    job.step_and_save("memory")
    job.step_and_save("memory")

    # The commands run outside the cgroup, as an operator's do.
    available = available_mib(machine)
    planned = query(machine, UNLIMITED, "plan", "--job", JOB)["memory"]["limit"] / MIB
    assert planned - cgroups.stat_mib(cgroup, "shmem") == pytest.approx(available, abs=4)
    *_, number, unit = diagnose(machine, UNLIMITED)["free for slots"].split()
    assert (float(number), unit) == (pytest.approx(available, abs=4), "MiB")
    job.call("evaluate", int(available))
    assert_does_not_fit(machine, job, int(available) + 2 * RESERVE_MIB, "MEMCG")


def allocated_slots(machine: Machine) -> int:
    blocks = machine.shell("stat -c %b /dev/shm/baftd-*/*/*.slot-*").split()
    return sum(512 * int(count) >= STATE_MIB * MIB for count in blocks)


def train_during_a_stuck_durable_write(machine: Machine, job: Job) -> None:
    """Keep a slot busy, so that the daemon wants another."""
    machine.shell("fsfreeze --freeze /data")
    try:
        for _ in range(6):
            job.call("step")
            machine.shell("sleep 1")  # time for the daemon to add a slot, by the machine's clock
    finally:
        machine.shell("fsfreeze --unfreeze /data")


def test_optional_slots_leave_room_for_the_trainers_peak(machine: Machine, cgroups: Cgroups) -> None:
    cgroup = cgroups.limited_to(LIMIT_MIB)
    job = started_job(machine, replace(UNLIMITED, cgroups=[cgroup]).with_settings(durable_every="2 steps"))
    job.step_and_save("memory")
    wait_for(lambda: allocated_slots(machine) == 2, "the required slots")
    evaluation_mib = LIMIT_MIB - cgroups.used_mib(cgroup) - STATE_MIB // 2
    assert evaluation_mib > 2 * STATE_MIB, "another slot must fit between evaluations"
    job.call("evaluate", evaluation_mib)

    train_during_a_stuck_durable_write(machine, job)
    job.call("evaluate", evaluation_mib)
    assert allocated_slots(machine) == 2
    assert_does_not_fit(machine, job, evaluation_mib + STATE_MIB, "MEMCG")


def test_page_cache_does_not_count_as_a_peak(machine: Machine, cgroups: Cgroups) -> None:
    cgroup = cgroups.limited_to(LIMIT_MIB)
    job = started_job(machine, replace(UNLIMITED, cgroups=[cgroup]).with_settings(durable_every="2 steps"))
    fill_page_cache(cgroups, cgroup, job)
    job.step_and_save("memory")

    train_during_a_stuck_durable_write(machine, job)
    assert allocated_slots(machine) > 2
    assert oom_kills(machine) == []


def test_a_peak_does_not_refuse_the_required_slots(machine: Machine, cgroups: Cgroups) -> None:
    cgroup = cgroups.limited_to(LIMIT_MIB)
    job = started_job(machine, replace(UNLIMITED, cgroups=[cgroup]))
    machine.shell("sleep 2")  # the daemon measures peaks from its first sample on
    evaluation_mib = LIMIT_MIB - cgroups.used_mib(cgroup) - STATE_MIB // 2
    job.call("evaluate", evaluation_mib)

    job.step_and_save("memory")
    job.step_and_save("durable")
    assert_does_not_fit(machine, job, evaluation_mib, "MEMCG")


@pytest.mark.parametrize("constraint", ["MEMORY_POLICY", "CPUSET"], ids=["membind", "cpuset"])
def test_slots_must_fit_into_the_allowed_numa_nodes(machine: Machine, cgroups: Cgroups, constraint: str) -> None:
    if constraint == "CPUSET":
        context = replace(UNLIMITED, cgroups=[cgroups.cpuset(SMALL_NODE)])
    else:
        context = replace(UNLIMITED, memory_nodes=SMALL_NODE)
    large_state_mib = SMALL_NODE_MIB // 3
    job = started_job(machine, context, large_state_mib)
    assert_trains_without_slots(job)
    assert_does_not_fit(machine, job, 2 * large_state_mib, constraint)

    smaller_job = Job(machine, context, mib=STATE_MIB // 2)
    assert smaller_job.resume() == 0
    smaller_job.step_and_save("durable")
