"""The site as a scenario sees it: nodes with real daemons, the faults that can strike them, and ways to wait."""

import os
import shutil
import signal
from functools import partial
from ipaddress import IPv4Address

from baftd.daemon.service import Service
from baftd.errors import BaftError, TryAgain
from baftd.settings import load_settings
from baftd.supervision.model.incident import Request
from baftd.wire.client import Connection
from baftd.wire.messages import RestoreRequest, SaveRequest, StatusRequest
from baftd.wire.messages.incidents import IncidentSync
from baftd.wire.messages.operating import RunsRequest
from baftd.wire.messages.roster import RosterReply, RosterRequest
from tests.site import launcher
from tests.site.failures import ABORTS, ERRORS, OTHER_EFFECTS, Fault
from tests.site.hardware import Hardware
from tests.site.impairments import Impairments
from tests.site.kernel import Process, kernel
from tests.site.log import Log
from tests.site.loop import EventLoop
from tests.site.oracle import Oracle
from tests.site.spec import JOB
from tests.site.system import replace

RECOVERY_SECONDS = 900.0
"""The bound of the liveness invariant. It allows for one timeout of a collective."""


class Node:
    """One boot of one machine."""

    def __init__(self, site, name):
        self.site, self.name, self.powered = site, name, True
        self.hardware = Hardware(site.spec)
        self.daemon = self.service = self.loop = self.supervisor = self.member = None
        self.incidents = []
        """Those that its `baftd run` has reported to the daemon, including ongoing ones."""
        self.is_broken = False
        """Whether its ranks raise an ECC error in their next step."""
        self.health_problem = ""
        """Why its health check fails."""
        self.check_seconds = 0.5
        self.clock_offset = 0.0
        """The seconds by which its wall clock is ahead."""
        self.bulk_blocked = False
        """Whether a firewall refuses connections to its bulk port."""
        flags = {f"{kind}_dir": str(site.root / name / kind) for kind in ("run", "state", "shm", "keys")}
        disk = site.root / name if site.spec.local_disks else site.root
        flags |= {"node": name, "durable_dir": str(disk / "durable"), **site.spec.settings}
        if not site.spec.encrypted:
            flags["bulk_tls"] = "false"
        flags |= site.spec.node_settings.get(name, {})
        if site.spec.nodes > 1 or site.spec.nnodes:
            address = IPv4Address("127.0.1.0") + int(name[1:])
            flags |= {"redis": f"unix://{site.root}/redis", "listen": f"{address}:7411"}
        self.settings = load_settings(flags, {}, files=[])
        self.trainer_settings = load_settings(flags | site.spec.trainer_settings, {}, files=[])
        self.settings.shm_dir.mkdir(parents=True)
        self.settings.run_dir.mkdir(mode=0o700)

    def start_daemon(self):
        self.daemon = Process("daemon", self, self._serve)

    def _serve(self):
        kernel.sleep(kernel.random.uniform(0.3, 0.6))
        try:
            self.service = Service(self.settings)
            self.loop = EventLoop()
            self.loop.run_until_complete(self.service.serve())
        except TryAgain as error:  # systemd would start it again
            self.site.log.add("daemon_refused", why=str(error))
            kernel.sleep(2)
            self.start_daemon()

    def start_job(self):
        self.supervisor = Process("run", self, partial(launcher.supervise, self.site))

    @property
    def processes(self):
        return [process for process in kernel.processes.values() if process.node is self and process.alive]

    def request(self, message):
        """Send a request as a command on this node. Return the reply, the error, or None if it was killed."""
        results = [None]

        def ask():
            try:
                with Connection(self.settings.socket) as connection:
                    results.append(connection.request(message))
            except BaftError as error:
                self.site.log.add("command_failed", why=str(error))
                results.append(error)

        command = Process("command", self, ask)
        self.site.wait_until(lambda: not command.alive, f"an answer to {type(message).__name__}")
        return results[-1]

    def roster(self, action="list", node="", force=False):
        """Return the job's roster after `baftd nodes`, `drain` or `readmit` on this node, or the error."""
        reply = self.request(RosterRequest(JOB, action, node, force))
        return reply.rosters.get(JOB) if isinstance(reply, RosterReply) else reply

    def order(self, kind):
        """Send what `baftd cancel` or `baftd restart` sends."""
        request = Request(kind=kind, by="ada@login", at=kernel.now)
        by_roster = RosterRequest(JOB, "submit", request=request)
        reply = self.request(by_roster if self.site.spec.nnodes else RunsRequest(JOB, request=request))
        assert not isinstance(reply, BaftError), reply

    def roll_back(self, step):
        self.site.oracle.on_rollback(step)
        assert self.request(RestoreRequest(job=JOB, step=step, force=True)).step == step

    def progress(self):
        return self.status().progress[JOB]

    def status(self):
        return self.request(StatusRequest(job=JOB, remains=True))

    def save(self):
        return self.request(SaveRequest(JOB))


def _request(connection, message, *args, real=Connection.request, **options):
    node = kernel.process.node
    if isinstance(message, IncidentSync) and message.incident and message.incident not in node.incidents:
        node.incidents.append(message.incident)
    return real(connection, message, *args, **options)


class Site:
    def __init__(self, spec, root, redis):
        self.spec, self.root, self.redis = spec, root, redis
        self.oracle = Oracle(spec)
        self.log = Log(self.oracle.on_event)
        self.groups = [launcher.Group(1, spec.world)]
        self.endpoints = {}
        """With `nnodes`, the group that meets at each address and port."""
        self.buggy_rank = None
        """The rank that raises an exception in its next step, on any node."""
        self.command = ["torchrun"]
        """That of the next `baftd run`."""
        self.notified = []
        """The node and the entry of each call of `--on-incident`."""
        self.replicas_fit = True
        """Whether `check` expects the job to replicate."""
        self.faults = []
        self.impair = Impairments(self)
        self.nodes = []
        self._booted = []

    def start(self):
        replace(Connection, request=_request)
        (self.root / "durable").mkdir()
        for _ in range(self.spec.nodes):
            self.boot()

    def boot(self, name=None):
        """Start a new node, or reboot the lost one with that name, which still has its state directory."""
        node = Node(self, name or f"n{len(self._booted)}")
        self._booted.append(node)
        self.nodes.append(node)
        node.start_daemon()
        node.start_job()
        return node

    def lose(self, node):
        """Cut a node's power."""
        self.log.add("FAULT", lost=node.name)
        self.oracle.on_memory_lost()
        self.nodes.remove(node)
        node.powered = False
        for process in node.processes:
            process.exit(-signal.SIGKILL)
        shutil.rmtree(node.settings.shm_dir)
        shutil.rmtree(node.settings.run_dir)

    def inject(self, effect, node=None, **conditions):
        """Add a `Fault`, and return it."""
        assert effect in ERRORS | ABORTS | OTHER_EFFECTS, f"there is no effect {effect}"
        assert effect != "nan" or self.spec.floats, "integers are always finite"
        assert effect != "overflow" or self.spec.loss_scale, "only a loss scaler notices overflows"
        self.log.add("FAULT", effect=effect, node=node and node.name, **conditions)
        self.faults.append(Fault(effect, node, **conditions))
        return self.faults[-1]

    def repair(self, *faults):
        """Remove these faults, or else all. The ranks that they have struck do not recover."""
        for fault in faults or list(self.faults):
            self.log.add("REPAIR", effect=fault.effect, node=fault.node and fault.node.name)
            self.faults.remove(fault)

    def send(self, number, *processes):
        for process in processes:
            if process.alive:
                self.log.add("FAULT", signal=signal.Signals(number).name, to=f"{process.node.name}/{process.name}")
                process.send_signal(number)

    def pause(self, seconds, *processes):
        self.send(signal.SIGSTOP, *processes)
        self.sleep(seconds)
        self.send(signal.SIGCONT, *processes)

    @property
    def ranks(self):
        """The processes of the newest attempt, by rank."""
        return self.groups[-2].ranks if len(self.groups) > 1 else {}

    @property
    def members(self):
        """The nodes of the newest attempt, by node rank."""
        return [one.node for one in self.groups[-2].launchers]

    @property
    def roster(self):
        """The newest roster that any `baftd run` has seen."""
        known = (node.member.roster for node in self.nodes if node.member and node.member.roster)
        return max(known, key=lambda roster: roster.revision)

    @property
    def account(self):
        return self.roster.account if self.spec.nnodes else self.nodes[0].service.context.incidents.account(JOB)

    @property
    def attempt(self):
        """The number of the newest attempt whose launchers have met."""
        return self.groups[-1].attempt - 1

    @property
    def replaced_and_silent(self):
        """The members of earlier attempts that still have their memory, but whose daemons do not answer."""
        replaced = {one.node for group in self.groups[:-2] for one in group.launchers}.difference(self.members)
        evicted = self.roster.evicted if self.spec.nnodes else {}
        cut_off = {name for name, eviction in evicted.items() if eviction.is_unreachable}
        silent = [node for node in self.nodes if node.daemon.stopped or not node.daemon.alive or node.name in cut_off]
        return [node for node in silent if node in replaced]

    @property
    def step(self):
        return len(self.oracle.lineage) - 1

    @property
    def committed(self):
        return self.oracle.committed

    def sleep(self, seconds):
        kernel.sleep(seconds)

    def wait_until(self, condition, what, within=RECOVERY_SECONDS):
        deadline = kernel.now + within
        while not (value := condition()):
            assert kernel.now < deadline, f"{within:g} s passed without {what}; step {self.step}, {self.committed}"
            kernel.sleep(0.1)
        return value

    def wait_for_commit(self, *tiers, within=RECOVERY_SECONDS):
        """Wait until each of the tiers has a step that is not computed yet."""
        assert set(tiers or [None]) <= {*self.committed}, f"name one or more of the tiers {[*self.committed]}"
        before, lineage = list(self.oracle.lineage), self.oracle.lineage

        def is_new(step):
            return step >= len(before) or before[step] != lineage[step]

        self.wait_until(lambda: all(is_new(self.committed[tier]) for tier in tiers), f"a commit in {tiers}", within)

    def wait_for_resume(self, within=RECOVERY_SECONDS):
        """Wait until the next attempt has loaded its checkpoint, and return its `Resumed`."""
        resumes, count = self.oracle.resumes, len(self.oracle.resumes)
        self.wait_until(lambda: len(resumes) > count, "a restart", within)
        return resumes[max(resumes)]

    def check(self):
        """Check that an unfinished job commits again in every tier. Then stop the site, and read the durable tier."""
        settings = self._booted[0].settings
        if self.step < self.spec.steps:
            replicated = self.spec.nodes > 1 and settings.redundancy != "none" and self.replicas_fit
            self.wait_for_commit("memory", *["peer"] * replicated)
            if settings.durable_every.seconds > 60 or settings.durable_every.steps > 20:  # too long to wait for
                step = self.step
                self.nodes[0].save()
                assert self.committed["durable"] >= step, f"step {step} was not saved"
            else:
                self.wait_for_commit("durable")
        for node in list(self.nodes):
            self.lose(node)
        if settings.durable_place:
            if self.spec.local_disks:
                self._gather_disks(settings.durable_dir)
            self.oracle.check_durable_tier(settings)

    def _gather_disks(self, target):
        """Move all nodes' checkpoints to `target`, except those whose removal the power loss has interrupted."""
        removed = {f"step-{event.fields['step']}.e{event.fields['epoch']}" for event in self.log.find("removed")}
        for disk in sorted(set(self.root.glob("*/durable")) - {target}):
            shutil.copytree(disk / JOB, target / JOB, copy_function=os.replace, dirs_exist_ok=True)
        for path in (target / JOB).iterdir():
            if path.name in removed:
                shutil.rmtree(path)
