"""Which attempts a restore or a second launch may replace. A drain waits for the others."""

import signal
import sys
import time
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

from tests.site.hardware import Rates
from tests.site.kernel import Process, kernel
from tests.site.registry import scenario
from tests.site.scenarios.membership import SMALL
from tests.site.spec import JOB, UNATTENDED


def idle():
    kernel.sleep(1)


def read_batch(seconds=1):
    from baft_client.process._work_between_steps import note_progress

    kernel.sleep(seconds)
    note_progress()


def forward():
    """Stand for a call of a model that is not attached, which only a sample of the stack finds."""
    sys.modules.setdefault("mindspore.nn.cell", sys)
    kernel.sleep(0.5)


def compile_for(seconds):
    scope = {"__name__": "triton.compiler.compiler"}
    exec("def compile(sleep, seconds): sleep(seconds)", scope)
    scope["compile"](kernel.sleep, seconds)


class Attempt:
    """Runs one rank per node, without a launcher. Like a collective of NCCL, `hold` does not notice a dead peer."""

    def __init__(self, site, nodes):
        from baft_client.session import Session
        from tests.site import launcher, trainer

        def attach(job, *, rank, **options):
            self.sessions[rank] = Session.attach(job, rank=rank, **options)
            return self.sessions[rank]

        group, trainer.Session = site.groups[-1], SimpleNamespace(attach=attach)
        site.groups.append(launcher.Group(group.attempt + 1, group.world))
        self.sessions, self._all_reduce, group.all_reduce = {}, group.all_reduce, self._enter
        self.is_held, self.paused = False, ()
        self.work = idle
        """What rank 0 does again and again while the ranks are held."""
        self.ranks = [Process(f"rank{i}", node, partial(trainer.main, site, group, i)) for i, node in enumerate(nodes)]

    def _enter(self, rank):
        if self.is_held:
            with self.sessions[rank].paused() if rank in self.paused else nullcontext():
                while self.is_held:
                    self.work() if rank == 0 else idle()
        self._all_reduce(rank)

    def hold(self, seconds, *, paused=(), busy=False):
        time.process_time = lambda: kernel.now * busy
        self.is_held, self.paused = True, paused
        kernel.sleep(seconds)


def boot(site, count=0):
    """Add `count` nodes, and end `baftd run` on all nodes before it starts anything."""
    nodes = [site.boot() for _ in range(count)]
    site.send(signal.SIGKILL, *(node.supervisor for node in site.nodes))
    site.sleep(2)
    return nodes


def start(site, tier="peer"):
    boot(site)
    attempt = Attempt(site, site.nodes)
    site.wait_for_resume()
    if tier:
        site.wait_for_commit(tier)
    return attempt


def expect(site, state, *, alive):
    """Check the status on every node, and that none restores a live attempt."""
    from baftd.errors import TryAgain
    from baftd.wire.messages import RestoreRequest, StatusRequest

    for node in [one for one in site.nodes if one.daemon.alive]:
        assert not alive or isinstance(node.request(RestoreRequest(JOB)), TryAgain), f"{node.name} restored the job"
        progress = node.request(StatusRequest(remains=True)).progress[JOB]
        assert (progress.state, progress.alive) == (state, alive), progress


def launch_in_vain(site, nodes):
    second, before = Attempt(site, nodes), len(site.log.find("rank_failed", error="TryAgain"))
    site.wait_until(lambda: not any(rank.alive for rank in second.ranks), "a refusal", within=90)
    assert len(site.log.find("rank_failed", error="TryAgain")) == before + len(nodes)


def take_over(site, old, within):
    new = Attempt(site, site.nodes)
    site.wait_for_resume(within)
    site.send(signal.SIGKILL, *old.ranks)
    site.wait_for_commit("peer")
    return new


@scenario(**SMALL)
def paused_job_is_not_replaced(site):
    """Rank 1 waits idly for rank 0. The refused launch fails on a node without ranks, which must not count."""
    attempt = start(site)
    attempt.hold(10, paused=[0])
    launch_in_vain(site, [site.nodes[1], *boot(site, 1)])
    expect(site, "paused", alive=True)
    site.send(signal.SIGKILL, site.nodes[0].daemon)
    site.nodes[0].start_daemon()
    site.sleep(1)
    expect(site, "paused", alive=True)
    attempt.is_held = False


@scenario(**SMALL)
def busy_job_is_replaced_only_once_it_stalls(site):
    attempt = start(site)
    attempt.hold(300, busy=True)
    launch_in_vain(site, site.nodes)
    expect(site, "training", alive=True)
    site.sleep(300)
    expect(site, "stalled", alive=False)
    take_over(site, attempt, within=10)


def hang_after_work(site, attempt, seconds):
    attempt.work = idle
    site.sleep(seconds)
    expect(site, "stalled", alive=False)
    take_over(site, attempt, within=10)


def watch(site, seconds):
    """Check every few seconds that the job counts as training."""
    until = kernel.now + seconds
    while kernel.now < until:
        site.sleep(7)
        expect(site, "training", alive=True)


@scenario(**SMALL | {"nodes": [1, 2]})
def working_job_is_replaced_only_once_it_hangs(site):
    """Rank 0 reads batches from slow storage, and any other rank waits idly for it."""
    attempt = start(site, "memory")
    attempt.work = read_batch
    attempt.hold(0)
    watch(site, 90)
    launch_in_vain(site, site.nodes)
    attempt.work = idle
    site.sleep(63)
    expect(site, "stalled", alive=False)
    Attempt(site, site.nodes)
    site.wait_for_resume(10)
    site.send(signal.SIGKILL, *attempt.ranks)


@scenario(**SMALL)
def busy_evaluation_is_never_replaced(site):
    attempt = start(site)
    attempt.work = read_batch
    attempt.hold(700, busy=True)
    launch_in_vain(site, site.nodes)
    attempt.work = idle
    site.sleep(600)
    expect(site, "training", alive=True)
    hang_after_work(site, attempt, 35)


@scenario(**SMALL)
def calls_of_another_model_keep_a_job_alive(site):
    attempt = start(site)
    attempt.work = forward
    attempt.hold(0)
    watch(site, 150)
    hang_after_work(site, attempt, 63)


@scenario(**SMALL)
def rare_batches_keep_a_job_alive(site):
    """Nothing tells the wait for the first batch from a hang."""
    attempt = start(site)
    attempt.work = partial(read_batch, 100)
    attempt.hold(110)
    watch(site, 300)
    hang_after_work(site, attempt, 300)


@scenario(**SMALL)
def compiler_keeps_a_job_alive(site):
    attempt = start(site)
    attempt.work = partial(compile_for, 800)
    attempt.hold(10)
    attempt.work = idle
    site.sleep(700)
    expect(site, "training", alive=True)
    hang_after_work(site, attempt, 170)


@scenario(**SMALL)
def work_before_the_first_step_keeps_a_job_alive(site):
    attempt = start(site, tier=None)
    attempt.work = read_batch
    attempt.hold(700)
    expect(site, "training", alive=True)
    hang_after_work(site, attempt, 635)


@scenario(**SMALL)
def hang_inside_a_model_call_is_no_work(site):
    def forward():
        read_batch(0)
        kernel.sleep(1000)

    attempt = start(site)
    attempt.work = forward
    attempt.hold(35)
    expect(site, "stalled", alive=False)
    take_over(site, attempt, within=10)


@scenario(**SMALL)
def work_does_not_excuse_a_stopped_rank(site):
    attempt = start(site)
    attempt.work = read_batch
    attempt.hold(10)
    site.send(signal.SIGSTOP, attempt.ranks[1])
    site.sleep(32)
    expect(site, "stalled", alive=False)
    take_over(site, attempt, within=20)


@scenario(settings=UNATTENDED, **SMALL)
def supervised_work_is_not_replaced(site):
    site.wait_for_commit("memory")
    site.inject("visible_evaluation", rank=0, seconds=200, once=True)
    watch(site, 220)
    assert site.attempt == 1


@scenario(**SMALL)
def first_step_is_replaced_only_after_a_long_idle_time(site):
    attempt = start(site, tier=None)
    attempt.hold(700, busy=True)
    expect(site, "training", alive=True)
    attempt.hold(650)
    expect(site, "stalled", alive=False)
    take_over(site, attempt, within=10)


@scenario(**SMALL)
def loading_job_is_not_replaced(site):
    from baft_client.session import Session

    old = start(site)
    site.send(signal.SIGKILL, *old.ranks)
    restored = Session.restored
    Session.restored = lambda session: (kernel.sleep(150), restored(session))
    Attempt(site, site.nodes)
    site.sleep(10)
    launch_in_vain(site, site.nodes)
    expect(site, "starting", alive=True)
    site.wait_for_resume()


@scenario(steps=3, rates=Rates(disk=0.05), **SMALL | {"shard_gb": 16})
def finishing_job_is_not_replaced(site):
    attempt = start(site, "memory")
    site.sleep(20)
    launch_in_vain(site, site.nodes)
    expect(site, "training", alive=True)
    site.wait_until(lambda: not any(rank.alive for rank in attempt.ranks), "the end of the job")
    assert site.committed["durable"] == 3


@scenario(**SMALL)
def job_with_a_stopped_daemon_is_not_replaced(site):
    start(site)
    site.send(signal.SIGTERM, site.nodes[1].daemon)
    site.sleep(90)
    assert not site.nodes[1].daemon.alive
    expect(site, "training", alive=True)
    site.nodes[1].start_daemon()


def replace_after_each_fault(site, **survivor):
    attempt = start(site)
    for number, state, seconds in ((signal.SIGKILL, "failed", 1), (signal.SIGSTOP, "stalled", 31), (0, "stalled", 13)):
        attempt.hold(5, **survivor)
        if number:
            site.send(number, attempt.ranks[1])
        else:
            site.lose(site.nodes[1])
            boot(site, 1)
        site.sleep(seconds)
        expect(site, state, alive=False)
        attempt = take_over(site, attempt, within=20)  # The restore waits 10 s to salvage a snapshot.


@scenario(**SMALL)
def paused_survivor_is_replaced(site):
    replace_after_each_fault(site, paused=[0, 1])


@scenario(**SMALL)
def spinning_survivor_is_replaced(site):
    replace_after_each_fault(site, busy=True)


@scenario(**SMALL)
def survivor_without_a_commit_is_replaced(site):
    attempt = start(site, tier=None)
    attempt.hold(5, paused=[0], busy=True)
    site.lose(site.nodes[1])
    boot(site, 1)
    take_over(site, attempt, within=20)


@scenario(nnodes=(2, 2), settings={"interval": "10 steps"}, **SMALL)
def drain_waits_for_an_evaluation(site):
    site.wait_for_resume()
    site.boot()
    site.wait_until(lambda: site.step == 15, "a step without a snapshot")
    group, until, time.process_time = site.groups[-2], kernel.now + 200, lambda: kernel.now
    all_reduce = group.all_reduce
    group.all_reduce = lambda rank: (kernel.sleep(max(0, until - kernel.now)), all_reduce(rank))
    site.sleep(90)
    site.nodes[0].roster("drain", "n0")
    assert site.wait_for_resume(within=150).step >= 15


def begin_work(site, effect="visible_evaluation"):
    """Let rank 0 work for 200 s after a step without a snapshot. The other node's rank waits idly."""
    site.wait_for_resume()
    site.wait_until(lambda: site.step == 14, "a step without a snapshot")
    site.inject(effect, rank=0, seconds=200, once=True)
    site.wait_until(lambda: site.log.find("struck"), "the work")
    site.repair()


RARE_SNAPSHOTS = {"settings": {"interval": "10 steps"} | UNATTENDED, **SMALL}


def drain_during_work(site, seconds):
    site.boot()
    begin_work(site)
    site.sleep(seconds)
    site.nodes[0].roster("drain", site.members[-1].name)
    site.sleep(195 - seconds)
    assert all(rank.alive for rank in site.groups[0].ranks.values()), "the drain has not waited"
    assert site.wait_for_resume(within=60).step >= 15


@scenario(nnodes=(2, 2), **RARE_SNAPSHOTS)
def drain_waits_for_work_that_has_just_begun_on_another_node(site):
    drain_during_work(site, 1)


@scenario(nnodes=(2, 2), **RARE_SNAPSHOTS)
def drain_waits_for_long_work_on_another_node(site):
    drain_during_work(site, 90)


@scenario(**RARE_SNAPSHOTS)
def restart_waits_for_work_on_another_node(site):
    begin_work(site)
    site.sleep(40)
    site.nodes[1].order("restart")
    site.sleep(155)
    assert all(rank.alive for rank in site.groups[0].ranks.values()), "the restart has not waited"
    assert site.wait_for_resume(within=60).step >= 15


@scenario(nnodes=(2, 2), **RARE_SNAPSHOTS)
def drain_does_not_wait_for_a_hang(site):
    site.boot()
    begin_work(site, "hang")
    site.nodes[0].roster("drain", site.members[-1].name)
    site.wait_until(lambda: site.attempt == 2, "the next attempt", within=100)
