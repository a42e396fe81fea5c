"""A training script on the real `Session`. Its state tells which attempt computed which step."""

from functools import partial

import numpy as np

from baft_client.adapter.loading import load_resharded
from baft_client.device.copier import StreamCopier
from baft_client.device.runtime import Device
from baft_client.engine.base import EngineHooks
from baft_client.session import Session
from baft_client.source import Source, SourceTable
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.errors import BaftError, NothingRestorable
from tests.site.accelerator import Accelerator
from tests.site.hardware import PIECE
from tests.site.kernel import kernel
from tests.site.spec import JOB

UPDATE_SHARE = 0.1
DIFFERING = {"weights": slice(None), "word": 5, "optimizer": slice(PIECE // 8), "optimizer word": 5}
SKIP_REASON = "state_dict() raised an error"


class CollectiveFailed(Exception):
    pass


class StepFailed(Exception):
    pass


def weights(spec, attempt, step, rank):
    first = attempt << 52 | step << 32 | spec.stage(rank) << 20
    nbytes = spec.shard_bytes + 3 * PIECE * (spec.uneven and rank == 0)
    words = np.arange(first, first + nbytes // 8, dtype=np.int64)
    if spec.has_defect("differ", step, rank) or spec.has_defect("nan", step, rank):
        words[DIFFERING[spec.differing]] |= 0x7FF << 52
    return words.reshape(-1, PIECE // 8)


def main(site, group, rank):
    spec, node = site.spec, kernel.process.node
    kernel.sleep(spec.start_seconds * kernel.random.uniform(0.8, 1.2))
    hooks = EngineHooks(throttle=int(spec.rates.copy / node.hardware.gb_per_byte))
    session = None
    try:
        group.all_reduce(rank)
        session = Session.attach(
            JOB, rank=rank, world=group.world, incarnation=f"{group.attempt:032x}", settings=node.trainer_settings,
            engine="python", engine_hooks=hooks,
        )  # fmt: skip
        _train(site, group, rank, session)
    except (BaftError, CollectiveFailed, StepFailed) as error:
        site.log.add("rank_failed", error=type(error).__name__, why=str(error))
        if isinstance(error, NothingRestorable):  # the user starts over, and the oracle checks that nothing was left
            site.groups[-1].fresh = True
        if session is not None:
            session.close()
        return 1
    return 0


def _train(site, group, rank, session):
    spec, state = site.spec, weights(site.spec, 0, 0, rank)
    shape, prefix = state.shape[1:], "" if spec.data_parallel else f"stage{spec.stage(rank)}."
    dtype = "F64" if spec.defect == "nan" else "I64"
    entry = partial(TensorEntry, dtype=dtype, shape=shape, nbytes=PIECE, global_shape=shape, ranges=((0, shape[0]),))
    names = [f"{prefix}w{index}" for index in range(len(state))]
    if spec.differing.startswith("optimizer"):
        names[:2] = f"optim.0.{prefix}w2.momentum", f"optim.0.{prefix}w2.variance"
    sources = SourceTable(
        Source(entry(name), row.ctypes.data, row, 8, device=spec.device) for name, row in zip(names, state, strict=True)
    )
    accelerator = Accelerator()
    device = Device(accelerator, accelerator)
    session.device = StreamCopier(lambda source: device) if spec.device else None
    session.updates, session.fences_updates = lambda: step, True

    step, origin = 0, 0
    site.oracle.on_resume(group.attempt, len(site.replaced_and_silent))
    resumed = session.resume(fresh=group.fresh, reshard=len({*(spec.nnodes or ())}) > 1)
    if resumed.image is not None:
        resumed.image.copy_all((source.entry.name, source.address, PIECE) for source in sources)
        step, origin = resumed.step, resumed.image.small["attempt"]
    elif resumed.shards is not None:
        load_resharded(resumed.shards, sources, rank)
        step, origin = resumed.step, int(state[0, 0]) >> 52
    assert np.array_equal(state, weights(spec, origin, step, rank)), f"rank {rank} loaded wrong bytes for step {step}"
    session.restored()
    site.oracle.on_restored(group.attempt, resumed, origin)

    if step:  # a new job has no optimizer state yet
        session.prepare(sources, {"attempt": origin})
    kernel.sleep(spec.compile_seconds if step else 0)
    lag = spec.skew * rank / spec.world
    while step < spec.steps:
        kernel.sleep(spec.step_seconds * (1 - UPDATE_SHARE) - lag)
        if kernel.process.node.is_broken or rank == site.buggy_rank:
            raise StepFailed("uncorrectable ECC error")
        group.all_reduce(rank)
        session.fence(step)
        accelerator.synchronize()
        step += 1
        state[:] = weights(spec, group.attempt, step, rank)
        kernel.sleep(spec.step_seconds * UPDATE_SHARE + lag)
        site.oracle.on_step(group.attempt, step)
        force = step in (spec.steps, spec.save_at)
        if spec.has_defect("skips", step, rank):
            session.skip(step, SKIP_REASON, force=force)
        elif force or session.needs_state(step):
            session.boundary(step, step, sources, {"attempt": group.attempt}, force=force)
        else:
            session.pass_by(step)
        if step == spec.save_at:
            assert session.save().tier == "durable"
    if spec.finishes:
        session.finish()
    session.close()
