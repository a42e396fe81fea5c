"""Pinning, audits and bounce buffers of a state that counts as large, with the real runtimes and a real daemon."""

import ctypes
import threading
from contextlib import ExitStack
from unittest.mock import MagicMock, patch

import pytest

from baft_client import _parallel
from baft_client.device import host_memory
from baft_client.device.interface import SlotMemory
from baft_client.device.runtime import DeviceRuntime
from baft_client.snapshot import device_shard
from baft_client.snapshot._pinner import SlotPinner
from baft_client.source import OutcomeKind
from baftd.checkpoint.serialization.shard import CHUNK
from baftd.errors import Degraded, NoRoom
from baftd.memory.budget import MemoryBudget, PrivateMemory
from baftd.memory.slot_file import SlotFile
from scripts.harness.daemon import wait_until
from scripts.harness.device.simulator import Simulator
from scripts.harness.device.training import Tensor
from tests.support.device_job import TIMEOUT, DeviceJob

PIECE = 64 << 10
TENSORS = (Tensor("weight", 200_000), Tensor("bias", 100), Tensor("running_mean", 70_000, "volatile"))


@pytest.fixture(autouse=True)
def large(monkeypatch):
    monkeypatch.setattr(device_shard, "SMALL_BYTES", 0)
    monkeypatch.setattr(host_memory, "PIN_BYTES", PIECE)
    monkeypatch.setattr(_parallel, "PIECE_BYTES", PIECE)


def hold(monkeypatch, owner, name):
    """Make a function wait for the returned event, which the training thread must never do."""
    proceed, real = threading.Event(), getattr(owner, name)

    def held(*args):
        assert proceed.is_set() or threading.current_thread() is not threading.main_thread()
        assert proceed.wait(TIMEOUT)
        return real(*args)

    monkeypatch.setattr(owner, name, held)
    return proceed


def wait_until_pinned(job):
    wait_until(lambda: not job.session._layout.pinner.unpinned, "the pinning of all slots")


def finish(job, sealed):
    job.complete()
    job.close()
    job.sim.assert_clean()
    with patch.object(_parallel, "PIECE_BYTES", CHUNK):  # a restore verifies whole chunks
        assert (job.sealed, job.restore()) == (sealed, sealed[-1])


@pytest.mark.parametrize("refuse_pinning", [False, True])
def test_only_forced_snapshots_wait_for_pinning(new_job, monkeypatch, refuse_pinning):
    proceed = hold(monkeypatch, DeviceRuntime, "register_host")
    job = new_job(TENSORS, windows=2, refuse_pinning=refuse_pinning, settings={"device_staging": "1 MiB"})
    job.resume()
    assert [job.run_step().code for _ in range(2)] == ["pinning", "pinning"]
    proceed.set()
    job.set_plan(further=50_000, staged=80_000)
    job.train(3)
    finish(job, [2, 3, 4])


def test_slots_are_pinned_before_the_first_step_and_only_once(new_job):
    job = new_job(TENSORS)
    job.resume()
    job.session.prepare(list(job.sources.values()), {})
    wait_until_pinned(job)
    job.sim.clear_trace()
    assert job.run_step().kind is OutcomeKind.BEGAN
    job.next_step()
    job.train(5)
    assert not [call for call in job.sim.calls() if "register" in call.lower()]
    finish(job, [1, 2, 3, 4, 5, 6])


def test_a_driver_that_gives_up_within_a_slot_leaves_nothing_half_pinned(new_job, vendor):
    job = new_job(TENSORS)
    job.sim.fail(2, function={"cuda": "cudaHostRegister", "ascend": "aclrtHostRegisterV2"}[vendor])
    job.start()
    assert (job.session.device_counters.host_memory, job.sim.state().registered) == ("bounce", 0)
    finish(job, [1])


@pytest.mark.parametrize(("grants", "pins"), [([2, 3, 3, 4], 1), ([3], 2), ([2, 4], 2), ([2, 3, 1], 2)])
def test_a_slot_is_pinned_again_if_its_pages_may_have_been_replaced(tmp_path, grants, pins):
    runtime, pinned = MagicMock(), threading.Event()
    with SlotFile.create(tmp_path / "0", 4096) as file, SlotFile.create(tmp_path / "1", PIECE, sparse=True) as sparse:
        memory = host_memory.HostMemory(runtime, range(4096), MagicMock())
        pinner = SlotPinner(memory, {0: file, 1: sparse})
        pinner.start(pinned.set, memory.reserve)
        assert pinned.wait(TIMEOUT)
        for generation in grants:
            pinner.wait(0, generation)
            pinner.on_grant(0, generation - 1)  # a late duplicate
        pinner.close()
    assert (runtime.register_host.call_count, runtime.unregister_host.call_count) == (pins, pins - 1)
    assert pinner.unpinned == [1]


@pytest.mark.parametrize("writes", [False, True])
def test_training_continues_while_an_audit_hashes(new_job, monkeypatch, writes):
    job = new_job(TENSORS, windows=1, audit=-1).start()
    job.set_plan()
    wait_until_pinned(job)
    proceed, address = hold(monkeypatch, device_shard, "_map_pieces"), job.sources["weight"].address + 7
    for step in (2, 3, 4):
        job.wait_for_slot()
        assert job.boundary().kind is OutcomeKind.BEGAN
        if writes:
            job.sim.launch(job.streams[0], increment=(address, 1))  # too small for the samples
        job.forward()
        proceed.set()
        if step == 2:
            job.session._snapshots.snapshot.device_reference.result(TIMEOUT)
            proceed.clear()  # step 3 starts before the comparison
        job.fence()
        job.sim.launch(job.streams[0], write=(address, job.expected(step)["weight"][7:8]))
        job.update()
        if step == 3:
            job.complete()
    finish(job, [1, 4] if writes else [1, 2, 3, 4])


def test_an_audit_notices_a_page_that_never_arrives(new_job, monkeypatch):
    job = new_job(TENSORS, audit=-1).start()
    wait_until_pinned(job)
    assert job.boundary().kind is OutcomeKind.BEGAN
    runtime = job.devices[0].runtime

    def lose_a_page(copies, *args):
        copies[2] -= 4096
        DeviceRuntime.enqueue(runtime, copies, *args)

    monkeypatch.setattr(runtime, "enqueue", lose_a_page)
    job.complete()
    assert (job.sealed, job.session.counters.torn) == ([1], 1)


@pytest.mark.slow
def test_bounce_buffers_count_toward_memory_limit(daemon):
    daemon.more.update(memory_limit="50 MiB", slots="2")  # four slots of 9 MiB and one buffer of 8 MiB
    daemon.restart()
    with Simulator(refuse_pinning=True) as sim, ExitStack() as stack:

        def start():
            return stack.enter_context(DeviceJob(daemon, sim, "ascend", [Tensor("weight", 8 << 20)])).start().session

        first = start()
        daemon.restart()
        wait_until(lambda: first.counters.reconnects, "the reconnect")
        assert [one.device_counters.host_memory for one in (first, start())] == ["bounce", "pageable"]


def test_a_reservation_counts_before_it_is_allocated_and_until_its_rank_ends(monkeypatch):
    limits = host_memory.preflight.MemoryLimits("/", 10, 10, "tmpfs", 200, 200)
    monkeypatch.setattr(host_memory.preflight, "read", lambda path: limits)
    budget, held = MemoryBudget(MagicMock()), MagicMock(return_value=True)
    for rank in range(4):
        budget.reserve_private(rank, PrivateMemory(0, 48, held))
    with pytest.raises(NoRoom, match="leave 8 B"):
        budget.reserve_private(4, PrivateMemory(0, 48, held))
    assert budget.available() == 8
    held.return_value = False
    assert budget.available() == 10


def test_ranks_take_turns_while_the_daemon_is_unreachable(monkeypatch):
    buffers, runtime, together = [], MagicMock(), threading.Barrier(8, timeout=TIMEOUT)
    first_read = threading.local()

    def read(path):
        limits = host_memory.preflight.MemoryLimits("/", 10, 10, "tmpfs", 200, 200 - 48 * len(buffers))
        if not vars(first_read):
            first_read.done = together.wait()
        return limits

    def allocate(nbytes):
        buffers.append(ctypes.create_string_buffer(nbytes))
        return ctypes.addressof(buffers[-1])

    monkeypatch.setattr(host_memory.preflight, "read", read)
    runtime.register_host.side_effect, runtime.allocate_host = Degraded("refused."), allocate
    ranks = [host_memory.HostMemory(runtime, range(48), MagicMock()) for _ in range(8)]
    _parallel.map_parallel(lambda rank: rank.pin(SlotMemory(4096, 48), replaced=False), ranks, 8 * PIECE, 8)
    assert sorted(rank.kind for rank in ranks) == ["bounce", *["pageable"] * 7]
