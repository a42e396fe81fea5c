"""A training script on the real `Session`. Its state tells which attempt computed which step."""

import ctypes
from functools import partial

import numpy as np

from baft_client.device.blocking import BlockingLayoutCopier
from baft_client.device.copier import StreamCopier
from baft_client.engine.base import EngineHooks
from baft_client.session import Session
from baft_client.source import Source, SourceTable
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.errors import BaftError, NothingRestorable
from baftd.wire.messages import DeviceInfo
from tests.site.hardware import PIECE, use_memory
from tests.site.kernel import kernel
from tests.site.spec import JOB

UPDATE_SHARE = 0.1


class CollectiveFailed(Exception):
    pass


def weights(spec, attempt, step, rank):
    first = attempt << 52 | step << 32 | (0 if spec.data_parallel else rank) << 20
    return np.arange(first, first + spec.shard_bytes // 8, dtype=np.int64).reshape(-1, PIECE // 8)


class Accelerator(StreamCopier):
    """A device whose copy overlaps the next step. It has no streams, and so no standby snapshots or device timings."""

    def __init__(self, nbytes):
        super().__init__(device_of=None)
        self._nbytes = nbytes
        self._pinned, self._jobs, self._done_at = set(), [], 0.0

    def describe(self, sources, staging_bytes):
        return DeviceInfo(name="cuda:0", nbytes=self._nbytes, staging_bytes=0), -1

    def bind(self, sources, offsets, staging_bytes):
        return BlockingLayoutCopier(self, offsets)

    def slots(self, ranges):
        use_memory(self._nbytes * len(set(ranges) - self._pinned), "pin")
        self._pinned = set(ranges)

    def start(self, jobs, *, gated=False):
        self._jobs = jobs
        self._done_at = kernel.now + kernel.process.node.hardware.copy_from_device(self._nbytes)

    def rest(self):
        """Do nothing, since `start` has enqueued everything."""

    def flush(self, deadline):
        if kernel.now < self._done_at:
            kernel.sleep(min(deadline, self._done_at - kernel.now))
        if kernel.now < self._done_at:
            return False
        for source, target in self._jobs:
            ctypes.memmove(target, source.address, PIECE)
        return True

    def copied(self):
        return 0, self._nbytes, 0

    def cancel(self):
        self._jobs = []

    def check(self):
        return None


def main(site, group, rank):
    spec, node = site.spec, kernel.process.node
    kernel.sleep(spec.start_seconds * kernel.random.uniform(0.8, 1.2))
    hooks = EngineHooks(throttle=int(spec.rates.copy / node.hardware.gb_per_byte))
    session = None
    try:
        group.all_reduce(rank)
        session = Session.attach(
            JOB, rank=rank, world=spec.world, incarnation=f"{group.attempt:032x}", settings=node.trainer_settings,
            engine="python", engine_hooks=hooks,
        )  # fmt: skip
        _train(site, group, rank, session)
    except (BaftError, CollectiveFailed) as error:
        site.log.add("rank_failed", error=type(error).__name__, why=str(error))
        if isinstance(error, NothingRestorable):  # the user starts over, and the oracle checks that nothing was left
            site.groups[-1].fresh = True
        if session is not None:
            session.close()
        return 1
    return 0


def _train(site, group, rank, session):
    spec, state = site.spec, weights(site.spec, 0, 0, rank)
    shape, prefix = state.shape[1:], "" if spec.data_parallel else f"stage{rank}."
    entry = partial(TensorEntry, dtype="I64", shape=shape, nbytes=PIECE, global_shape=shape, ranges=((0, shape[0]),))
    sources = SourceTable(
        Source(entry(f"{prefix}w{index}"), row.ctypes.data, row, 8, device=spec.device)
        for index, row in enumerate(state)
    )
    session.device = Accelerator(spec.shard_bytes) if spec.device else None
    session.updates, session.fences_updates = lambda: step, True

    step, origin = 0, 0
    site.oracle.on_resume(group.attempt)
    resumed = session.resume(fresh=group.fresh)
    if resumed.image is not None:
        resumed.image.copy_all((source.entry.name, source.address, PIECE) for source in sources)
        step, origin = resumed.step, resumed.image.small["attempt"]
    assert np.array_equal(state, weights(spec, origin, step, rank)), f"rank {rank} loaded wrong bytes for step {step}"
    session.restored()
    site.oracle.on_restored(group.attempt, resumed, origin)

    kernel.sleep(spec.compile_seconds if step else 0)
    lag = spec.skew * rank / spec.world
    while step < spec.steps:
        kernel.sleep(spec.step_seconds * (1 - UPDATE_SHARE) - lag)
        group.all_reduce(rank)
        session.fence(step)
        step += 1
        state[:] = weights(spec, group.attempt, step, rank)
        kernel.sleep(spec.step_seconds * UPDATE_SHARE + lag)
        site.oracle.on_step(group.attempt, step)
        if (force := step in (spec.steps, spec.save_at)) or session.needs_state(step):
            session.boundary(step, step, sources, {"attempt": group.attempt}, force=force)
        else:
            session.pass_by(step)
        if step == spec.save_at:
            assert session.save().tier == "durable"
    session.finish()
