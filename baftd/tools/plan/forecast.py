"""Predict a job's snapshot interval, time at risk, final save and peak memory from the rates of its nodes.

The rates give the time of each pass over the bytes. The daemon's own rules then turn those times into a schedule.

The predicted times can be more than 25% off if a final save takes only a step or two, or if a node has too few ranks
to fill its link.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from baftd.settings import Settings
    from baftd.tools.plan.bubbles import BubbleEstimate
    from baftd.tools.plan.plan import CapacityPlan

THREAD_DIGEST_RATE, THREAD_DISK_RATE, STREAM_RATE = 4e9, 1.5e9, 1.5e9
"""Assumed bytes per second of one thread. They limit nodes with few ranks or few cores."""
CPU_SECONDS_PER_BYTE, TLS_CPU_SECONDS_PER_BYTE = 1.1e-9, 3.3e-9
"""What replicating a byte costs its sender and its holder together, over loopback on a slow core. Every node is both.
The second figure is the first times three, the ratio that `scripts/bench/cluster.py --only bulk` finds, rounded.
"""


@dataclass(frozen=True)
class NodeHardware:
    """The resources of one node. Rates are in bytes per second."""

    network_rate: int = 25 * 10**9
    disk_rate: int = 12 * 10**9
    memory_rate: int = 100 * 10**9
    cores: int = 128


@dataclass(frozen=True)
class Forecast:
    """The steady state of a job. The field names are keys of `baftd plan --json`.

    Attributes:
        limited_by: What decides the interval: "budget", "setting", "commit" or "memory".
        commit_seconds: The time from the end of a step until its snapshot is committed.
        replication_seconds: The time of one replication, or None if the job would not survive the loss of a node.
        at_risk_seconds: The mean training time that the loss of a node costs, or None if it costs everything.
        final_save_seconds: The mean time from SIGTERM until the last step is durable, or None without a durable tier.
        delayed_save_seconds: The same if the save has to wait for a whole step, and for a slot.
        peak_memory_bytes: The slots, replicas, parity and bounce buffers of the fullest node.
        replication_cpu_seconds: The CPU time that one replication costs a daemon.
        replication_cores: The cores that replication keeps busy on average.
    """

    schedule: str
    interval_steps: int
    interval_seconds: float
    limited_by: str
    commit_seconds: float
    replication_seconds: float | None
    at_risk_seconds: float | None
    final_save_seconds: float | None
    delayed_save_seconds: float | None
    exit_wait_seconds: float
    peak_memory_bytes: int
    bounce_bytes: int
    hardware: NodeHardware
    replication_cpu_seconds: float = 0.0
    replication_cores: float = 0.0


def bytes_per_node(nodes: Sequence[str], bytes_of: Callable[[int], int]) -> Counter[str]:
    """Sum the bytes of each node's ranks. `nodes` has the node of each rank."""
    totals: Counter[str] = Counter()
    for rank, node in enumerate(nodes):
        totals[node] += bytes_of(rank)
    return totals


def forecast(
    plan: CapacityPlan, bubbles: BubbleEstimate, hardware: NodeHardware, settings: Settings, *, bounce: bool
) -> Forecast:
    """Predict the job under its first valid schedule. With `bounce`, each rank copies through a bounce buffer."""
    from baftd.scheduling.final_save import final_save_seconds
    from baftd.scheduling.turnaround import PACED_MARGIN, SHRINK_MARGIN, is_short_of_slots, steps_to_commit
    from baftd.storage.io.writer import THREADS
    from baftd.system.threads import MAX_THREADS_PER_PASS

    offer, schedule = plan.offer, next(one for one in bubbles.schedules if not one.problem)
    saved = bytes_per_node(plan.nodes, offer.assignment.bytes_of)
    node_bytes, shard_bytes = max(1, *saved.values()), max(1, *offer.assignment.loads)
    shards = node_bytes / shard_bytes  # a pass ends with its largest shard, so a smaller one counts only in part
    step, copy, digest = schedule.step, shard_bytes / bubbles.rate, 0.0
    if bubbles.accelerator:  # host ranks digest while they copy
        threads = min(shards * MAX_THREADS_PER_PASS, max(1, hardware.cores // 2))
        digest = (1 + bounce) * node_bytes / min(hardware.memory_rate, threads * THREAD_DIGEST_RATE)
    commit = max(step, copy) + digest

    intervals = {"budget" if bubbles.interval is None else "setting": schedule.interval}
    if bubbles.interval is None or digest > schedule.interval * step:  # a setting holds if the digests keep up
        intervals["commit"] = steps_to_commit(digest, step)
    replication = at_risk = final_save = delayed_save = None
    slot_wait = cpu_seconds = cores = 0.0
    slots = min(usage.slots_per_rank for usage in offer.memory.values() if usage.slots)
    if offer.survives_one_failure and offer.network_fill < inf:
        replication = _replication_seconds(offer.network_bytes, shards, hardware, settings)
        cpu_seconds = offer.network_bytes * (TLS_CPU_SECONDS_PER_BYTE if settings.bulk_tls else CPU_SECONDS_PER_BYTE)
        replication = max(replication, offer.network_fill * step, cpu_seconds / hardware.cores)
        overhead = schedule.overhead * schedule.interval / max(intervals.values())
        spacing = max(settings.copies_every, _spacing(replication, cpu_seconds, overhead, bubbles, hardware))
        period = max(replication, spacing)
        if slots == 2:  # the first rounds are slow, so the interval settles from above
            turnaround = max(PACED_MARGIN * (digest + replication), spacing - step)
            intervals["memory"] = steps_to_commit(SHRINK_MARGIN * turnaround, step)
        elif slots == 3:  # two hold the replicated step and its successor, so one snapshot commits during a round
            intervals["memory"] = round(replication / step)
        elif slots == 4 and digest and bubbles.interval is None and is_short_of_slots(1 - step / max(period, step)):
            # Once a step has committed during a round, no slot is left for a snapshot that overlaps a digest.
            intervals["commit"] = max(2, intervals["commit"])
        seconds = max(intervals.values()) * step
        slot_wait = replication if slots < 4 else 0.0
        # Unless each commit is replicated at once, a round starts with one that has been waiting.
        waited = seconds / 2 if period >= seconds else 0.0
        if slots == 3:
            waited = max(waited, replication - commit)
        at_risk = commit + waited + replication + max(period, seconds) / 2
        cores = cpu_seconds / max(period, seconds)
    elif offer.falls_back and slots == 2 and digest and bubbles.interval is None:
        intervals["commit"] = max(2, intervals["commit"])  # no slot is left for a snapshot that overlaps a digest
    limited_by = max(intervals, key=intervals.__getitem__)
    interval = intervals[limited_by]

    if offer.tolerance.durable:
        writers = shards * THREADS / (1 / THREAD_DISK_RATE + 1 / THREAD_DIGEST_RATE)
        disk_rate = min(hardware.disk_rate, writers, settings.durable_rate or inf)
        save = partial(final_save_seconds, commit_seconds=copy + digest, node_bytes=node_bytes, disk_rate=disk_rate)
        wait = step * bubbles.accelerator + slot_wait
        # At an interval of 1, the last step already has its snapshot.
        final_save, delayed_save = save(step_seconds=wait / 2 if interval > 1 else 0.0), save(step_seconds=wait)
        every, write = settings.durable_every, node_bytes / disk_rate
        if at_risk is None and (period := every.seconds or every.steps * step):
            at_risk = commit + write + max(period, write, interval * step) / 2

    peak, bounce_bytes = max((usage.total + saved[n] * bounce, saved[n] * bounce) for n, usage in offer.memory.items())
    return Forecast(
        schedule.name, interval, interval * step, limited_by, commit, replication, at_risk, final_save, delayed_save,
        settings.exit_wait, peak, bounce_bytes, hardware, cpu_seconds, cores,
    )  # fmt: skip


def _replication_seconds(nbytes: int, shards: float, hardware: NodeHardware, settings: Settings) -> float:
    from baftd.peers.streams import MAX_STREAMS_PER_TRANSFER, StreamBudget

    budget = StreamBudget(cores=hardware.cores, encrypted=settings.bulk_tls)
    streams = min(budget.maximum, shards * MAX_STREAMS_PER_TRANSFER)
    return nbytes / min(hardware.network_rate, hardware.memory_rate, streams * STREAM_RATE, settings.copies_rate or inf)


def _spacing(
    seconds: float, cpu_seconds: float, overhead: float, bubbles: BubbleEstimate, hardware: NodeHardware
) -> float:
    """Return the least time between replications that the budget allows. Host ranks are assumed to use all cores."""
    from baftd.scheduling.cost.replication import replication_slowdown, replication_spacing
    from baftd.scheduling.ladder import Budget

    if bubbles.interval is not None or not cpu_seconds:
        return 0.0
    cpu_share = cpu_seconds / seconds / hardware.cores
    cost = seconds * replication_slowdown(cpu_share, 1.0, on_device=bubbles.accelerator)
    return replication_spacing(cost, Budget(bubbles.budget).planned, overhead)
