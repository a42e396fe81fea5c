"""The memory of spares, and of the nodes that they replace."""

import signal

from tests.site.hardware import FILE_OVERHEAD, PIECE, Rates
from tests.site.kernel import kernel
from tests.site.registry import scenario
from tests.site.scenarios.membership import SMALL, printed
from tests.site.spec import REFERENCE

PAIR = {**SMALL, "nnodes": (2, 2)}
RARELY = {"interval": "5 steps"}


def _files(node, pattern="*"):
    """Return the inodes of the files that have the memory for a shard."""
    found = (path.stat() for path in node.settings.shm_dir.glob(f"*/job/{pattern}") if "journal" not in path.name)
    return {one.st_ino for one in found if one.st_blocks * 512 >= one.st_size > PIECE}


def _logged(site, node, name, since=0):
    return [one for one in site.log.find(name) if one.process == f"{node.name}/daemon" and one.time >= since]


def _wait_for_slots(site, spare):
    def is_ready():
        count = sum(one.fields["slots"] for one in site.log.find("declared")[-site.spec.ranks_per_node :])
        return len(_files(spare, "spare-*")) >= count

    site.wait_until(is_ready, "the spare's slots", within=90)


def _start(site, spares=1):
    site.wait_for_resume()
    added = [site.boot() for _ in range(spares)]
    site.wait_for_commit("memory" if site.spec.settings.get("redundancy") == "none" else "peer")
    for spare in added:
        _wait_for_slots(site, spare)
    site.sleep(kernel.random.uniform(1, 3) * site.spec.step_seconds)
    return list(site.nodes)


def _take_over(site, *spares, within):
    """Check that the spares restore what they have prefetched, and take snapshots in the slots that they had."""
    began, ahead = site.log.elapsed, [_files(spare, "spare-*") for spare in spares]
    step = site.wait_for_resume(within).step
    resumed = site.log.elapsed - began
    site.wait_for_commit("memory")
    site.log.add("taken_over", resumed=round(resumed, 1), committed=round(site.log.elapsed - began, 1))
    for spare, slots in zip(spares, ahead, strict=True):
        fetched = [
            one.fields["rank"] for one in _logged(site, spare, "prefetched", began) if one.fields["step"] == step
        ]
        assert sorted(fetched) == sorted(rank for rank, one in site.ranks.items() if one.node is spare)
        files = _files(spare, "*.slot-*")
        assert slots <= files
        # A round of replication that is retried during a snapshot needs one more slot.
        was_retried = any(event.time > began + resumed + 1 for event in _logged(site, spare, "not_copied", began))
        assert len(files) <= len(slots) + was_retried
        assert not _files(spare, "spare-*")
    assert not site.log.find("crashed") + site.log.find("restore_waits") + site.log.find("leader_not_reached")
    return step


def _wait_until_empty(site, node):
    site.wait_until(lambda: printed(site, node, "can be shut down"), "the move of its shards")
    site.wait_until(lambda: not _files(node), "the release of its memory", within=5)


def _drain(site, node, *spares, within=40, is_paced=False):
    finished = site.step
    node.roster("drain", node.name)
    step = _take_over(site, *spares, within=within)
    assert step >= finished, f"step {finished} had finished, but the job resumed from {step}"
    assert not any(_logged(site, spare, "failure") for spare in spares)
    # The nodes stop up to a poll apart, so one rank may finish a further step that the others do not.
    last_steps = {event.fields["rank"]: event.fields["step"] for event in site.log.find("rank_terminated")}
    is_split = set(last_steps.values()) == {step, step + 1}
    assert is_paced or site.log.find("restore_plan")[-1].fields["lost_steps"] <= int(is_split)
    assert not site.log.find("durable")
    _wait_until_empty(site, node)


def _drain_scenario(name, *, within=40, spares=1, is_paced=False, **spec):
    def run(site):
        nodes = _start(site, spares)
        _drain(site, nodes[0], *nodes[site.spec.nodes :], within=within, is_paced=is_paced)
        site.lose(nodes[0])
        if not spares:  # The job grows again.
            _wait_for_slots(site, site.boot())
        site.send(signal.SIGKILL, site.ranks[0])
        committed = site.committed["memory"]
        assert site.wait_for_resume(within=20).step >= committed

    run.__name__ = name
    scenario(**{**PAIR, "settings": RARELY, **spec})(run)


_drain_scenario("drain_between_snapshots")
_drain_scenario("drain_host_ranks", device=False)
_drain_scenario("drain_with_slow_digests", step_seconds=4.9, shard_gb=48, within=60)
_drain_scenario("drain_with_long_steps", step_seconds=30, within=80)
_drain_scenario("drain_without_redundancy", settings=RARELY | {"redundancy": "none"})
_drain_scenario("drain_with_parity", nodes=[3], nnodes=(3, 3), settings=RARELY | {"redundancy": "parity"})
_drain_scenario("drain_and_shrink", spares=0, nodes=[3], nnodes=(2, 3), data_parallel=True)
_drain_scenario("drain_and_shrink_to_one_node", spares=0, nnodes=(1, 2), data_parallel=True)
_drain_scenario(
    "drain_with_slow_replication", within=100, is_paced=True, rates=Rates(node_network=0.04), settings={"slots": "2"}
)


@scenario(**PAIR, steps=25, settings=RARELY | {"durable_dir": "off"})
def drain_without_a_durable_tier(site):
    first, _, spare = _start(site)
    _drain(site, first, spare)
    site.wait_until(lambda: site.step == 25, "the last step")


@scenario(**PAIR)
def evicted_node_returns_as_a_spare(site):
    """The oracle checks that the eviction loses no committed step."""
    first, broken, spare = _start(site)
    broken.is_broken = True
    site.wait_until(lambda: spare in site.members, "an eviction", within=60)
    broken.is_broken = False
    first.roster("readmit", broken.name)
    assert _files(broken, "*.slot-*")
    _wait_for_slots(site, broken)
    site.lose(first)
    _take_over(site, broken, within=20)


@scenario(**PAIR)
def spare_with_stale_slots(site):
    first, second, spare = _start(site)
    first.roster("drain", first.name)
    site.wait_for_resume()
    first.roster("readmit", first.name)
    first.roster("drain", second.name)
    assert _files(first, "*.slot-*")
    step = site.wait_for_resume(within=20).step
    assert site.members == [spare, first]
    assert [(one.fields["rank"], one.fields["step"]) for one in _logged(site, first, "prefetched")] == [(1, step)]


@scenario(**PAIR)
def false_alarm_and_then_a_loss(site):
    first, _, spare = _start(site)
    slots = _files(spare)
    site.pause(6, *first.processes)
    assert _logged(site, spare, "prefetched")
    site.wait_for_commit("peer", within=15)
    assert (_files(spare), len(site.oracle.resumes)) == (slots, 1)
    site.lose(first)
    _take_over(site, spare, within=25)


@scenario(nodes=[4], nnodes=(4, 4), shard_gb=1, uneven=True, settings={"copies": "2"})
def two_spares_at_once(site):
    nodes = _start(site, spares=2)
    site.lose(nodes[0])
    site.lose(nodes[2])
    _take_over(site, *nodes[4:], within=25)
    for rank, process in site.ranks.items():
        needed = site.log.find("declared", rank=rank)[-1].fields["bytes"]
        (size,) = {path.stat().st_size for path in process.node.settings.shm_dir.glob(f"*/job/rank-*{rank}.slot-*")}
        assert needed < size < needed + PIECE


@scenario(nodes=[3], nnodes=(3, 3), start_seconds=30, settings={"redundancy": "parity"})
def spare_rebuilds_from_parity_during_a_slow_start(site):
    nodes = _start(site)
    site.lose(nodes[1])
    _take_over(site, nodes[3], within=55)


@scenario(**PAIR)
def spare_releases_its_slots(site):
    first, _, spare = _start(site)
    first.roster("drain", spare.name)
    site.wait_until(lambda: not _files(spare), "their release", within=2)
    first.roster("readmit", spare.name)
    _wait_for_slots(site, spare)
    site.send(signal.SIGKILL, spare.supervisor)
    site.wait_until(lambda: not _files(spare), "their release", within=31)


@scenario(**PAIR)
def spare_with_less_memory(site):
    site.wait_for_commit("peer")
    site.spec.settings["memory_limit"] = f"{5.1 * (site.spec.shard_bytes + FILE_OVERHEAD):.0f} B"
    spare = site.boot()
    site.wait_until(lambda: _logged(site, spare, "spare_not_ready"), "a denial", within=20)
    assert len(_files(spare)) == 3
    site.lose(site.nodes[0])
    _take_over(site, spare, within=20)


@scenario(nodes=[4], nnodes=(4, 4), **REFERENCE)
def drain_and_loss_at_real_size(site):
    nodes = _start(site, spares=2)
    site.sleep(60)
    _drain(site, nodes[0], nodes[4], within=50)
    site.sleep(60)
    site.lose(nodes[1])
    _take_over(site, nodes[5], within=60)
