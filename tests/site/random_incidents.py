"""A series of recoverable incidents, some overlapping, in a small unattended job.

Whether a node is broken follows from the injected faults, never from baftd's opinion. A broken node is repaired and
readmitted only once it has been without a node rank for one to three minutes. Nobody readmits a healthy node.
A half-alive node is repaired only once the job has restarted despite it, and has trained for one to three minutes.
"""

import json
import signal
from dataclasses import replace
from functools import partial
from random import Random

from tests.site import half_alive
from tests.site.kernel import Thread, kernel
from tests.site.places import EARLY_WAITS
from tests.site.spec import JOB, UNATTENDED, Spec

INCIDENTS, SPARES = 10, 2
OVERLAP = 0.3
"""The chance that the next incident begins within 30 s, whether or not the job has recovered."""
DEADLINE = 3600
"""Seconds without a recovery after which a person is needed. One is also needed if any `baftd run` exits."""
COUNTS = (
    "incidents", "overlapping_incidents", "needed_a_person", "healthy_nodes_left_evicted",
    "healthy_nodes_left_set_aside", "flaky_nodes_evicted", "long_work_interrupted",
)  # fmt: skip
DIVERGENCES = ("nan", "differ", "overflow")
HALF_ALIVE_WEIGHT = 5
"""Of each kind. Together they are a third of the incidents."""


def random_spec(random):
    nodes = random.choice([2, 2, 2, 3, 3, 3, 5, 8])
    spec = Spec(
        nodes=nodes, nnodes=(nodes, nodes), shard_gb=1, compile_seconds=5, floats=True,
        data_parallel=random.random() < 0.5, library=random.choice(["nccl", "nccl", "nccl_sockets", "nccl_unknown"]),
        counts_collectives=random.random() < 0.7, health_check=random.random() < 0.5, loss_scale=1.0,
        settings=UNATTENDED | random.choice([{}, {}, {"durable_every": "1m"}]),
    )  # fmt: skip
    if not spec.counts_collectives or random.random() < 0.25:
        return spec
    early_waits = {random.randrange(spec.world): random.choice([*EARLY_WAITS])} if random.random() < 0.7 else {}
    return replace(spec, enqueues=True, recorder=random.choice(["", "completed", "started"]), early_waits=early_waits)


def run(site):
    site.wait_for_resume()
    for _ in range(SPARES):
        site.boot()
    site.wait_until(lambda: site.committed["peer"] >= 5, "training")
    print("figures", json.dumps(_Series(site).run()))


class _Series:
    def __init__(self, site):
        self._site, self._counts = site, dict.fromkeys(COUNTS, 0)
        self._random = Random(f"series {kernel.seed}")  # a change to baftd leaves the series much the same
        self._broken = {}
        """The lasting fault of each node that awaits its repair, or None."""
        self._is_alone = True
        """Whether the job had recovered when the newest incident began."""
        self._impaired = set()
        """The half-alive nodes, until they are repaired and readmitted."""
        self._transients, self._outages, self._counted = [], [], set()

    def run(self):
        site, random, counts, overlaps = self._site, self._random, self._counts, False
        while counts["incidents"] < INCIDENTS:
            kinds = self._kinds()
            (name,) = random.choices([*kinds], [weight for weight, _, _ in kinds.values()])
            _, nodes, begin = kinds[name]
            site.wait_until(partial(self._can_break, nodes), "a repair", within=DEADLINE)
            counts["incidents"] += 1
            self._is_alone = not overlaps or self._is_training(1)
            counts["overlapping_incidents"] += not self._is_alone
            site.log.add("INCIDENT", number=counts["incidents"], kind=name)
            begin()
            if overlaps := random.random() < OVERLAP and counts["incidents"] < INCIDENTS:
                site.sleep(random.uniform(0, 30))
            else:
                self._wait_for_recovery()
        site.impair.end()
        return counts

    # ------------------------------------------------------------------ incidents

    def _kinds(self):
        """Return each kind's weight, how many nodes it breaks, and its start. About one in five is a hang."""
        site, pick = self._site, self._random.choice
        once, always, start_up = self._once, self._break, (pick(["import", "warm_up"]),)
        may_diverge = not any(fault.effect in DIVERGENCES for fault in site.faults)
        impairments = {
            name: (HALF_ALIVE_WEIGHT, kind.nodes, partial(self._impair, name))
            for name, kind in half_alive.KINDS.items()
        }
        return impairments | {
            "crash": (14, 0, lambda: once(pick(["segfault", "illegal_access", "out_of_memory"]))),
            "lost node": (12, 1, self._lose),
            "hardware error": (12, 1, lambda: always("ecc")),
            "other error": (8, 1, lambda: always(pick(["segfault", "illegal_access"]), after=pick([0, 4]))),
            "abort with a hardware error": (7, 1, lambda: always("ecc_abort")),
            "other abort": (7, 1, lambda: always(pick(["illegal_access_abort", "unknown_abort", "silent_abort"]))),
            "error in start-up": (5, 1, lambda: (once("segfault"), always("missing_library", phases=start_up))),
            "shared hardware error": (5, 1, lambda: always("broken_link")),
            "hardware error of a kernel": (2, 0, lambda: self._outage("ecc")),
            "failed health check": (5 * site.spec.health_check, 1, self._fail_health_check),
            "bad spare": (5, 2, self._break_member_and_spare),
            "outage": (7, 0, lambda: self._outage("no_data", phases=("step", *start_up))),
            "outage in turn": (5, 0, lambda: self._outage("no_data", in_turn=True)),
            "error of a rank": (3, 1, lambda: self._outage("bug", rank=pick(range(site.spec.world)))),
            "nan": (7 * may_diverge, 0, lambda: self._diverge("nan")),
            "differ": (6 * may_diverge * site.spec.data_parallel, 0, lambda: self._diverge("differ", rank=1)),
            "overflow": (5 * may_diverge, 0, lambda: self._diverge("overflow")),
            "long work": (4, 0, self._work),
            "hang": (
                8,
                0,
                lambda: once(pick(["hang", "hang_in_forward", "device_hang", "freeze", "stop", "dead_link"])),
            ),
            "hang in start-up": (3, 0, lambda: (once("segfault"), once("hang", phases=start_up))),
            "hanging node": (4, 1, lambda: always("hang", phases=("step", *pick([(), start_up])))),
            "stall below forward": (3, 1, lambda: always("hang_in_forward")),
            "stalled device": (3, 1, lambda: always("device_hang")),
            "stall of a rank": (1, 1, lambda: self._outage("hang", rank=pick(range(site.spec.world)))),
            "no evidence": (2, 1, lambda: always("dead_link")),
        }

    def _can_break(self, nodes):
        """Keep enough healthy nodes for the job, unless it needs a person anyway."""
        return len({*self._broken, *self._impaired}) + nodes <= SPARES or self._has_exited()

    def _intact(self):
        return [node for node in self._site.nodes if node not in self._broken and node not in self._impaired]

    def _healthy(self, *, members):
        site = self._site
        usable = [node for node in self._intact() if node.name not in site.roster.evicted]
        return [node for node in usable if (node.name in site.roster.members) == members] or usable

    def _once(self, effect, **conditions):
        rank = self._random.randrange(self._site.spec.world)
        self._transients.append(self._site.inject(effect, rank=rank, once=True, **conditions))

    def _diverge(self, effect, **conditions):
        """Inject a divergence once the job has passed the previous one. An earlier one is meant to stop the run."""
        site = self._site
        previous = site.roster.history.bad_steps.get(JOB, 0)
        site.wait_until(lambda: site.committed["peer"] >= previous or self._has_exited(), "redone steps", DEADLINE)
        site.inject(effect, once=True, **conditions)

    def _break(self, effect, node=None, **conditions):
        node, local_rank = node or self._random.choice(self._healthy(members=True)), self._random.choice([None, 0, 1])
        self._await_repair(node, self._site.inject(effect, node, local_rank=local_rank, **conditions))
        return node

    def _lose(self):
        self._site.lose(node := self._random.choice(self._healthy(members=True)))
        self._await_repair(node)

    def _fail_health_check(self):
        self._break("illegal_access").health_problem = "a GPU has fallen off the bus"

    def _break_member_and_spare(self):
        spare = min(
            self._healthy(members=False), key=lambda node: (node.name in self._site.roster.set_aside, node.name)
        )
        self._break("missing_library", spare, phases=(self._random.choice(["import", "warm_up"]),))
        self._break(self._random.choice(["ecc", "illegal_access"]))

    def _work(self):
        """Let one rank of a healthy job work for longer than a hang may last, while the others wait for it."""
        site = self._site
        self._wait_for_recovery()
        attempt, rank, seconds = site.attempt, self._random.randrange(site.spec.world), self._random.uniform(130, 300)
        fault = site.inject("visible_evaluation", rank=rank, seconds=seconds)
        site.wait_until(lambda: fault.attempts, "the work")
        site.repair(fault)
        step = site.step
        site.wait_until(lambda: site.step > step, "the end of the work")
        if site.attempt != attempt:
            self._count("long_work_interrupted")

    def _outage(self, effect, **conditions):
        """Inject what is no node's fault. It reaches at least two nodes, since nothing could show that otherwise."""
        site, until = self._site, kernel.now + self._random.uniform(10, 120)
        fault = site.inject(effect, **conditions)
        nodes = 2 if fault.in_turn or fault.rank is not None else 1

        def end():
            while fault in site.faults and (kernel.now < until or len({*fault.attempts.values()}) < nodes):
                site.sleep(1)
            self._remove(fault)

        self._outages.append(fault)
        Thread(end).start()

    def _impair(self, name):
        """Leave nodes or Redis half alive for a while, and then make the job restart."""
        site, random, kind = self._site, self._random, half_alive.KINDS[name]
        is_alone = self._is_alone and not self._broken and not site.impair.active
        nodes = []
        for is_member in [True] * kind.members + [False] * kind.spares:
            nodes.append(random.choice(self._healthy(members=is_member)))
            self._impaired.add(nodes[-1])
        bounds, impairment = half_alive.Bounds(site, kind), kind.begin(site.impair, *nodes)
        is_redis_down = name == "hanging_redis"
        is_long = not is_redis_down and random.random() < 0.1
        site.sleep(400 if is_long else random.uniform(0, 60))
        bounds.on_failure()
        attempt = site.attempt
        if not is_redis_down and self._can_break(1) and random.random() < 0.5:
            self._lose()
        else:
            self._once("segfault")
        if is_redis_down:
            site.sleep(random.uniform(0, 30))
            site.impair.end(impairment)
        Thread(self._repair_impaired, args=(impairment, nodes, attempt, random.uniform(60, 180))).start()
        if is_alone:
            Thread(self._check_bounds, args=(bounds, self._counts["incidents"])).start()

    def _check_bounds(self, bounds, number):
        while self._counts["incidents"] == number and not bounds.is_over():
            self._site.sleep(1)

    # ------------------------------------------------------------------ repairs

    def _repair_impaired(self, impairment, nodes, attempt, seconds):
        site = self._site
        while seconds > 0 and impairment in site.impair.active:
            step = site.step
            site.sleep(site.spec.step_seconds)
            if site.step > step and site.oracle.lineage[-1] > attempt:
                seconds -= site.spec.step_seconds
        site.impair.end(impairment)
        for node in nodes:
            self._readmit(node)
            self._impaired.remove(node)

    def _readmit(self, node):
        site = self._site
        while node.name in (*site.roster.evicted, *site.roster.set_aside):
            site.nodes[0].roster("readmit", node.name)
            site.sleep(2)

    def _remove(self, fault):
        if fault in self._site.faults:
            self._site.repair(fault)

    def _await_repair(self, node, fault=None):
        self._broken[node] = fault
        Thread(self._repair, args=(node, self._random.uniform(60, 180))).start()

    def _repair(self, node, seconds):
        site = self._site
        while seconds > 0 and (self._broken[node] is None or self._broken[node] in site.faults):
            site.sleep(1)
            seconds -= not node.powered or node.name not in site.roster.members or node.name in site.roster.evicted
        self._remove(self._broken[node])
        node.health_problem = ""
        if not node.powered:
            site.boot(node.name)
        self._readmit(node)
        del self._broken[node]

    # ------------------------------------------------------------------ the verdict

    def _has_exited(self):
        return not all(node.supervisor.alive for node in self._site.nodes)

    def _is_training(self, steps):
        """Return whether an attempt that no fault has struck, or is about to, has replicated so many sound steps."""
        site, step = self._site, self._site.committed["peer"]
        is_struck = any(site.attempt in one.attempts or (one.once and not one.attempts) for one in site.faults)
        is_threatened = any(one in site.faults for one in self._outages) or any(
            self._broken[node] is None or "step" in self._broken[node].phases
            for node in site.members
            if node in self._broken
        )
        return (
            not (is_struck or is_threatened)
            and all(rank.alive for rank in site.ranks.values())
            and not any(site.attempt in one.attempts for one in self._outages)
            and site.oracle.lineage[: step + 1].count(site.attempt) >= steps
            and site.oracle.is_sound(step)
        )

    def _wait_for_recovery(self):
        site, steps, deadline = self._site, self._random.choice([3, 6, 15]), kernel.now + DEADLINE
        while not self._is_training(steps) and not self._has_exited() and kernel.now < deadline:
            site.sleep(1)
        if self._has_exited() or kernel.now >= deadline:
            self._call_a_person()
        for fault in [one for one in site.faults if one.once]:
            site.repair(fault)
        self._count_excluded_nodes()

    def _count(self, name, **fields):
        self._site.log.add(name.upper(), **fields)
        self._counts[name] += 1

    def _call_a_person(self):
        site = self._site
        self._count("needed_a_person")
        site.repair()
        site.impair.end()
        site.send(signal.SIGTERM, *(node.supervisor for node in site.nodes))
        stopped = list(site.nodes)
        site.wait_until(lambda: not any(node.supervisor.alive for node in stopped), "the end of the run")
        for node in stopped:
            node.start_job()
        site.wait_for_commit("peer")

    def _count_excluded_nodes(self):
        """A node whose transient faults have really ended two attempts in a row is flaky, and gets repaired too."""
        roster, healthy = self._site.roster, self._intact()
        self._counted &= {("evicted", name) for name in roster.evicted} | {("set_aside", n) for n in roster.set_aside}
        for node in healthy:
            ended = {attempt for one in self._transients for attempt, name in one.attempts.items() if name == node.name}
            last = max((g.attempt for g in self._site.groups if node in [one.node for one in g.launchers]), default=0)
            how = "evicted" if node.name in roster.evicted else "set_aside" if node.name in roster.set_aside else ""
            if how == "evicted" and ended >= {last - 1, last}:
                self._count("flaky_nodes_evicted", node=node.name)
                self._await_repair(node)
            elif how and (how, node.name) not in self._counted:
                self._counted.add((how, node.name))
                self._count(f"healthy_nodes_left_{how}", node=node.name)
