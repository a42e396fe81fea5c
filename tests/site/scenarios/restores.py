"""`baftd restore` and `baftd save` for a job that is larger than a node."""

import json
import signal
from dataclasses import replace

from tests.site.hardware import Rates
from tests.site.kernel import Process, kernel
from tests.site.registry import scenario
from tests.site.scenarios.membership import SMALL
from tests.site.scenarios.takeover import Attempt, boot, start
from tests.site.spec import JOB

EVERY_STEP = {"interval": "1 step"}
SLOW_DISK = SMALL | {"rates": Rates(disk=0.02)}


def restore(node, **options):
    from baftd.wire.messages import RestoreRequest

    return node.request(RestoreRequest(JOB, **options))


def begin_restore(node, **options):
    """Start the command. Return its process, and the list to which it adds its progress reports and its reply."""
    from baftd.wire.client import Connection
    from baftd.wire.messages import RestoreRequest

    received = []

    def ask():
        with Connection(node.settings.socket) as connection:
            received.append(connection.request(RestoreRequest(JOB, **options), on_progress=received.append))

    return Process("command", node, ask), received


def wait_for_phase(site, received, word):
    site.wait_until(lambda: any(word in getattr(report, "what", "") for report in received), word)


def epoch(site):
    return site.nodes[0].service.jobs[JOB].machine.history.epoch


def slot_files(site):
    return {path for node in site.nodes for path in node.settings.shm_dir.rglob("*slot*")}


def durable_steps(site):
    return {int(path.parent.stem.removeprefix("step-")) for path in site.root.glob("durable/job/step-*/MANIFEST")}


def flip_byte(path):
    with path.open("r+b") as file:
        file.seek(middle := path.stat().st_size // 2)
        (byte,) = file.read(1)
        file.seek(middle)
        file.write(bytes([byte ^ 1]))


def save_older_step(site):
    """Return a step that is durable, and no longer in memory."""
    site.wait_for_commit("memory")
    step = site.nodes[0].save().step
    for _ in range(2):
        site.wait_for_commit("peer")
    return step


def reboot_all(site, up=None):
    """Erase the memory of all nodes, and start `up` of them without the job."""
    names = [node.name for node in site.nodes]
    for node in list(site.nodes):
        site.lose(node)
    for name in names[:up]:
        site.boot(name)
    boot(site)
    site.sleep(40)


def relaunch(site):
    for node in site.nodes:
        node.start_job()
    while len(site.nodes) < site.spec.nodes:
        site.boot()
    return site.wait_for_resume()


@scenario(nodes=[4, 16], ranks_per_node=2, shard_gb=11, step_seconds=6)
def restore_of_a_durable_step(site):
    site.wait_for_commit("memory")
    step = site.nodes[0].save().step
    reboot_all(site)
    began = kernel.now
    assert restore(site.nodes[0]).step == step
    print("figures", json.dumps({"restore_s": round(kernel.now - began, 2)}))
    assert not slot_files(site)
    assert relaunch(site).step == step


@scenario(nodes=[3], **SMALL, rates=Rates(node_disk=0.1))
def restore_uses_the_nodes_that_are_up(site):
    site.wait_for_commit("memory")
    step = site.nodes[0].save().step
    seconds = {}
    for up in (3, 1):
        reboot_all(site, up)
        command, received = begin_restore(site.nodes[0])
        site.wait_until(lambda command=command: not command.alive, "the restore")
        assert received[-1].step == step
        assert len({report.done for report in received if getattr(report, "total", 0)}) > 2
        assert not slot_files(site)
        seconds[up] = received[-1].seconds
    assert seconds[1] > 2.5 * seconds[3], seconds
    assert relaunch(site).step == step


@scenario(nodes=[3], **SLOW_DISK)
def node_is_lost_while_it_verifies(site):
    step = save_older_step(site)
    reboot_all(site)
    command, received = begin_restore(site.nodes[0])
    wait_for_phase(site, received, "verifying")
    site.lose(site.nodes[2])
    site.wait_until(lambda: not command.alive, "the restore")
    assert received[-1].step == relaunch(site).step == step


@scenario(**SMALL, settings=EVERY_STEP)
def failed_rollback_leaves_the_job_alone(site):
    from baftd.errors import NothingRestorable

    step = save_older_step(site)
    site.oracle.damaged.add(step)
    (shard,) = site.root.glob(f"durable/job/step-{step}.*/rank-00001.safetensors")
    flip_byte(shard)
    for selection in ({"step": step}, {"step": 10_000}, {"at_most": step}):
        assert isinstance(restore(site.nodes[0], force=True, **selection), NothingRestorable)
        assert (epoch(site), durable_steps(site)) == (1, {step})
        site.wait_for_commit("memory", "peer", within=30)
    flip_byte(shard)


@scenario(**SLOW_DISK, settings=EVERY_STEP | {"durable_keep": "1"})
def killed_rollback_leaves_the_job_alone(site):
    step = save_older_step(site)
    for phase in ("verifying", "saving"):
        command, received = begin_restore(site.nodes[0], step=step, force=True)
        wait_for_phase(site, received, phase)
        site.send(signal.SIGKILL, command)
        site.sleep(60)
        assert (epoch(site), site.attempt) == (1, 1)
        assert step in durable_steps(site)
    assert len(site.log.find("restore_canceled")) == len(durable_steps(site)) == 2


@scenario(**SLOW_DISK, settings=EVERY_STEP | {"durable_keep": "1"})
def job_saves_during_a_rollback(site):
    step = save_older_step(site)
    site.oracle.on_rollback(step)
    site.nodes[1].hardware.rates = Rates(disk=0.01)
    _, received = begin_restore(site.nodes[1], step=step, force=True)
    wait_for_phase(site, received, "verifying")
    for _ in range(5):
        site.wait_for_commit("memory", within=10)
    newest = site.step
    assert site.wait_for_resume().step == step
    assert min(durable_steps(site)) == step
    assert max(durable_steps(site)) >= newest


@scenario(**SLOW_DISK, start_timeout=20, settings={"rendezvous_timeout": "10 s"})
def launch_waits_for_a_long_restore(site):
    step = save_older_step(site)
    reboot_all(site, up=1)
    site.nodes[0].hardware.rates = replace(site.spec.rates, node_disk=0.025)
    _, received = begin_restore(site.nodes[0])
    wait_for_phase(site, received, "verifying")
    assert (relaunch(site).step, site.attempt) == (step, 2)
    assert received[-1].seconds > 40


def lose_node_of_hanging_job(site, attempt):
    """Return the newest step that the other nodes can restore."""
    site.wait_for_commit("peer")
    site.wait_for_commit("memory")
    attempt.hold(0)
    site.lose(site.nodes[1])
    site.sleep(40)
    plan = restore(site.nodes[0], dry_run=True)
    assert "peer" in {source.tier for source in plan.sources}
    return plan.step


def lost_shard_is_saved_in_place(site):
    attempt = start(site)
    step = lose_node_of_hanging_job(site, attempt)
    before = slot_files(site)
    site.send(signal.SIGKILL, *attempt.ranks)
    site.sleep(1)
    assert site.nodes[0].save().step == site.committed["durable"] == step
    assert slot_files(site) <= before
    reboot_all(site)
    assert relaunch(site).step == step


def rollback_after_a_loss_is_undone(site):
    attempt = start(site)
    older = save_older_step(site)
    step = lose_node_of_hanging_job(site, attempt)
    assert f"step {step} (fencing epoch 1) is kept" in restore(site.nodes[0], step=older, force=True).passed_over[-1]
    reboot_all(site)
    assert restore(site.nodes[0], step=step, epoch=1).step == relaunch(site).step == step


for name, redundancy, spec in (
    ("replica", "peer", SMALL),
    ("parity", "parity", SMALL),
    ("twin", "auto", SMALL | {"data_parallel": True}),
):
    spec = spec | {"nodes": [3], "settings": EVERY_STEP | {"redundancy": redundancy}}
    scenario(name=f"{name}_is_saved_in_place", **spec)(lost_shard_is_saved_in_place)
    scenario(name=f"rollback_preserves_a_{name}", **spec)(rollback_after_a_loss_is_undone)


@scenario(nodes=[3], **SMALL, settings=EVERY_STEP)
def failed_write_in_place_is_repeated(site):
    attempt = start(site)
    step = lose_node_of_hanging_job(site, attempt)
    obstacle = site.root / f"durable/job/step-{step}.e1"
    obstacle.touch()
    site.send(signal.SIGKILL, *attempt.ranks)
    site.wait_until(lambda: site.log.find("crashed_not_saved"), "a failure", within=60)
    obstacle.unlink()
    site.wait_until(lambda: site.committed["durable"] == step, "another try", within=90)
    assert epoch(site) == 2
    assert relaunch(site).step == step


@scenario(nodes=[3], **SLOW_DISK, settings=EVERY_STEP)
def restart_does_not_wait_for_a_write_in_place(site):
    attempt = start(site)
    step = lose_node_of_hanging_job(site, attempt)
    boot(site, 1)
    site.send(signal.SIGKILL, *attempt.ranks)
    site.wait_until(lambda: site.nodes[0].service.jobs[JOB].durable.writing_operations, "the write")
    Attempt(site, site.nodes)
    assert site.wait_for_resume(within=12).step == step
    site.wait_until(lambda: site.committed["durable"] >= step, "the write that the restart has fenced", within=120)


@scenario(nodes=[3], **SMALL, settings=EVERY_STEP)
def new_node_saves_a_step_from_replicas(site):
    attempt = start(site)
    step = lose_node_of_hanging_job(site, attempt)
    (new,) = boot(site, 1)
    site.send(signal.SIGKILL, *attempt.ranks)
    site.sleep(1)
    assert new.save().step == step == relaunch(site).step


@scenario(nodes=[3], **SMALL, settings=EVERY_STEP)
def save_begins_before_the_loss_is_known(site):
    attempt = start(site)
    site.wait_until(lambda: site.committed["memory"] > site.committed["peer"], "a step without replicas")
    site.send(signal.SIGKILL, site.nodes[1].daemon, *attempt.ranks)
    site.sleep(0.5)
    step = site.committed["peer"]
    assert site.nodes[0].save().step == step
    site.lose(site.nodes[1])
    assert relaunch(site).step == step
