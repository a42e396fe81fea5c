"""The real supervisor of `baftd run`, around a launcher and collectives that behave like torchrun and NCCL."""

import os
import signal
from functools import cached_property, partial
from types import SimpleNamespace

from baftd.run import member as _member
from baftd.run import monitor, supervisor
from baftd.run.private_directory import PrivateDirectory
from baftd.run.signals import SignalInbox
from baftd.supervision.rank_state import DeviceQueue
from baftd.system.processes import find_process
from tests.site import output, places, trainer
from tests.site.failures import ABORT, LIBRARIES, LINK_ERROR
from tests.site.kernel import Process, WaitQueue, kernel, wait_for
from tests.site.spec import JOB
from tests.site.system import replace

RENDEZVOUS_TIMEOUT = 600.0


class Group:
    """The launchers and ranks of one attempt."""

    def __init__(self, attempt, world):
        self.attempt, self.world, self.launchers, self.ranks = attempt, world, [], {}
        self.changed = WaitQueue()
        self.entered = [0] * world
        """The collectives that each rank's host has enqueued."""
        self.hung_devices = set()
        self.start_seconds = 0.0
        """What the slowest rank spends on importing and compiling."""
        self._completed = 0
        self._receiving = set()
        self._link_error = ""
        self._link_error_delays = {}
        self._broken = self.fresh = self.has_dead_link = False
        self.is_new_launch = False
        """Whether the attempt stands for one that the user has started, although `baftd run` restarts it."""

    @cached_property
    def unlucky_rank(self):
        return kernel.random.randrange(self.world)

    def on_exit(self, process):
        """Close the rank's connections. Those of a node without power stay open, and the collective hangs."""
        self._broken |= process.node.powered
        self.changed.notify()

    def break_link(self, lead):
        """Give all ranks the same hardware error, and those of the calling node `lead` seconds earlier."""
        self._link_error = LINK_ERROR
        for process in self.ranks.values():
            is_own = process.node is kernel.process.node
            self._link_error_delays[process] = -lead if is_own else lead
        self.changed.notify()

    def read_queue(self, rank, recorder):
        """Return what the rank's flight recorder shows."""
        if self.entered[rank] == self._completed and rank not in self._receiving:
            queue = DeviceQueue.EMPTY
        elif recorder == "started":
            queue = DeviceQueue.NOT_STARTED if rank in self.hung_devices else DeviceQueue.STARTED
        else:
            queue = DeviceQueue.PENDING
        return queue, self._completed

    def all_reduce(self, rank):
        spec = kernel.process.node.site.spec
        count = self.entered[rank] + 1
        if rank in spec.early_waits:
            self._wait_for_earlier_stages(rank, count, spec)
        self.entered[rank] = count
        is_blocked = self.has_dead_link or self.hung_devices or self._link_error or self._broken
        if min(self.entered) == count and not is_blocked:
            self._completed = count
        if self._completed == count or spec.early_waits:
            self.changed.notify()
        self._wait(places.log_loss if spec.enqueues else wait_for, lambda: self._completed >= count)
        if spec.jitter:
            self._be_late(spec.jitter)

    @staticmethod
    def _be_late(mean):
        """Hold up the rank's daemon, its node's hardware and then the rank itself, each for its own random time.

        The times are exponential, so the longest among n ranks is about ln(n) + 0.6 times the mean.
        """
        node = kernel.process.node
        node.loop.core.occupy(kernel.random.expovariate(1 / mean))
        node.hardware.stall(kernel.random.expovariate(1 / mean))
        kernel.sleep(kernel.random.expovariate(1 / mean))

    def _wait_for_earlier_stages(self, rank, count, spec):
        earlier = [other for other in range(self.world) if other not in spec.early_waits]

        def has_input():
            return all(self.entered[other] >= count and other not in self.hung_devices for other in earlier)

        self._receiving.add(rank)
        self._wait(places.EARLY_WAITS[spec.early_waits[rank]], has_input)
        self._receiving.remove(rank)

    def _wait(self, place, is_done):
        library = LIBRARIES[kernel.process.node.site.spec.library]
        deadline = kernel.now + library.timeout

        def check():
            """Fail inside the blocking call, as a library does, so that the traceback shows where the rank waited."""
            if is_done():
                return True
            reset = self._link_error or (self._broken and library.peer_exited)
            if not reset and kernel.now < deadline:
                return False
            if (delay := self._link_error_delays.get(kernel.process, 0.0)) > 0:
                kernel.sleep(delay)
            if (text := reset or library.timed_out) == ABORT:
                rank = next(rank for rank, process in self.ranks.items() if process is kernel.process)
                output.abort(rank, "" if reset else library.printed)
            raise trainer.expected(RuntimeError(text))

        place(check, [self.changed], library.timeout)


def _meet_by_name(site):
    """Wait for enough nodes, and number them by name."""
    me, spec, group = kernel.process, site.spec, site.groups[-1]
    group.launchers = sorted((one for one in [*group.launchers, me] if one.alive), key=lambda one: one.node.name)
    if len(group.launchers) == spec.nodes:
        site.groups.append(Group(group.attempt + 1, spec.world))
        group.changed.notify()
    return group if wait_for(lambda: group is not site.groups[-1], [group.changed], RENDEZVOUS_TIMEOUT) else None


def _meet_at_endpoint(site):
    """Take the node rank that `baftd run --nnodes` has assigned, and wait for the others."""
    host, port, rank, count = (
        os.environ[f"PET_{one}"] for one in ("MASTER_ADDR", "MASTER_PORT", "NODE_RANK", "NNODES")
    )
    rank, count = int(rank), int(count)
    group = site.endpoints.setdefault((host, port), Group(0, count * site.spec.ranks_per_node))
    group.launchers = group.launchers or [None] * count
    assert group.launchers[rank] is None, f"node rank {rank} was given to two nodes"
    assert rank or host == kernel.process.node.name, f"node rank 0 is not on {host}"
    group.launchers[rank] = kernel.process
    if all(group.launchers):
        group.attempt, group.fresh = site.groups[-1].attempt, site.groups[-1].fresh
        group.is_new_launch = site.groups[-1].is_new_launch
        site.groups[-1:] = [group, Group(group.attempt + 1, group.world)]
        group.changed.notify()
    return group if wait_for(lambda: group.attempt, [group.changed], RENDEZVOUS_TIMEOUT) else None


def _launch(site):
    """Meet the other nodes, and run this node's ranks until one fails."""
    me, spec = kernel.process, site.spec
    if (group := _meet_at_endpoint(site) if spec.nnodes else _meet_by_name(site)) is None:
        return 1

    first, ranks, signals, signaled = group.launchers.index(me) * spec.ranks_per_node, [], [], WaitQueue()
    signal.signal(signal.SIGTERM, lambda number, _: (signals.append(number), signaled.notify()))
    for rank in range(first, first + spec.ranks_per_node):
        process = group.ranks[rank] = Process(
            f"rank{rank}", me.node, partial(trainer.main, site, group, rank), os.environ
        )
        process.resources[group] = partial(group.on_exit, process)
        ranks.append(process)

    def have_exited():
        return not any(one.alive for one in ranks)

    queues = [signaled, *(one.exited for one in ranks)]
    wait_for(lambda: signals or have_exited() or any(one.status for one in ranks), queues)
    kernel.sleep(0.1)
    for number in (signal.SIGTERM, signal.SIGKILL):
        for process in ranks:
            process.send_signal(number)
        wait_for(have_exited, queues, me.node.trainer_settings.exit_wait + 10)
    return int(any(one.status for one in ranks))


class _Attempt:
    """Replaces `baftd.run.attempt.Attempt`, which starts real processes."""

    shim_died = False

    def __init__(self, site, command, environment, **options):
        self._launcher = Process("launcher", kernel.process.node, partial(_launch, site), environment)
        self.pid, self.changed, self.exits = self._launcher.pid, self._launcher.exited, {}

    def is_readable(self):
        return not (self._launcher.alive or self.exits)

    def poll(self):
        if not self._launcher.alive:
            self.exits[self.pid] = self._launcher.status

    def is_command(self, pid):
        return pid == self.pid

    def processes(self):
        family = (self._launcher, *self._launcher.children)
        return [find_process(one.pid) for one in family if one.alive]

    @property
    def is_over(self):
        return not self.processes()

    def take_recipients(self, number, processes):
        return []

    def close(self):
        assert self.is_over


def supervise(site):
    """Run `baftd run --no-start-daemon`."""
    replace(supervisor, Attempt=partial(_Attempt, site))
    if site.spec.polls_slowly:
        replace(monitor, POLL_INTERVAL=monitor.OBSERVE_INTERVAL)
        replace(_member, POLL_INTERVAL=0.2)
    spec, settings = site.spec, kernel.process.node.trainer_settings

    def notify(job, node, entry):
        site.notified.append((node, entry))

    options = supervisor.RunOptions(
        site.command, JOB, None, spec.crash_loop_limit, None, spec.hang_timeout, False, spec.start_timeout, notify
    )
    daemon = SimpleNamespace(expedite=lambda: None)

    def report(text):
        site.log.add("run", text=text)

    with SignalInbox(settings.save_signal) as signals:
        member = kernel.process.node.member = _join(site, options, signals, report) if site.spec.nnodes else None
        directory = PrivateDirectory(settings)
        relay = kernel.process.node.output = output.NodeOutput()
        run = supervisor.Supervisor(options, settings, {}, directory, signals, daemon, report, None, member, relay)
        status = run.run()
        if member is not None:
            member.close()
        site.oracle.on_run_exit(status, settings)
        return status


def _join(site, run, signals, report):
    def check_health(command, environment, is_canceled):
        until = kernel.now + kernel.process.node.check_seconds
        while kernel.now < until and not is_canceled():
            kernel.sleep(0.25)
        return kernel.process.node.health_problem

    replace(_member, check_health=check_health)
    replace(_member, choose_endpoint=lambda *_: (kernel.process.node.name, kernel.random.getrandbits(30)))
    options = _member.MemberOptions(
        site.spec.nnodes, "check" if site.spec.health_check else None, site.spec.join_timeout, run.command, run.notify
    )
    return _member.Member(JOB, options, kernel.process.node.trainer_settings, signals, report)
