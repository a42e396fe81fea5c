"""Test that frozen device tensors are not transferred again, and that writes to them are noticed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from baft_client.snapshot import frozen
from baftd.checkpoint.serialization.shard import CHUNK
from baftd.wire.messages import Skip
from scripts.harness.device.training import Tensor
from tests.support.device_job import DeviceJob

NewJob = Callable[..., DeviceJob]

TRAINED = (Tensor("adapter", 20_000), Tensor("moment", 12_288), Tensor("running_mean", 32, "volatile"))
FROZEN = (Tensor("base", 300_000, frozen=True), Tensor("embedding", 50_000, frozen=True))
TRAINED_BYTES = sum(tensor.nbytes for tensor in TRAINED)
WARM_UP = 10


def start(new_job: NewJob, tensors: tuple[Tensor, ...] = FROZEN, *, skip: str = "true", **options: Any) -> DeviceJob:
    settings = {"device_skip_frozen": skip, **options.pop("settings", {})} if skip else {}
    job = new_job((*tensors, *TRAINED), settings=settings, **options).start()
    job.train(WARM_UP)
    return job


def transferred(job: DeviceJob) -> int:
    """Snapshot one step and return the stable bytes that were enqueued."""
    job.train(1)
    return sum(job.session._layout.writer.device.latest.enqueued())


def write(job: DeviceJob, name: str, positions: slice) -> None:
    """Change a frozen tensor on the idle device, and expect the new bytes from the next snapshot on."""
    old, since = job.tensors[name], job.step + 1
    data = bytearray(old.contents(0))
    data[positions] = bytes(byte ^ 0xFF for byte in data[positions])

    class Written(Tensor):
        def contents(self, step: int) -> bytes:
            return bytes(data) if step >= since else old.contents(step)

    job.tensors[name] = Written(*old)
    job.sim.write(job.sources[name].address, bytes(data))


def skips(job: DeviceJob) -> list[str]:
    return [message.reason.partition(":")[0] for message in job.messages if isinstance(message, Skip)]


@pytest.mark.smoke
@pytest.mark.parametrize("mode", ["plain", "windows", "staged", "bounce"])
@pytest.mark.sample(3)
def test_frozen_tensors_stay_in_the_slots(new_job: NewJob, mode: str) -> None:
    options: dict[str, Any] = {
        "windows": {"windows": 2},
        "staged": {"settings": {"device_staging": "16 KiB"}},
        "bounce": {"refuse_pinning": True},
    }.get(mode, {})
    job = start(new_job, **options)
    if mode in ("windows", "staged"):
        job.set_plan(windows=[8192, 8192], staged=16384 if mode == "staged" else 0)
    before = job.session.counters.bytes_copied
    job.train(20)
    assert job.session.counters.bytes_copied - before >= 20 * TRAINED_BYTES
    assert job.session.counters.bytes_copied - before <= 1.2 * 20 * TRAINED_BYTES
    assert not skips(job)
    job.close()
    assert job.restore() == job.sealed[-1]


def test_a_new_version_or_unfreezing_is_copied_at_once(new_job: NewJob) -> None:
    job = start(new_job)
    write(job, "base", slice(7, 8))
    job.sources["base"].revision += 1
    assert transferred(job) >= 300_000
    job.train(WARM_UP)
    assert transferred(job) < 100_000
    job.sources["base"].frozen = False
    write(job, "base", slice(9, 10))
    assert all(transferred(job) >= 300_000 for _ in range(5))
    assert not skips(job)


def test_a_dense_untracked_write_drops_the_snapshots_in_flight(new_job: NewJob) -> None:
    job = start(new_job)
    job.session._skips._strict = True
    write(job, "base", slice(None))
    job.train(WARM_UP)
    assert set(skips(job)) == {"frozen_changed"}
    assert len(skips(job)) <= 3
    assert 300_000 <= transferred(job) < 400_000
    assert (job.session.counters.torn, job.session._snapshots.results.barrier_blocks) == (0, False)
    assert job.session._state.policy.unrepaired == ("frozen_tensor_changed",)


def test_a_tensor_that_is_always_written_sparsely_is_never_skipped(new_job: NewJob) -> None:
    job = new_job((*FROZEN, *TRAINED), settings={"device_skip_frozen": "true"}).start()
    for step in range(WARM_UP):
        write(job, "base", slice(101 + step, 102 + step))
        old = job.tensors["base"]
        assert transferred(job) >= old.nbytes
    assert not skips(job)


def test_the_rotation_finds_a_sparse_untracked_write(new_job: NewJob, monkeypatch: pytest.MonkeyPatch) -> None:
    job = start(new_job, (Tensor("base", CHUNK + 5000, frozen=True),))
    monkeypatch.setattr(frozen, "MAX_REFRESH_PERIOD", 4)
    write(job, "base", slice(CHUNK + 101, CHUNK + 102))
    for _ in range(5):
        job.train(1)
    assert skips(job) == ["frozen_changed"]
    job.wrong_steps.clear()  # the documented limit
    job.train(4)


def test_a_snapshot_that_finds_an_untracked_write_does_not_trust_its_skipped_tensors(new_job: NewJob) -> None:
    job = start(new_job)
    job.wait_for_slot()
    base = next(i for i, entry in enumerate(job.session._layout.writer.entries) if entry.name == "base")
    job.session._layout.writer.device._frozen._records[base].slots.clear()  # confirmed, but copied again
    for name in ("base", "embedding"):
        write(job, name, slice(101, 102))
    job.train(4)
    assert set(skips(job)) == {"frozen_changed"}
    assert not job.wrong_steps


def test_by_default_a_sparse_untracked_write_is_saved_at_once(new_job: NewJob) -> None:
    job = start(new_job, skip="")
    write(job, "base", slice(101, 102))
    assert transferred(job) >= 350_000
    assert (job.session.counters.bytes_unchanged, skips(job), list(job.wrong_steps)) == (0, [], [])


def test_an_audit_transfers_everything(new_job: NewJob) -> None:
    job = start(new_job, audit=1)
    write(job, "base", slice(101, 102))
    job.train(4)
    assert job.session.counters.bytes_unchanged == 0


@pytest.mark.parametrize("refuse_pinning", [False, True])
def test_a_generation_gap_pins_and_fills_the_slot_again(new_job: NewJob, refuse_pinning: bool) -> None:
    job = start(new_job, refuse_pinning=refuse_pinning)
    job.wait_for_slot()
    slot = job.session._layout.writer._slots[job.session._state.next_grant.slot]
    slot.view[:] = 0xEE
    slot._generation = -5
    assert transferred(job) >= 350_000
    assert job.session.device_counters.host_memory == ("bounce" if refuse_pinning else "pinned")
