"""A training script on the real `Session`. Its state tells which attempt computed which step."""

import os
import signal
from contextlib import nullcontext
from functools import partial

import numpy as np

from baft_client.adapter.loading import load_resharded
from baft_client.device.copier import StreamCopier
from baft_client.device.runtime import Device
from baft_client.engine.base import EngineHooks
from baft_client.process import _stack
from baft_client.process._work_between_steps import note_progress
from baft_client.session import Session
from baft_client.source import Source, SourceTable
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.errors import BaftError, NothingRestorable
from baftd.supervision.environment import LAUNCHER_VARIABLE
from tests.site import output, places
from tests.site.accelerator import Accelerator
from tests.site.failures import ABORTS, ERRORS
from tests.site.hardware import PIECE
from tests.site.kernel import kernel
from tests.site.spec import JOB
from tests.site.system import replace

UPDATE_SHARE = 0.1
DIFFERING = {"weights": slice(None), "word": 5, "optimizer": slice(PIECE // 8), "optimizer word": 5}
SKIP_REASON = "state_dict() raised an error"
STALLS = {"hang": places.load_batch, "hang_in_forward": places.forward, "freeze": places.dispatch}

_spoiled = {}
"""For each attempt and effect, "nan", "overflow" or "differ", the first step that a fault has spoiled, and the rank."""


def has_defect(spec, defect, attempt, step):
    return spec.has_defect(defect, step) or _spoiled_rank(defect, attempt, step) is not None


def _spoiled_rank(effect, attempt, step):
    first, rank = _spoiled.get((attempt, effect), (0, None))
    return rank if step >= first else None


def expected(error):
    """Mark an exception that ends its rank, and not the whole run."""
    error.is_expected = True
    return error


def die(number):
    kernel.process.node.site.log.add("rank_failed", error=number.name)
    kernel.process.exit(-number)


def weights(spec, attempt, step, rank):
    first = attempt << 52 | step << 32 | spec.stage(rank) << 20
    nbytes = spec.shard_bytes + 3 * PIECE * (spec.uneven and rank == 0)
    words = np.arange(first, first + nbytes // 8, dtype=np.int64)
    if spec.has_defect("differ", step, rank) or spec.has_defect("nan", step, rank):
        words[DIFFERING[spec.differing]] |= 0x7FF << 52
    if _spoiled_rank("differ", attempt, step) == rank:
        words[DIFFERING[spec.differing]] |= 1 << 51
    if _spoiled_rank("nan", attempt, step) is not None:
        words |= 0x7FF << 52
    return words.reshape(-1, PIECE // 8)


def main(site, group, rank):
    spec, node = site.spec, kernel.process.node
    seconds = spec.start_seconds * kernel.random.uniform(0.8, 1.2)
    group.start_seconds = max(group.start_seconds, seconds + spec.compile_seconds)
    kernel.sleep(seconds)
    hooks = EngineHooks(throttle=int(spec.rates.copy / node.hardware.gb_per_byte))
    replace(_stack, _uses_device=lambda: spec.enqueues)
    session = None
    try:
        _meet_faults(site, group, rank, "import")
        group.all_reduce(rank)
        session = Session.attach(
            JOB, rank=rank, world=group.world, incarnation=f"{group.attempt:032x}", settings=node.trainer_settings,
            engine="python", engine_hooks=hooks,
        )  # fmt: skip
        if spec.counts_collectives:
            session.run_reporter.collective_counts = lambda: {"0": group.entered[rank]}
        if spec.recorder:
            session.run_reporter.device.read_queue = partial(group.read_queue, rank, spec.recorder)
        _train(site, group, rank, session)
    except Exception as error:
        if not (isinstance(error, BaftError) or hasattr(error, "is_expected")):
            raise
        site.log.add("rank_failed", error=type(error).__name__, why=str(error))
        if isinstance(error, NothingRestorable):  # the user starts over, and the oracle checks that nothing was left
            site.groups[-1].fresh = site.groups[-1].is_new_launch = True
        if session is not None:
            session.close()
            session.run_reporter._report_crash()  # its exit handler
        return 1
    return 0


def _meet_faults(site, group, rank, phase, session=None, step=0, steps_made=0):
    process = kernel.process
    if phase == "step" and (process.node.is_broken or rank == site.buggy_rank):
        raise expected(ERRORS["ecc" if process.node.is_broken else "bug"](rank))
    for fault in [one for one in site.faults if one.strikes(process.node, group, rank, phase, step, steps_made)]:
        if group.attempt not in fault.attempts:
            fault.attempts[group.attempt] = process.node.name
            site.log.add("struck", effect=fault.effect, attempt=group.attempt, phase=phase, step=step)
        match fault.effect:
            case "segfault":
                die(signal.SIGSEGV)
            case effect if effect in ABORTS:
                output.abort(rank, ABORTS[effect])
            case "stop":
                process.send_signal(signal.SIGSTOP)
                kernel.sleep(0)
            case "hang" | "hang_in_forward" | "freeze":
                STALLS[fault.effect](lambda: False, [])
            case "device_hang":
                group.hung_devices.add(rank)
            case "dead_link":
                group.has_dead_link = True
            case "broken_link":
                group.break_link(lead=fault.seconds)
            case "evaluation" | "paused_evaluation":
                with session.paused() if fault.effect == "paused_evaluation" else nullcontext():
                    _evaluate(kernel.now + fault.seconds)
            case "visible_evaluation":
                _evaluate_batches(kernel.now + fault.seconds)
            case "nan" | "overflow" | "differ":
                _spoiled.setdefault((group.attempt, fault.effect), (step, rank))
            case _:
                raise expected(ERRORS[fault.effect](rank))


def _scale_loss(spec, scaler, attempt, step):
    """Report the outcome of a step's update, as an adapter does."""
    if step in spec.bad_batches or _spoiled_rank("overflow", attempt, step - 1) is not None:
        overflows = scaler.report.overflows if scaler.report else 0
        scaler.record_overflow(max(1.0, spec.loss_scale * 0.5**overflows))
    else:
        scaler.record_update(step)


def _auxiliary_state(session, attempt):
    scaler = session._state.overflows
    return {"attempt": attempt} | ({"overflows": scaler.state_dict()} if scaler.is_overflowing else {})


def _evaluate(until):
    while kernel.now < until:  # probes find it at either line
        kernel.sleep(kernel.random.random())
        kernel.sleep(kernel.random.random())


def _evaluate_batches(until):
    while kernel.now < until:
        kernel.sleep(1)
        note_progress()


def _train(site, group, rank, session):
    spec, state = site.spec, weights(site.spec, 0, 0, rank)
    shape, prefix = state.shape[1:], "" if spec.data_parallel else f"stage{spec.stage(rank)}."
    dtype = "F64" if spec.floats or spec.defect == "nan" else "I64"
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
    site.oracle.on_members(site.members)
    site.oracle.on_resume(group.attempt, len(site.replaced_and_silent))
    if group.is_new_launch:
        os.environ.pop(LAUNCHER_VARIABLE, None)
    resumed = session.resume(fresh=group.fresh, reshard=spec.reshards and len({*(spec.nnodes or ())}) > 1)
    if resumed.image is not None:
        resumed.image.copy_all((source.entry.name, source.address, PIECE) for source in sources)
        step, origin = resumed.step, resumed.image.small["attempt"]
    elif resumed.shards is not None:
        load_resharded(resumed.shards, sources, rank)
        step, origin = resumed.step, int(state[0, 0]) >> 52
    assert np.array_equal(state, weights(spec, origin, step, rank)), f"rank {rank} loaded wrong bytes for step {step}"
    for effect in ("nan", "overflow", "differ"):  # training does not repair a spoiled checkpoint
        if (spoiled := _spoiled_rank(effect, origin, step)) is not None:
            _spoiled[group.attempt, effect] = step, spoiled
    session.restored()
    if spec.loss_scale:
        session._state.overflows.resume(step, resumed.image and resumed.image.small.get("overflows"))
    site.oracle.on_restored(group.attempt, resumed, origin)

    if step:  # a new job has no optimizer state yet
        session.prepare(sources, {"attempt": origin})
    _meet_faults(site, group, rank, "warm_up", session)
    kernel.sleep(spec.compile_seconds)
    lag = spec.skew * rank / spec.world
    while step < spec.steps:
        kernel.sleep(spec.step_seconds * (1 - UPDATE_SHARE) - lag)
        _meet_faults(site, group, rank, "step", session, step + 1, step - resumed.step)
        group.all_reduce(rank)
        if spec.loss_scale and not spec.reports_late:
            _scale_loss(spec, session._state.overflows, group.attempt, step + 1)
        session.fence(step)
        accelerator.synchronize()
        step += 1
        state[:] = weights(spec, group.attempt, step, rank)
        kernel.sleep(spec.step_seconds * UPDATE_SHARE + lag)
        if spec.loss_scale and spec.reports_late:
            _scale_loss(spec, session._state.overflows, group.attempt, step)
        site.oracle.on_step(group.attempt, step)
        force = step in (spec.steps, spec.save_at)
        if step == spec.save_at:
            session.reach(spec.save_timeout)
        if spec.has_defect("skips", step, rank):
            session.skip(step, SKIP_REASON, force=force)
        elif force or session.needs_state(step):
            session.boundary(step, step, sources, _auxiliary_state(session, group.attempt), force=force)
        else:
            session.pass_by(step)
        if step == spec.save_at:
            assert session.save(timeout=spec.save_timeout).tier == "durable"
    if spec.finishes:
        session.finish()
    session.close()
