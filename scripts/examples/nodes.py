"""Four simulated nodes and a Redis server on one machine, for the demo in cluster.py.

As root, each node gets a network namespace, and a bridge connects them. Otherwise the nodes share the loopback address.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from demonstration import HOME, LOGS, DemoError, Host, baftd, directories, environment, free_port, stop_daemon

__all__ = ["Nodes", "Redis", "four_nodes"]

NAMES = ("node-a", "node-b", "node-c", "node-d")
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
        # setpriv kills the server when this process exits, even on SIGKILL.
        self._command = [*prefix, "setpriv", "--pdeathsig", "KILL", program, "--bind", address, "--port", str(port)]
        self._command += ["--unixsocket", str(self._socket), "--dir", str(data), "--appendonly", "yes", "--save", ""]
        self._command += ["--protected-mode", "no"]  # not reachable from other machines
        self.start()

    def start(self) -> None:
        """Start the server and wait until it responds."""
        self.data.mkdir(exist_ok=True)
        with (LOGS / "redis.log").open("ab") as log:
            self.process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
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

    hosts: dict[str, Host]
    """Hosts by node name."""
    redis: Redis

    def baftd(self, node: str, *arguments: str) -> str:
        """Run the baftd command on a node and return its stdout."""
        return baftd(*arguments, env=self.hosts[node].env, prefix=self.hosts[node].prefix)

    def ranks(self, *nodes: str) -> list[Host]:
        """Return a rank-to-host assignment with two ranks on each of the given nodes."""
        return [self.hosts[node] for node in nodes for _ in range(2)]


@contextlib.contextmanager
def four_nodes() -> Iterator[Nodes]:
    """Start Redis and four nodes, each with its own directories and daemon."""
    with contextlib.ExitStack() as stack:
        dirs = stack.enter_context(directories())
        isolated = os.geteuid() == 0 and all(shutil.which(tool) for tool in ("ip", "nsenter"))
        names = ("redis", *NAMES)
        prefixes = stack.enter_context(networks(names, dirs.run.name)) if isolated else dict.fromkeys(names, ())
        address = {host: f"{SUBNET}.{number}" if isolated else "127.0.0.1" for number, host in enumerate(names, 1)}
        redis = Redis(prefixes["redis"], address["redis"], 6379 if isolated else free_port(), dirs.run / "redis-data")
        stack.callback(redis.stop)
        hosts = {}
        for name in NAMES:
            for path in (dirs.shm / name, HOME / name / "durable"):
                path.mkdir(parents=True)
            env = environment(dirs.run / name, dirs.shm / name, HOME / name, 200)
            env |= {"BAFTD_NODE": name, "BAFTD_REDIS": f"redis://{redis.address}", "BAFTD_INTERVAL": "4 steps"}
            hosts[name] = Host(env, address[name], prefixes[name])
        if isolated:
            exchange_keys(hosts)
        for name, place in hosts.items():
            stack.callback(stop_daemon, place, name)
        run_on_all(hosts, "start")
        yield Nodes(hosts, redis)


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
def networks(hosts: Sequence[str], name: str) -> Iterator[dict[str, tuple[str, ...]]]:
    """Create a network namespace per host and one for their bridge. Yield the command prefix that enters each."""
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
            host: ("nsenter", f"--net=/run/netns/{namespace}")
            for host, namespace in zip(hosts, host_namespaces, strict=True)
        }
    finally:
        for namespace in namespaces:
            subprocess.run(["ip", "netns", "delete", namespace], capture_output=True, timeout=30, check=False)
