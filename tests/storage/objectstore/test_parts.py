"""The size of upload parts, and the limit on their buffers."""

import pytest

from baftd.errors import Degraded
from baftd.storage.objectstore.parts import BUFFER_BYTES, MIB, BufferBudget, plan_parts

GIB = 1 << 30


@pytest.mark.parametrize(
    ("length", "world", "mebibytes"),
    [(11 * GIB, 8, 8), (11 * GIB, 256, 16), (11 * GIB, 16384, 32), (96 * MIB, 16384, 12), (1000 * GIB, 1, 114)],
)
def test_parts_grow_with_the_shard_and_the_job_within_the_same_memory(length, world, mebibytes):
    plan = plan_parts(length, world)
    assert plan.size == mebibytes * MIB
    assert length / plan.size < 10_000
    assert plan.concurrency * plan.size < plan.buffer_bytes <= BUFFER_BYTES


def test_an_upload_waits_until_its_buffers_fit():
    def refuse_to_wait():
        raise Degraded("canceled")

    budget, half = BufferBudget(), BUFFER_BYTES // 2
    with budget.reserve(half, MIB, refuse_to_wait), budget.reserve(half, MIB, refuse_to_wait):  # noqa: SIM117
        with pytest.raises(Degraded), budget.reserve(1, 1, refuse_to_wait):
            pytest.fail("the budget was exceeded")
    with budget.reserve(2 * BUFFER_BYTES, MIB, refuse_to_wait):  # alone
        pass
