"""Simulated nodes and a Redis server on one machine, for the demos in cluster.py and quickstart_mindspore.py.

The nodes share the loopback address, or each gets a network namespace and a bridge connects them.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path

from demonstration import (
    BAFTD,
    HOME,
    LOGS,
    DemoError,
    Directories,
    Host,
    baftd,
    directories,
    environment,
    free_port,
    stop_daemon,
)

from baftd.cli.commands.trace import _node_trace
from baftd.cli.common.options import MAX_STEP
from baftd.errors import BaftError
from baftd.system.processes import Process, descendants, find_process
from baftd.telemetry.chrome_trace import TraceDocument, chrome_trace
from baftd.wire.client import Connection
from baftd.wire.messages import TraceReply, TraceRequest

__all__ = ["Nodes", "Redis", "start_nodes"]

DIE_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")
"""Command prefix that kills a child when this process exits, even on SIGKILL."""
SUBNET = "10.78.0"
"""Subnet of the network namespaces; not visible outside them."""


class Redis:
    """A private Redis server."""

    def __init__(self, prefix: tuple[str, ...], address: str, port: int, data: Path) -> None:
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath)])
        program = shutil.which("redis-server", path=path) or shutil.which("valkey-server", path=path)
        if program is None:
            raise DemoError("redis-server was not found. As root: apt-get install redis-server")
        self.address, self.data = f"{address}:{port}", data
        self._socket = data.parent / "redis.sock"
        self._command = [*prefix, *DIE_WITH_PARENT, program, "--bind", address, "--port", str(port)]
        self._command += ["--unixsocket", str(self._socket), "--dir", str(data), "--appendonly", "yes", "--save", ""]
        self._command += ["--protected-mode", "no"]  # not reachable from other machines
        self.start()

    def start(self) -> None:
        """Start the server and wait until it responds."""
        self.data.mkdir(exist_ok=True)
        with (LOGS / "redis.log").open("ab") as log:
            self.process = subprocess.Popen(
                self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
        deadline = time.monotonic() + 20
        while not self._ping():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise DemoError(f"Redis did not start: see {LOGS / 'redis.log'}")
            time.sleep(0.02)

    def _ping(self) -> bool:
        with socket.socket(socket.AF_UNIX) as client, contextlib.suppress(OSError):
            client.connect(str(self._socket))
            client.sendall(b"PING\r\n")
            return client.recv(64).startswith(b"+PONG")
        return False

    def kill_and_wipe(self) -> int:
        """Kill the server, delete its data and return its PID."""
        self.process.kill()
        self.process.wait()
        shutil.rmtree(self.data)
        return self.process.pid

    def stop(self) -> None:
        """Kill the server."""
        self.process.kill()
        self.process.wait()


@dataclass(frozen=True)
class Nodes:
    """The simulated cluster."""

    redis: Redis
    directories: Directories
    steps: int
    settings: Mapping[str, str]
    namespaces: Mapping[str, Host]
    """The address and command prefix of each node that has a network namespace."""
    hosts: dict[str, Host] = field(default_factory=dict)
    """The live nodes, by name."""
    _daemons: dict[str, int] = field(default_factory=dict)
    _commands: dict[str, list[subprocess.Popen[bytes]]] = field(default_factory=dict)

    def add(self, *names: str) -> None:
        """Start nodes, each with its own empty directories and daemon."""
        dirs = self.directories
        for name in names:
            for path in (dirs.shm / name, HOME / name / "durable"):
                path.mkdir(parents=True)
            env = environment(dirs.run / name, dirs.shm / name, HOME / name, self.steps)
            env |= {"BAFTD_NODE": name, "BAFTD_REDIS": f"redis://{self.redis.address}", **self.settings}
            self.hosts[name] = replace(self.namespaces.get(name, Host({})), env=env)
        if self.namespaces:
            exchange_keys(self.hosts)
        added = {name: self.hosts[name] for name in names}
        run_on_all(added, "start")
        for name, status in zip(names, run_on_all(added, "status", "--json"), strict=True):
            self._daemons[name] = json.loads(status)["pid"]

    def spawn(self, node: str, arguments: Sequence[str], env: dict[str, str], log: Path) -> subprocess.Popen[bytes]:
        """Start a baftd command on a node, with the additional variables `env`, in the directory of `log`."""
        host = self.hosts[node]
        log.parent.mkdir(parents=True, exist_ok=True)
        with log.open("wb") as output:
            process = subprocess.Popen(
                [*host.prefix, *DIE_WITH_PARENT, BAFTD, *arguments], env=host.env | env, cwd=log.parent,
                stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True,
            )  # fmt: skip
        self._commands.setdefault(node, []).append(process)
        return process

    def destroy(self, node: str) -> int:
        """Kill a node's daemon and commands, delete its memory and its disk, and return the number of processes."""
        killed = self._kill(node, self._daemons[node])
        shutil.copy(self.directories.run / node / "baftd.log", LOGS / f"{node}.log")
        del self.hosts[node]
        for parent in (self.directories.run, self.directories.shm, HOME):
            shutil.rmtree(parent / node)
        return killed

    def stop(self) -> None:
        """Kill the commands on all nodes, and then stop the daemons."""
        with contextlib.ExitStack() as stack:
            for name, host in self.hosts.items():
                stack.callback(stop_daemon, host, name)
            for name in self.hosts:
                stack.callback(self._kill, name)

    def _kill(self, node: str, *pids: int) -> int:
        commands = [process for process in self._commands.get(node, ()) if process.poll() is None]
        killed = kill_trees([*pids, *(process.pid for process in commands)])
        for process in commands:
            process.wait()
        return killed

    def committed_step(self, node: str, job: str, tier: str = "memory") -> int:
        """Return the newest step of `job` that `node` knows to be committed to `tier` on all nodes."""
        jobs = json.loads(self.baftd(node, "status", "--json"))["jobs"]
        return max((int(one["committed"].get(tier, 0)) for one in jobs if one["job"] == job), default=0)

    def trace(self, job: str, first: int) -> TraceDocument:
        """Return a running job's trace from step `first` on. The nodes share a clock, so they fit on one time axis."""
        traces = []
        for node in self.hosts:
            try:
                with Connection(self.directories.run / node / "baftd.sock", connect_timeout=30.0) as connection:
                    reply = connection.request(TraceRequest(job=job, first=first, last=MAX_STEP), 30.0)
            except BaftError as error:
                raise DemoError(f"cannot read the trace on {node}: {error}") from error
            if not isinstance(reply, TraceReply) or not reply.steps:
                raise DemoError(f"{node} has no trace of job {job}; see {LOGS}")
            traces.append(_node_trace(reply))
        return chrome_trace(job, traces)

    def baftd(self, node: str, *arguments: str) -> str:
        """Run the baftd command on a node and return its stdout."""
        return baftd(*arguments, env=self.hosts[node].env, prefix=self.hosts[node].prefix)

    def ranks(self, *nodes: str) -> list[Host]:
        """Return a rank-to-host assignment with two ranks on each of the given nodes."""
        return [self.hosts[node] for node in nodes for _ in range(2)]


@contextlib.contextmanager
def start_nodes(
    names: Sequence[str], steps: int, settings: Mapping[str, str], *, isolate: bool = False
) -> Iterator[Nodes]:
    """Start Redis and the nodes, and stop everything on them at the end.

    Args:
        names: The names of the initial nodes.
        steps: The number of steps in which four durable checkpoints are written.
        settings: Additional BAFTD_ variables for all nodes.
        isolate: Give Redis and each node a network namespace, if this process is root. No node can be added then.
    """
    with contextlib.ExitStack() as stack:
        dirs = stack.enter_context(directories())
        namespaces = {}
        if isolate and os.geteuid() == 0 and all(shutil.which(tool) for tool in ("ip", "nsenter")):
            namespaces = stack.enter_context(networks(("redis", *names), dirs.run.name))
        host = namespaces.get("redis", Host({}))
        redis = Redis(host.prefix, host.address, 6379 if namespaces else free_port(), dirs.run / "redis-data")
        stack.callback(redis.stop)
        nodes = Nodes(redis, dirs, steps, settings, namespaces)
        stack.callback(nodes.stop)
        nodes.add(*names)
        yield nodes


def kill_trees(pids: Sequence[int]) -> int:
    """Kill these processes and their descendants, and return their number.

    All are stopped first, so that none can start another process or save anything in reaction to a death.
    """
    stopped: set[Process] = set()
    try:
        while found := {*filter(None, map(find_process, pids)), *descendants(pids)} - stopped:
            stopped |= found
            for process in found:
                process.send(signal.SIGSTOP)
    finally:
        for process in stopped:
            process.send(signal.SIGKILL)
    deadline = time.monotonic() + 60
    while left := [process.pid for process in stopped if find_process(process.pid) == process]:
        if time.monotonic() > deadline:
            raise DemoError(f"the processes {left} did not exit after SIGKILL")
        time.sleep(0.02)
    return len(stopped)


def exchange_keys(hosts: dict[str, Host]) -> None:
    """Generate a key on each node and allow all keys everywhere. Daemons need keys to connect over a network."""
    lines = run_on_all(hosts, "keygen")
    for host in hosts.values():
        Path(host.env["BAFTD_STATE_DIR"], ".keys", "allowed").write_text("".join(lines))


def run_on_all(hosts: dict[str, Host], *arguments: str) -> list[str]:
    """Run a baftd command on all nodes concurrently and return their outputs."""
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda host: baftd(*arguments, env=host.env, prefix=host.prefix), hosts.values()))


@contextlib.contextmanager
def networks(hosts: Sequence[str], name: str) -> Iterator[dict[str, Host]]:
    """Create a network namespace per host and one for their bridge. Yield each host's address and prefix."""
    switch, *host_namespaces = namespaces = [f"{name}-{host}" for host in ("switch", *hosts)]
    commands = [f"netns add {namespace}" for namespace in namespaces]
    commands += [f"-n {switch} link add switch type bridge forward_delay 0", f"-n {switch} link set switch up"]
    for number, namespace in enumerate(host_namespaces, 1):
        commands += [
            f"-n {switch} link add port{number} type veth peer name eth0 netns {namespace}",
            f"-n {switch} link set port{number} master switch up",
            f"-n {namespace} address add {SUBNET}.{number}/24 dev eth0",
            f"-n {namespace} link set eth0 up",
            f"-n {namespace} link set lo up",
        ]
    try:
        for command in commands:
            result = subprocess.run(["ip", *command.split()], capture_output=True, text=True, timeout=30, check=False)
            if result.returncode != 0:
                raise DemoError(f"`ip {command}`: {result.stderr.strip()}")
        yield {
            host: Host({}, f"{SUBNET}.{number}", ("nsenter", f"--net=/run/netns/{namespace}"))
            for number, (host, namespace) in enumerate(zip(hosts, host_namespaces, strict=True), 1)
        }
    finally:
        for namespace in namespaces:
            subprocess.run(["ip", "netns", "delete", namespace], capture_output=True, timeout=30, check=False)
