"""Random sites, and random faults that overlap each other and the recovery from earlier ones."""

import signal
from dataclasses import replace

from tests.site.hardware import FILE_OVERHEAD, Rates
from tests.site.kernel import Thread, kernel
from tests.site.spec import Spec

CRITICAL_MOMENTS = ("hello", "restore_plan", "restored", "declared", "taken_up", "interim_coordinator", "durable")
"""Log events right after which a fault is more likely to strike."""


def random_spec(random):
    nodes, step_seconds = random.choice([1, 2, 2, 3, 3, 4]), random.choice([1.0, 3.0, 3.0, 6.0])
    settings = {
        "durable_every": random.choice(["15 s", "30 s", "5 steps", "10 min"]),
        "interval": random.choice(["auto", "auto", "1 steps", "3 steps"]),
        "redundancy": random.choice(["auto", "auto", "peer", "none", *["parity"] * 2 * (nodes > 2)]),
    }
    spec = Spec(
        nodes=nodes,
        ranks_per_node=random.choice([1, 2]),
        shard_gb=step_seconds * random.choice([0.3, 1, 2]),
        device=random.random() < 0.6,
        data_parallel=random.random() < 0.3,
        step_seconds=step_seconds,
        skew=step_seconds * random.choice([0.01, 0.2]),
        start_seconds=random.choice([0.3, 5.0]),
        hang_timeout=random.choice([None, 60.0]),
        crash_loop_limit=10,  # random faults can end more attempts in a row than the default allows
        settings=settings,
    )
    if spec.device and random.random() < 0.3:  # a digest outlasts the step
        spec = replace(spec, rates=Rates(digest=spec.shard_gb / step_seconds / 6))
    if random.random() < 0.4:  # with replicas, 4.1 times the state is the least
        shards = random.choice([6 if settings["redundancy"] == "parity" else 4.1, 6]) * spec.ranks_per_node
        settings["memory_limit"] = f"{shards * ((spec.shard_bytes + FILE_OVERHEAD) // 1024):.0f} KiB"
    return spec


def random_member_spec(random):
    spec = random_spec(random)
    nodes = min(max(spec.nodes, 2), 3)
    can_shrink = spec.data_parallel and nodes > 2 and "memory_limit" not in spec.settings
    return replace(spec, nodes=nodes, nnodes=(nodes - can_shrink, nodes))


def _duration(random):
    return random.choice([0.5, 4, 12, 40]) * random.uniform(0.5, 1.5)


def _some_rank(site, random):
    return random.sample(list(site.ranks.values()), min(1, len(site.ranks)))


def kill_rank(site, node, random):
    site.send(random.choice([signal.SIGKILL, signal.SIGKILL, signal.SIGTERM]), *_some_rank(site, random))


def pause_rank(site, node, random):
    site.pause(_duration(random), *_some_rank(site, random))


def restart_daemon(site, node, random):
    daemon = node.daemon
    site.send(random.choice([signal.SIGKILL, signal.SIGKILL, signal.SIGTERM]), daemon)
    site.wait_until(lambda: not daemon.alive, "the daemon's exit")
    site.sleep(_duration(random))
    if node.powered and not node.daemon.alive:
        node.start_daemon()


def pause_daemon(site, node, random):
    site.pause(_duration(random), node.daemon)


def pause_node(site, node, random):
    site.pause(_duration(random), *node.processes)


def lose_node(site, node, random):
    if random.random() < 0.3:  # a preemption
        site.send(signal.SIGTERM, *node.processes)
        site.sleep(_duration(random))
    if node.powered:
        site.lose(node)
        site.sleep(_duration(random))
        site.boot(random.choice([node.name, None]))


def restart_redis(site, node, random):
    empty = random.random() < 0.5
    if site.redis.running:
        site.log.add("FAULT", redis="killed")
        site.redis.kill()
        site.sleep(_duration(random))
        site.log.add("FAULT", redis="started", empty=empty)
        site.redis.start(empty=empty)


def silence_redis(site, node, random):
    names = [one.name for one in random.choice([[node], site.nodes])]
    site.log.add("FAULT", redis="silent", nodes=names)
    site.redis.silent_for.update(names)
    site.sleep(_duration(random))
    site.log.add("FAULT", redis="reachable")
    site.redis.reconnect()


def save(site, node, random):
    site.log.add("FAULT", save=node.name)
    node.save()


def break_node(site, node, random):
    problem = random.choice(["is_broken", "is_broken", "health_problem"])
    site.log.add("FAULT", **{problem: node.name})
    setattr(node, problem, "a bad device")
    site.sleep(_duration(random))
    setattr(node, problem, "")


def drain_node(site, node, random):
    site.log.add("FAULT", drain=node.name)
    random.choice(site.nodes).roster("drain", node.name, force=random.random() < 0.5)


def inject_with_spares(site):
    """Add the faults of `baftd run --nnodes`. In the end, new nodes make up for those that were evicted."""
    for _ in range(kernel.random.randint(0, 2)):
        site.boot()
    inject(site, [break_node, break_node, drain_node, lose_node])
    site.sleep(15)
    evicted = site.nodes[0].roster().evicted
    while sum(node.name not in evicted for node in site.nodes) < site.spec.nodes:
        site.boot()


def inject(site, more_faults=()):
    random, threads = kernel.random, []
    faults = [kill_rank, kill_rank, pause_rank, restart_daemon, pause_daemon, pause_node, lose_node, save, *more_faults]
    faults += [restart_redis, silence_redis] * (site.spec.nodes > 1)
    site.sleep(random.uniform(0, 15 * site.spec.step_seconds))
    for _ in range(random.randint(2, 5)):
        if site.nodes:
            threads.append(Thread(random.choice(faults), args=(site, random.choice(site.nodes), random)))
            threads[-1].start()
        site.log.wait_for_next(random.choice(CRITICAL_MOMENTS), _duration(random))
        site.sleep(random.choice([0.002, 0.02, 1]) * random.random())
    site.wait_until(lambda: not any(thread.is_alive() for thread in threads), "the end of the faults")
