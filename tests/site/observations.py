"""Observes a job that trains and is then preempted, and computes the figures of `scripts/bench/real_size.py`.

It serves both the simulated site and real processes. No figure uses a duration or a size that baftd reports.
"""

import contextlib
import math
import re
from collections import defaultdict
from itertools import pairwise
from statistics import fmean

FREQUENT = ("step_ended", "snapshot_began", "memory")
"""Observations that would flood a log."""


def install(record):
    """Call `record(name, **fields)` for each resume, step, snapshot and start of a replication in this interpreter."""
    from baft_client.device.host_memory import HostMemory
    from baft_client.session import Session
    from baft_client.source import OutcomeKind
    from baftd.daemon.replication.replicator import Replicator

    real_resume, real_start = Session.resume, Replicator.start

    def resume(session, **options):
        record("step_ended", step=0)
        return real_resume(session, **options)

    def pin(memory, *args, real=HostMemory.pin, **options):
        real(memory, *args, **options)
        record("slot_pinned")

    def observed(method):
        def end_step(session, step, *args, **options):
            record("step_ended", step=step)
            outcome = method(session, step, *args, **options)
            if outcome is not None and outcome.kind is OutcomeKind.BEGAN:
                record("snapshot_began", step=step)
            return outcome

        return end_step

    def start(replicator, command):
        if command.checkpoint is not None:
            record("replication_began", step=command.checkpoint.step)
        real_start(replicator, command)

    Session.resume, Session.boundary, Session.pass_by = resume, observed(Session.boundary), observed(Session.pass_by)
    Replicator.start, HostMemory.pin = start, pin


def memory(directories, shard_bytes, ranks_per_node):
    """Return the allocated slots of all nodes, and the memory of the fullest node as a multiple of its state.

    The headers of shards are left out, because they would weigh as much as gigabytes.
    """
    slots, used = 0, dict.fromkeys(directories, 0)
    for directory in directories:
        for path in directory.rglob("*"):
            if match := re.search(r"(slot|copy|parity)-\d+$", path.name):
                with contextlib.suppress(FileNotFoundError):  # deleted since it was listed
                    allocated = path.stat().st_blocks * 512
                    used[directory] += allocated if match[1] == "parity" else min(allocated, shard_bytes)
                    slots += match[1] == "slot" and allocated >= shard_bytes
    return {"slots": slots, "ratio": max(used.values()) / shard_bytes / ranks_per_node}


def _mean(values):
    return fmean(values or [math.inf])


def _mean_age(safe, ended, until):
    """Return the mean age of the newest safe step, given the (time, step) at which each became safe."""
    safe, area, newest = sorted(one for one in safe if one[0] < until), 0.0, 0
    for (start, step), (stop, _) in pairwise([*safe, (until, 0)]):
        newest = max(newest, step)
        area += (stop - start) * ((start + stop) / 2 - ended[newest])
    return area / (until - safe[0][0]) if safe else math.inf


def figures(events, world, step_seconds):
    """Return the figures of a run, given its (time, name, fields). What never happened takes infinitely long.

    The events are those of `install`, the daemons' `committed` and `durable`, samples of `memory`, and `preempted`.
    """
    from baftd.checkpoint.model.cadence import is_probe
    from baftd.scheduling.governor import SETTLING_PROBE

    times = defaultdict(lambda: defaultdict(list))
    for time, name, fields in events:
        times[f"in_{fields['tier']}" if name == "committed" else name][fields.get("step")].append(time)
    (signaled,) = times["preempted"][None]
    ended = {step: max(at) for step, at in times["step_ended"].items() if len(at) >= world and max(at) <= signaled}
    committed, replicated = (
        {step: min(at) for step, at in sorted(times[name].items()) if min(at) <= signaled}
        for name in ("in_memory", "in_peer")
    )
    durable = {step: min(at) for step, at in times["durable"].items()}
    last, samples = max(ended), [(time, fields) for time, name, fields in events if name == "memory"]
    middle = (last + 1) // 2
    # A slot that is added late must not shorten the period that is judged.
    settled = max((one for one in samples if one[0] <= ended[middle]), key=lambda one: one[1]["slots"])[0]
    settled = max([settled, *(at for at in times["slot_pinned"][None] if at <= ended[middle])])

    gaps = {before: after - before for before, after in pairwise([0, *committed])}
    steady_gaps = [gap for step, gap in gaps.items() if ended[step] >= settled]
    open_gap = sum(at > max(committed.values(), default=ended[0]) for at in ended.values())
    # Snapshots that the signal may have interrupted count only if they did commit.
    latency = max((at - ended[step] for step, at in committed.items()), default=0.0)
    horizon = max([*committed, *(step for step, at in ended.items() if at < signaled - latency)])
    begun = {step: len(at) for step, at in times["snapshot_began"].items() if step <= horizon}
    wasted = sum(count for step, count in begun.items() if step not in times["in_memory"])
    intervals = [after - before for before, after in pairwise(sorted(begun)) if after > middle]
    rounds = [at - min(times["replication_began"][step]) for step, at in replicated.items()]
    safe = [(at, step) for tier in (replicated, durable) for step, at in tier.items()]
    saved = max(durable, default=0)
    writes = [(step, at) for step, at in durable.items() if at <= signaled]
    write_gaps = [gap for step, gap in gaps.items() if any(first <= step and ended[step] < at for first, at in writes)]
    uncommitted = [step + ahead for step, gap in gaps.items() if ended[step] >= settled for ahead in range(1, gap)]
    missed = [step for step in uncommitted if step in begun or not is_probe(step, SETTLING_PROBE)]
    return {
        "missed_steps": len(missed),
        "commit_gap_steps": max(open_gap, *steady_gaps or [math.inf]),
        "wasted_snapshots_percent": 100 * wasted / sum(begun.values()) if begun else math.inf,
        "startup_stall_s": ended[middle] - ended[0] - middle * step_seconds,
        "first_commit_s": min(committed.values(), default=math.inf) - min(times["step_ended"][1]),
        "preempt_durable_s": max(0.0, durable[saved] - signaled) if saved >= last else math.inf,
        "replication_s": _mean(rounds[2:] or rounds),
        "at_risk_s": _mean_age(safe, ended, signaled),
        "commit_gap_mean_steps": _mean(steady_gaps),
        "commit_gap_startup_steps": max((gap for step, gap in gaps.items() if ended[step] < settled), default=open_gap),
        "commit_gap_durable_steps": max(write_gaps, default=0),
        "slots_ready_s": settled - ended[1],
        "longest_stall_s": max(ended[step + 1] - ended[step] for step in range(last)) - step_seconds,
        "replication_max_s": max(rounds, default=math.inf),
        "interval_steps": _mean(intervals),
        "overhead_percent": 100 * ((ended[last] - ended[middle]) / (last - middle) / step_seconds - 1),
        "peak_memory_ratio": max(fields["ratio"] for _, fields in samples),
    }
