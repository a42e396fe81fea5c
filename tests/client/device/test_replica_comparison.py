"""Two deduplicating ranks, each on a simulated device of its own, compare the tensors that only one of them saves."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import pytest

from baft_client.device import _reader
from baft_client.source import OutcomeKind
from baftd.errors import Degraded
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.device.simulator import Simulator
from scripts.harness.device.training import Tensor
from tests.support.device_job import TIMEOUT, DeviceJob

SIZES = {"model.a": 40_000, "model.b": 40_000, "model.mask": 3, "optim.0.a.momentum": 12_288, "model.empty": 0}
SAMPLED, UNSAMPLED = 0, 21


@pytest.fixture(scope="module")
def daemon():
    dirs = RunDirs()
    try:
        with Daemon(dirs, deduplicate="always", interval="4 steps", overhead_budget="0.0001 %") as started:
            yield started
    finally:
        dirs.close()


def on_both(ranks, work):
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(work, ranks))


@pytest.fixture
def pair(daemon, tmp_path, monkeypatch):
    monkeypatch.setattr(_reader, "BUFFER_BYTES", 50_000)

    @contextmanager
    def start(vendor="cuda", expose_stream=True, **config):
        with Simulator(**config) as sim:
            with ExitStack() as stack:
                ranks = []
                for rank in range(2):
                    tensors = [Tensor(name, nbytes, device=rank) for name, nbytes in SIZES.items()]
                    tensors.append(Tensor("model.host", 64, device=None))
                    options = {"name": tmp_path.name, "rank": rank, "world": 2, "expose_stream": expose_stream}
                    job = stack.enter_context(DeviceJob(daemon, sim, vendor, tensors, **options))
                    job.is_correct = lambda seal: True  # it does not know slices, or the bytes that `flip` changes
                    job.session.collectives_ok = lambda: True
                    for one in job.sources.values():
                        one.entry = replace(one.entry, global_shape=one.entry.shape, ranges=((0, one.entry.nbytes),))
                    ranks.append(job)
                stack.callback(sim.release)
                on_both(ranks, lambda job: job.resume())
                yield sim, ranks
            sim.assert_clean()

    return start


def flip(job, name, offset):
    job.sim.drain()
    address = job.sources[name].address + offset
    job.sim.write(address, bytes([job.sim.read(address, 1)[0] ^ 1]))


def save_next_step(job):
    job.next_step()
    job.boundary(force=True)
    return job.session.save(durable=False).step


def reach_sampling(ranks):
    assert on_both(ranks, save_next_step) == [1, 1]
    wait_until(lambda: all(job.session._state.comparison for job in ranks), "the first comparison", timeout=TIMEOUT)


def expect(ranks, step, tensor):
    if tensor is None:
        assert [job.session.save(durable=False).step for job in ranks] == [step] * 2
    else:
        with pytest.raises(Degraded, match=f"'{tensor}' differ between ranks 0 and 1 at step {step}"):
            ranks[0].session.save(durable=False)


@pytest.mark.parametrize(
    "options",
    [{}, {"vendor": "ascend", "expose_stream": False}, {"refuse_pinning": True, "refuse_host_alloc": True}],
    ids=["stream", "no_stream", "pageable"],
)
def test_a_requested_snapshot_compares_all_bytes(pair, options):
    with pair(**options) as (_, ranks):
        flip(ranks[1], "optim.0.a.momentum", UNSAMPLED)
        reach_sampling(ranks)
        for job in ranks:
            saved = {entry.name for entry in job.session._layout.writer.entries}
            assert "optim.0.a.momentum" in saved
            assert len(saved & {"model.a", "model.b"}) == 1
        flip(ranks[1], "model.b", UNSAMPLED)
        with pytest.raises(Degraded, match=r"'model\.b' differ between ranks 0 and 1 at step 2\. A NaN on one"):
            on_both(ranks, save_next_step)


@pytest.mark.parametrize("tensor", [None, "model.a", "model.b"])
def test_samples_are_taken_without_waiting_for_the_device(pair, tensor):
    with pair() as (sim, ranks):
        reach_sampling(ranks)
        if tensor:
            flip(ranks[1], tensor, SAMPLED)
        for job in ranks:
            ticket = sim.hold(job.streams[job.session.rank])
            assert [job.run_step().kind for _ in range(3)][-1] is OutcomeKind.BEGAN
            job.fence()
            sim.release(ticket)
        expect(ranks, 4, tensor)


@pytest.mark.parametrize(("tensor", "offset"), [(None, SAMPLED), ("model.a", SAMPLED), ("model.a", UNSAMPLED)])
def test_a_promotion_compares_behind_a_stuck_compute_stream(pair, tensor, offset):
    with pair() as (sim, ranks):
        reach_sampling(ranks)
        if tensor:
            flip(ranks[1], tensor, offset)
        for job in ranks:
            if offset == UNSAMPLED:
                job.session._state.comparison = None  # as if this were the plan's first snapshot
            assert job.run_step().kind is OutcomeKind.NOT_DUE
            sim.hold(job.streams[job.session.rank])
        assert on_both(ranks, lambda job: job.session.save_standby()) == [True, True]
        expect(ranks, 2, tensor)
