"""Jobs whose replicas may not fit into memory. Limits are multiples of a node's state."""

import re
import signal
from collections import Counter
from dataclasses import replace
from functools import partial

from tests.site.hardware import FILE_OVERHEAD
from tests.site.registry import scenario
from tests.site.spec import JOB, Spec

SMALL = {"ranks_per_node": 1, "shard_gb": 1, "start_seconds": 1, "step_seconds": 5}
SLOT = Spec(**SMALL).shard_bytes + FILE_OVERHEAD
RATIOS = (2.1, 2.6, 3.4, 4.1, 4.6, 5.2, 6.2, 7.0)
NEVER = float("inf")
KINDS = {
    "auto": (4, {"settings": {}}),
    "auto_with_twins": (2.4, {"settings": {}, "data_parallel": True}),
    "replicas": (2.4, {"settings": {"redundancy": "replicas"}, "data_parallel": True}),
    "peer": (4, {"settings": {"redundancy": "peer"}, "device": False}),
    "two_copies": (4, {"settings": {"copies": "2"}}),
    "parity": (4, {"settings": {"redundancy": "parity"}}),
    "none": (NEVER, {"settings": {"redundancy": "none"}}),
}
"""For each kind of redundancy, the ratio from which three nodes replicate. Headers weigh a lot in shards this small."""


def limited(*ratios, **spec):
    """Register a scenario with one node for each ratio, where 0 is no limit. A replacement is like the first node."""
    spec = SMALL | spec
    limits = [{"memory_limit": f"{ratio * spec['ranks_per_node'] * SLOT:.0f} B"} if ratio else {} for ratio in ratios]
    node_settings = {f"n{index}": limit for index, limit in enumerate([*limits, limits[0]])}
    return scenario(nodes=[len(ratios)], node_settings=node_settings, **spec)


def set_limit(site, ratio):
    """Change the memory of running daemons, as another user of their hosts would."""
    for node in site.nodes:
        node.service.context.memory._limit = int(ratio * site.spec.ranks_per_node * SLOT)


def commit(site, tier, count):
    for _ in range(count):
        site.wait_for_commit(tier, within=100)


def node_losses(site):
    return [node.status().jobs[0].node_loss for node in site.nodes]


def expect_replicas(site):
    commit(site, "peer", 3)  # the second needs the other buffer
    assert {(loss.tier, loss.why) for loss in node_losses(site)} == {("peer", "")}
    assert not site.log.find("replicated_checkpoint_dropped")
    site.replicas_fit = True


def expect_fallback(site, attempts=1):
    commit(site, "memory", 4)
    warnings = site.log.find("unprotected")
    assert [warning.fields["kind"] for warning in warnings] == ["host_replicas"] * attempts, warnings
    assert "since the last durable checkpoint" in warnings[-1].fields["why"]
    assert len(site.log.find("replication_suspended")) == attempts * len(site.nodes)
    for loss in node_losses(site):
        assert loss.tier != "peer"
        assert "of shared memory" in loss.why
    site.replicas_fit = False


def plan(site):
    """Return what `baftd plan` predicts for nodes like the first."""
    from baftd.checkpoint.sharding.layout import LayoutBuilder
    from baftd.tools.plan.modes import compare_modes

    spec, settings = site.spec, site.nodes[0].settings
    builder = LayoutBuilder(spec.world)
    for stage in {spec.stage(rank) for rank in range(spec.world)}:
        boxes = {rank: [((0, spec.shard_bytes),)] for rank in range(spec.world) if spec.stage(rank) == stage}
        builder.add(f"w{stage}", "U8", (spec.shard_bytes,), boxes)
    return compare_modes(
        builder.build(), {rank: f"n{rank // spec.ranks_per_node}" for rank in range(spec.world)},
        wanted=settings.redundancy, memory=settings.memory_limit, copies=settings.copies, durable=True,
        aux_capacity=1024, device=spec.device,
    ).selected  # fmt: skip


def _sweep(site, *, replicates, is_uniform):
    if replicates:
        expect_replicas(site)
    elif site.nodes[0].settings.redundancy != "none":
        expect_fallback(site)
        assert not site.committed["peer"]
    else:
        commit(site, "memory", 2)
        assert not site.log.find("unprotected")
    if is_uniform:
        predicted = plan(site)
        assert predicted.node_memory <= site.nodes[0].settings.memory_limit
        assert predicted.survives_one_failure == replicates
        for node in site.nodes:
            (table,) = node.service.jobs[JOB].machine.tables.values()
            assert sum(slot.is_backed for slot in table) <= predicted.memory[node.name].slots_per_rank
            if holders := predicted.replica_plan.peers.get(node.name):
                assert len(node.status().jobs[0].copies_on) == len(holders)


for kind, (least, spec) in KINDS.items():
    for ratio in RATIOS:
        run = partial(_sweep, replicates=ratio >= least, is_uniform=True)
        limited(ratio, ratio, ratio, name=f"memory_sweep-{kind}-{ratio}", **spec)(run)
    for ratio in (2.1, 3.4, 4.1):
        has_stand_in = spec.get("data_parallel", False)  # The other nodes have no memory for more tensors.
        run = partial(_sweep, replicates=ratio >= least or has_stand_in, is_uniform=False)
        limited(5.3, ratio, 5.3, name=f"memory_sweep-{kind}-{ratio}-on_one_node", **spec)(run)


@limited(0, 2.1, 0)
def large_node_stands_in_for_a_small_one(site):
    expect_replicas(site)
    assert not site.log.find("unprotected")
    site.lose(site.nodes[1])
    site.boot()
    assert site.wait_for_resume().step > site.committed["durable"]


@limited(5.8, 5.8, uneven=True)
def small_stage_gives_up_a_slot_for_the_replicas_of_a_large_one(site):
    """Its node expects replicas of its own size, and has pinned three slots by the time that it knows better."""
    expect_replicas(site)
    assert [event.fields["slots"] for event in site.log.find("declared", rank=1)] == [3, 2]


@limited(7, 2.6, 7, ranks_per_node=2)
def stand_in_gives_up_a_slot(site):
    expect_replicas(site)


def _survive_faults(site):
    expect_fallback(site)
    assert not any(node.service.jobs[JOB].arena.has_peer_data() for node in site.nodes)
    site.send(signal.SIGKILL, site.ranks[0])
    assert site.wait_for_resume().tier == "memory"
    expect_fallback(site, attempts=2)
    site.nodes[0].save()
    commit(site, "memory", 1)
    durable = site.committed["durable"]
    assert {(loss.tier, loss.step) for loss in node_losses(site)} == {("durable", durable)}
    site.lose(site.nodes[0])  # the other nodes' ranks shift
    site.boot()
    assert site.wait_for_resume().step == durable > 0
    commit(site, "memory", 2)


def _regain_memory(site):
    expect_fallback(site)
    set_limit(site, 5.1 if site.nodes[0].settings.redundancy == "parity" else 4.1)
    expect_replicas(site)
    assert len(site.log.find("replication_resumed")) == len(site.nodes)
    site.lose(site.nodes[0])
    site.spec.node_settings.clear()
    site.boot()
    assert site.wait_for_resume().step > site.committed["durable"]


for mode in ("auto", "parity"):
    for ratio in (2.1, 3.4):
        variant = partial(limited, ratio, ratio, settings={"redundancy": mode})
        variant(name=f"fallback_survives_faults-{mode}-{ratio}", ranks_per_node=2)(_survive_faults)
        variant(name=f"replication_resumes-{mode}-{ratio}")(_regain_memory)


@limited(2.6, 2.6)
def replication_does_not_resume_in_the_memory_of_a_peak(site):
    from baftd.memory.peaks import HOST

    expect_fallback(site)
    margins = Counter({HOST: 1 << 40})
    for node in site.nodes:
        node.service.context.memory.peaks.sample = margins.copy
    set_limit(site, 4.1)
    placement = site.nodes[0].service.jobs[JOB].replicas.placement
    rounds = placement.failed_rounds + 2
    site.wait_until(lambda: placement.failed_rounds >= rounds or site.committed["peer"], "two more rounds", 300)
    assert not site.committed["peer"]
    margins.clear()
    expect_replicas(site)


@limited(0, 0)
def named_memory_includes_the_peaks(site):
    """The host is the limit here, because `memory_limit` does not apply to the trainers."""
    from baftd.memory import preflight
    from baftd.memory.peaks import HOST
    from baftd.settings.units import parse_size

    host_bytes, read = int(2.6 * SLOT), preflight.read
    nodes = {str(node.settings.shm_dir): node for node in site.nodes}

    def read_small_host(path):
        node = nodes[str(path)]
        free = host_bytes + node.settings.memory_reserve - node.service.context.root.usage()
        return replace(read(path), memory_available=free)

    site.wait_until(lambda: all(node.service for node in site.nodes), "the daemons")
    preflight.read = read_small_host
    for node in site.nodes:
        node.service.context.memory.peaks.sample = Counter({HOST: 1 << 30}).copy
    expect_fallback(site)
    (warning,) = site.log.find("unprotected")
    host_bytes = parse_size(re.search("need (.*?) of shared memory", warning.fields["why"])[1])
    expect_replicas(site)


def _commit_every_step(site):
    commit(site, "memory", 10)
    step = site.committed["memory"]
    site.wait_until(lambda: site.committed["memory"] >= step + 5, "five more steps", 60)
    assert all(site.log.find("committed", tier="memory", step=step + later) for later in range(5))
    site.replicas_fit = site.spec.data_parallel


limited(3.4, 3.4, name="third_slot_gets_the_memory_of_refused_replicas")(_commit_every_step)
limited(3.4, 3.4, name="third_slot_fits_beside_replicas_of_twins", data_parallel=True)(_commit_every_step)


@limited(2.6, 2.6)
def fallback_survives_a_daemon_restart(site):
    expect_fallback(site)
    site.send(signal.SIGKILL, site.nodes[1].daemon)
    site.nodes[1].start_daemon()
    commit(site, "memory", 4)
    assert not site.log.find("slot_denied")


@limited(6.2, 6.2, ranks_per_node=2)
def job_restarts_with_too_little_memory_for_its_replicas(site):
    expect_replicas(site)
    set_limit(site, 2.6)
    site.send(signal.SIGKILL, site.ranks[0])
    assert site.wait_for_resume().tier == "memory"
    commit(site, "memory", 4)
    site.replicas_fit = False
