"""Run a goodput job under a real launch command, which restarts it after each failure that is injected.

baftd's jobs and warm restarts run under `baftd run`. Otherwise a job is restarted cold in the quickest way that it has:
by torchrun's `--max-restarts`, which keeps the launcher, or else by starting the command again at once.

On two nodes, `baftd run` gets `--nnodes`, and a third node waits as a spare. Without `baftd run`, the spare needs no
service, and starts the command as soon as the watchdog fires.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from _blocks import snapshot_interval
from _goodput_analysis import Attempt, Event, Failure
from _goodput_run import JOB_NAME, STARTUP_TIMEOUT, STEP_TIMEOUT, node_services, read_events
from _ports import free_port
from _service import Service

from baftd.bootstrap._baftd_template import IDLE_TIME as TEMPLATE_IDLE_TIME
from baftd.bootstrap._baftd_template import TITLE as TEMPLATE_TITLE
from baftd.settings import SETTINGS
from baftd.system.processes import Process, descendants, find_process
from baftd.system.procfs import stat_fields
from scripts.harness.redis_server import RedisServer

__all__ = ["LAUNCHES", "NODE_LEASE", "Node", "RestartingJob", "Setup", "exit_on_sigterm", "restarting_job"]

LAUNCHES = {"python": 1, "torchrun": 2, "nodes": 2}
"""The number of ranks of each launch command. "nodes" is one torchrun with one rank on each of two nodes."""
NODE_LEASE = float(SETTINGS["node_lease"].parse(SETTINGS["node_lease"].default))
"""Seconds after which a lost node is replaced. The other methods get a watchdog that ends their ranks then."""
POLL_INTERVAL = 0.01
IDLE_WINDOW, IDLE_SHARE, IDLE_TIMEOUT = 0.7, 0.15, 90.0
"""A job is idle if it has used less than this share of a core in a window of this many seconds."""
_BAFTD = [sys.executable, "-m", "baftd.cli.main"]
_SCRIPT = Path(__file__).parent / "ranks" / "restarted_rank.py"


@dataclasses.dataclass(frozen=True)
class Setup:
    """How a job is checkpointed, launched and restarted."""

    method: str
    launch: str
    interval: int
    """Steps between checkpoints. With 0, baftd chooses."""
    step_seconds: float
    """Duration of a step, which places a failure within one."""
    tiny: bool
    warm: bool = False
    first_steps: int = 1
    """Steps after which the first attempt waits, unless its failure is already scheduled."""
    steps: int = 1
    """The same for later attempts, which also finish the step that was interrupted."""

    @property
    def is_supervised(self) -> bool:
        """Whether the job runs under `baftd run`."""
        return self.warm or self.method == "baftd"

    @property
    def has_roster(self) -> bool:
        """Whether `baftd run --nnodes` assigns the node ranks."""
        return self.launch == "nodes" and self.is_supervised


class Node:
    """The launch command on one node, and the daemon or agent that it needs."""

    def __init__(self, command: list[str], environ: dict[str, str], service: Service | None, log: Path) -> None:
        self._command, self._environ, self.service, self._log = command, environ, service, log
        self.launch()

    def launch(self) -> None:
        """Start the command."""
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(
                self._command, env=self._environ, cwd=self._log.parent, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def processes(self) -> list[Process]:
        """Return the daemon, the command and their descendants, parents first."""
        roots = [self.service.pid] if self.service is not None else []
        roots += [self.process.pid] if self.process.poll() is None else []
        return [*filter(None, map(find_process, roots)), *descendants(roots)]

    def has_templates(self, count: int) -> bool:
        """Return whether so many processes have left a template for a warm restart, and those have settled."""
        uptime, ages = time.clock_gettime(time.CLOCK_BOOTTIME), []
        for process in self.processes():
            with contextlib.suppress(OSError):  # it has exited
                if Path(f"/proc/{process.pid}/comm").read_text().strip() == TEMPLATE_TITLE:
                    ages.append(uptime - process.start / os.sysconf("SC_CLK_TCK"))
        return len(ages) >= count and min(ages) > TEMPLATE_IDLE_TIME + IDLE_WINDOW

    def is_spare(self) -> bool:
        """Return whether `baftd run` has reported that it waits for a node rank."""
        return "waits as a spare" in self._log.read_text(errors="replace")

    def drain(self) -> subprocess.Popen[bytes]:
        """Start `baftd drain` for this node."""
        with self._log.open("ab") as log:
            command = [*_BAFTD, "drain", self._environ["BAFTD_NODE"]]
            return subprocess.Popen(command, env=self._environ, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def restarts(self) -> int:
        """Return the number of restarts that `baftd run` has announced."""
        return self._log.read_text(errors="replace").count(". Restart ")

    def send(self, number: int) -> None:
        """Signal all processes."""
        for process in self.processes():
            process.send(number)

    def kill(self) -> None:
        """End all processes without letting them save or restart anything."""
        self.send(signal.SIGSTOP)
        processes = self.processes()
        for process in processes:
            process.send(signal.SIGKILL)
        self.process.wait(30)
        deadline = time.monotonic() + 30
        while any(find_process(process.pid) == process for process in processes) and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL)


class RestartingJob:
    """A running job. Use `restarting_job`. All methods raise RuntimeError if it does not behave as scheduled."""

    def __init__(
        self, setup: Setup, directory: Path, disk: Path, stack: contextlib.ExitStack, *, verbose: bool
    ) -> None:
        self._setup, self._directory, self._disk, self._stack = setup, directory, disk, stack
        self._ranks = LAUNCHES[setup.launch]
        self._port = free_port()
        self._settings = {"interval": f"{setup.interval} steps"} if setup.interval else {}
        if verbose:
            self._settings["log_level"] = "debug"
        if setup.has_roster:
            redis = stack.enter_context(RedisServer())
            self._settings |= {"redis": redis.url, "durable_dir": str(directory / "durable")}
            (directory / "durable").mkdir()
        self._nodes: list[tuple[Node, contextlib.ExitStack]] = []
        self._lost: list[contextlib.ExitStack] = []
        self._started_nodes = self._relaunches = 0
        self._failures: list[Failure] = []
        self._launched: list[float] = []
        """When the job was started, and when the ranks of each failed attempt had exited."""
        self._restarted: dict[int, float] = {}
        """With two nodes, when the survivor announced its restart, by failed attempt."""
        self._drains: dict[int, subprocess.Popen[bytes]] = {}
        """The running `baftd drain` commands, by the attempt that they end."""
        self._drained: dict[int, float] = {}
        spec = {**dataclasses.asdict(setup), "directory": str(directory / "checkpoints")}
        (directory / "spec.json").write_text(json.dumps(spec))

    def schedule(self, failure: Failure) -> None:
        """Schedule the end of the next attempt that has none. If it is waiting, its steps count from there."""
        path = self._directory / f"failure.{len(self._failures)}"
        path.with_name("partial").write_text(json.dumps(dataclasses.asdict(failure)))
        path.with_name("partial").rename(path)
        self._failures.append(failure)

    def run(self) -> list[Attempt]:
        """Run through the scheduled failures until the ranks wait for another one, and return all attempts."""
        if not self._launched:
            self._launched.append(time.monotonic())
            for node_rank in range(2 if self._setup.launch == "nodes" else 1):
                self._nodes.append(self._start_node(node_rank))
        for index in range(len(self._launched) - 1, len(self._failures)):
            self._follow_failure(index, self._failures[index])
        last = len(self._failures)
        self._wait(lambda: len(list(self._directory.glob(f"waiting.{last}.*"))) == self._ranks, "the restart")
        self._wait(lambda: not self._drains, "the end of `baftd drain`")
        while self._lost:
            self._lost.pop().close()
        exits = [*self._launched[1:], time.monotonic()]
        return [
            Attempt(launched, exited, self._events(index), self._restarted.get(index), self._drained.get(index))
            for index, (launched, exited) in enumerate(zip(self._launched, exits, strict=True))
        ]

    def interval(self) -> int:
        """Return the steps between checkpoints, which the daemon may have chosen."""
        service = self._nodes[0][0].service
        return self._setup.interval or (snapshot_interval(service) if service is not None else 1)

    def provide_spare(self) -> None:
        """Start a spare if the job needs one, and wait until it has joined."""
        if self._setup.has_roster and len(self._nodes) == self._ranks:
            self._nodes.append(self._start_node(self._ranks))
            self._wait(self._nodes[-1][0].is_spare, "the spare")

    def wait_until_idle(self) -> bool:
        """Wait until background work, such as preparing a warm restart, has ended. Return False after a timeout."""
        deadline = time.monotonic() + IDLE_TIMEOUT
        while time.monotonic() < deadline:
            before = self._cpu_seconds()
            time.sleep(IDLE_WINDOW)
            used = sum(seconds - before.get(process, 0.0) for process, seconds in self._cpu_seconds().items())
            # On a busy machine, a process of low priority can be runnable without getting any time.
            is_idle = used < IDLE_SHARE * IDLE_WINDOW and not any(process.state == "R" for process in before)
            templates = {"python": 1, "torchrun": 3, "nodes": 2}[self._setup.launch]
            if is_idle and (not self._setup.warm or all(node.has_templates(templates) for node, _ in self._nodes)):
                return True
        return False

    def _cpu_seconds(self) -> dict[Process, float]:
        found = {process: stat_fields(process.pid) for node, _ in self._nodes for process in node.processes()}
        tick = os.sysconf("SC_CLK_TCK")
        return {process: (int(stat[11]) + int(stat[12])) / tick for process, stat in found.items() if stat}

    def _events(self, index: int) -> list[list[Event]]:
        return read_events(self._directory, f"events.{index}")

    def _follow_failure(self, index: int, failure: Failure) -> None:
        if self._setup.has_roster:  # sort by node rank, with the spare last
            self._wait(lambda: sum(map(bool, self._events(index))) == self._ranks, "the ranks")
            pids = [events[0]["pid"] for events in self._events(index)]
            self._nodes.sort(key=lambda one: [pid not in {p.pid for p in one[0].processes()} for pid in pids])
        survivor, noticed = self._nodes[0][0], None
        restarts = survivor.restarts()
        self._wait((self._directory / f"failed.{index}").exists, f"{failure}", steps=failure.steps)
        pids = [events[0]["pid"] for events in self._events(index)]  # a launch may have been repeated
        if failure.kind in ("node_loss", "drain"):
            node, stack = self._nodes.pop(1)
            self._lost.append(stack)
            if failure.kind == "drain":
                self._drains[index] = stack.enter_context(node.drain())
                stack.callback(self._drains[index].kill)
            else:
                noticed = time.monotonic() + NODE_LEASE
                node.send(signal.SIGSTOP)
                del pids[1:]
        ranks, exited = [process for pid in pids if (process := find_process(pid))], []

        def has_ended() -> bool:
            nonlocal noticed
            if not exited and not any(find_process(process.pid) == process for process in ranks):
                exited.append(time.monotonic())
            if noticed is not None and time.monotonic() >= noticed:
                noticed = None
                for process in ranks if self._setup.method != "baftd" else ():
                    process.send(signal.SIGKILL)
                if not self._setup.has_roster:
                    self._nodes.append(self._start_node(1))
            if self._setup.has_roster and failure.kind != "drain" and index not in self._restarted:
                if survivor.restarts() == restarts:
                    return False
                self._restarted[index] = time.monotonic()
            return bool(exited) and noticed is None

        self._wait(has_ended, f"the exit after {failure}")
        self._launched += exited

    def _wait(self, condition: Callable[[], bool], what: str, steps: int = 0) -> None:
        """Wait for `condition`, and meanwhile restart the commands that have exited and have nobody else to do that."""
        deadline = time.monotonic() + STARTUP_TIMEOUT + steps * STEP_TIMEOUT
        while not condition():
            for node, _ in self._nodes:
                if (code := node.process.poll()) is not None:
                    if self._restarts_itself or self._relaunches >= len(list(self._directory.glob("failed.*"))):
                        raise self._error(f"the command exited with {code} before {what}")
                    self._relaunches += 1
                    node.launch()
            for index, drain in list(self._drains.items()):
                if drain.poll() == 0:
                    self._drained[index] = time.monotonic()
                    del self._drains[index]
                elif drain.returncode:
                    raise self._error(f"`baftd drain` exited with {drain.returncode}")
            if time.monotonic() > deadline:
                raise self._error(f"timed out waiting for {what}")
            time.sleep(POLL_INTERVAL)

    @property
    def _restarts_itself(self) -> bool:
        return self._setup.is_supervised or self._setup.launch == "torchrun"

    def _error(self, text: str) -> RuntimeError:
        logs = [f"{path.name}:\n{path.read_text(errors='replace')[-3000:]}" for path in self._directory.glob("*.log")]
        return RuntimeError("\n".join([f"{self._setup.method} under {self._setup.launch}: {text}", *logs]))

    def _start_node(self, node_rank: int) -> tuple[Node, contextlib.ExitStack]:
        setup, name = self._setup, f"node{self._started_nodes}"
        self._started_nodes += 1
        stack = self._stack.enter_context(contextlib.ExitStack())
        settings = {**self._settings, "node": name} if setup.is_supervised else None
        environ, service = stack.enter_context(node_services(setup.method, self._disk, settings))
        if service is not None:
            stack.callback(lambda: (self._directory / f"{name}.daemon.log").write_text(service.log()))
        environ |= {
            "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
            "HF_HUB_OFFLINE": "1",  # the run without failures has downloaded the model
        }  # fmt: skip
        if setup.launch == "python":
            environ |= {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(self._port)}
        node = Node(self._command(node_rank), environ, service, self._directory / f"{name}.log")
        stack.callback(node.kill)
        return node, stack

    def _command(self, node_rank: int) -> list[str]:
        setup, command = self._setup, [sys.executable]
        if setup.launch != "python":
            command += ["-m", "torch.distributed.run"]
        if setup.has_roster:
            command += ["--nproc-per-node=1"]
        elif setup.launch == "nodes":
            command += ["--nnodes=2", f"--node-rank={node_rank}", "--nproc-per-node=1"]
            command += ["--master-addr=127.0.0.1", f"--master-port={self._port}"]
        elif setup.launch == "torchrun":
            # A static rendezvous always shares its store, in which restarted ranks find the dead ones' addresses.
            command += ["--standalone", "--local-addr=127.0.0.1"]
            command += ["--nproc-per-node=2", f"--max-restarts={0 if setup.is_supervised else 100}"]
        command += [str(_SCRIPT), str(self._directory), setup.method]
        if not setup.is_supervised:
            return command
        flags = [] if setup.warm else ["--no-warm-restart"]
        if setup.has_roster:
            flags += ["--nnodes=2"]
        if setup.method == "baftd" or setup.has_roster:
            flags += [f"--job={JOB_NAME}"]
        if setup.interval:  # `baftd run` sees no progress of other methods, and failures can be only a step apart
            flags += ["--restart-delay=0s"]
        return [*_BAFTD, "run", "--crash-loop-limit=20", *flags, "--", *command]


def exit_on_sigterm() -> None:
    """Make SIGTERM clean up as Ctrl-C does, since a job that is left behind would keep restarting."""
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))


@contextlib.contextmanager
def restarting_job(setup: Setup, disk: Path, logs: Path | None = None) -> Iterator[RestartingJob]:
    """Set up a new job, and afterward end its processes and remove everything that it stored, except for `logs`."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="baftd-bench-", dir=disk)))
        if logs is not None:
            data = shutil.ignore_patterns("checkpoints", "durable")
            stack.callback(shutil.copytree, directory, logs, ignore=data, dirs_exist_ok=True)
        yield RestartingJob(setup, directory, disk, stack, verbose=logs is not None)
