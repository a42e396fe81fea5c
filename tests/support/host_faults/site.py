"""Simulated hosts with their own mounts and host names, which use the same paths and default settings.

Use a `Site` only in private PID, mount and network namespaces. It cleans nothing up: its processes and mounts end with
them. The test itself reads only the volumes, never the hosts' mounts, so that no fault can block it.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from scripts.harness.daemon import wait_until
from scripts.harness.faulty_fs import FaultyFileSystem
from scripts.harness.http_clients import HttpReply, fetch
from scripts.harness.namespaces import HostNamespaces, new_mounts
from scripts.harness.redis_server import RedisServer
from scripts.harness.zygote import Forked, ForkedZygote
from tests.support.host_faults.job import NAME

REBUILD_SECONDS = 10.0
TIMEOUT = 60.0
"""Seconds for anything that takes a few on an idle machine."""

MOUNT_POINTS = {"run_dir": "r", "state_dir": "s", "shm_dir": "m", "durable": "d"}
"""Names that cannot be mistaken for a message's mention of the dependency."""


@dataclass(frozen=True)
class Result:
    """The result of a `baftd` command."""

    code: int
    stdout: str
    stderr: str

    @property
    def text(self) -> str:
        return self.stdout + self.stderr

    def json(self) -> Any:
        assert self.stdout.startswith("{"), f"exit code {self.code} without JSON: {self.text[-800:]}"
        return json.loads(self.stdout)


class Link:
    """One host's TCP route to Redis, which can stall, break or lead to another server."""

    def __init__(self, target: int) -> None:
        self.flowing = threading.Event()
        self.flowing.set()
        self._target: int | None = target
        self._sockets: list[socket.socket] = []
        self._lock = threading.Lock()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"redis://127.0.0.1:{self._listener.getsockname()[1]}/0"
        threading.Thread(target=self._accept, daemon=True).start()

    def route(self, target: int | None) -> None:
        """End all connections, and forward new ones to the port `target`, or close them."""
        with self._lock:
            self._target = target
            while self._sockets:
                with contextlib.suppress(OSError):  # already disconnected
                    self._sockets.pop().shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        while True:
            client, _ = self._listener.accept()
            with self._lock:
                if self._target is None:
                    client.close()
                    continue
                pair = (client, socket.create_connection(("127.0.0.1", self._target)))
                self._sockets += pair
            for ends in (pair, pair[::-1]):
                ends[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self._forward, args=ends, daemon=True).start()

    def _forward(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):  # either side has disconnected
            while data := source.recv(1 << 16):
                self.flowing.wait()
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


class Host:
    """A machine with a volume mounted for each directory, and its daemon."""

    def __init__(self, site: Site, name: str, volumes: dict[str, Path], port: int) -> None:
        self.site, self.name, self.volumes = site, name, volumes
        self.url = f"http://127.0.0.1:{port}"
        self.apparent_uid = 0
        self.log = site.base / f"{name}.log"
        self.env = {
            "PATH": os.environ["PATH"],
            **{f"BAFTD_{one.removesuffix('_dir').upper()}_DIR": str(site.path(one)) for one in MOUNT_POINTS},
            "BAFTD_HTTP_LISTEN": f"127.0.0.1:{port}",
            "BAFTD_DURABLE_EVERY": "3 s",
            "BAFTD_RENDEZVOUS_TIMEOUT": "80 s",  # how long resume() waits for Redis; 5 min by default
            "BAFTD_DURABLE_KEEP": "1000",  # so that any deletion is a fault
            **({"BAFTD_REDIS": site.redis.url, "BAFTD_LISTEN": f"127.0.0.1:{port + 100}"} if site.redis else {}),
        }
        self.daemon: Forked
        self._mounts = new_mounts()
        self._launcher = ["nsenter", f"--mount={self._mounts.path}"]
        for dependency in volumes:
            self.mount(dependency)

    def mount(self, dependency: str) -> None:
        self._run("mount", "--bind", self.volumes[dependency], self.site.mount_point(dependency))

    def unmount(self, dependency: str) -> None:
        """Detach a volume, although files on it are open."""
        self._run("umount", "--lazy", self.site.mount_point(dependency))

    def mount_faulty(self, dependency: str) -> FaultyFileSystem:
        """Serve a volume through a file system that can fail."""
        self.unmount(dependency)
        return FaultyFileSystem(self.volumes[dependency], self.site.mount_point(dependency), self._launcher)

    def _run(self, *command: str | Path) -> None:
        subprocess.run([*self._launcher, *command], check=True, timeout=TIMEOUT)

    def spawn(self, module: str, arguments: Sequence[str], stdout: Path, stderr: Path, **env: str) -> Forked:
        """Run `module.main()` on this host."""
        place = HostNamespaces(file_systems=self._mounts.path, hostname=self.name, apparent_uid=self.apparent_uid)
        with stdout.open("ab") as out, stderr.open("ab") as err:
            return self.site.zygote.start(
                module, arguments, env=self.env | env, cwd=self.site.base, stdout=out, stderr=err, place=place
            )

    def baftd(self, *arguments: str) -> Result:
        """Run a command. Raise TimeoutError if it hangs."""
        stdout = self.site.base / "commands" / f"{next(self.site.serial):03}-{self.name}-{arguments[0]}.out"
        stderr = stdout.with_suffix(".err")
        process = self.spawn("baftd.cli.main", arguments, stdout, stderr)
        try:
            code = process.wait(TIMEOUT)
        except subprocess.TimeoutExpired:
            process.kill()
            raise TimeoutError(f"`baftd {arguments[0]}` on {self.name} hangs") from None
        return Result(code, stdout.read_text(), stderr.read_text())

    def start(self) -> str:
        """Start the daemon. Return an empty string once it runs, or its output if it exits."""
        offset = self.log.stat().st_size if self.log.exists() else 0
        self.daemon = self.spawn("baftd.cli.main", ["start", "--foreground"], self.log, self.log)
        wait_until(
            lambda: self.daemon.poll() is not None or (self._serves_http() and self._is_own_status()),
            f"the daemon of {self.name} to start or refuse",
            timeout=TIMEOUT,
            pause=0.3,
        )
        if self.daemon.poll() is None:
            return ""
        return f"exit code {self.daemon.poll()}: {self.log.read_bytes()[offset:].decode()}"

    def _serves_http(self) -> bool:
        try:
            return fetch(self.url, "/api/overview").status == 200
        except OSError:
            return False

    def _is_own_status(self) -> bool:
        return bool(self.baftd("status", "--json").json().get("pid") == self.daemon.pid)

    def kill(self) -> None:
        self.daemon.kill()
        self.daemon.wait(TIMEOUT)

    def power_off(self) -> None:
        """Kill the daemon, and lose what a reboot loses."""
        self.kill()
        for dependency in ("run_dir", "shm_dir"):
            empty(self.volumes[dependency])

    def get(self, path: str) -> HttpReply:
        """Request a page. The daemon closes its HTTP server while it rebuilds a directory, so wait for that."""
        deadline = time.monotonic() + REBUILD_SECONDS
        while True:
            try:
                return fetch(self.url, path)
            except ConnectionError:
                if time.monotonic() > deadline:
                    raise
            time.sleep(0.1)

    def metric(self, name: str) -> list[tuple[dict[str, str], float]]:
        """Return the labels and value of each series."""
        series = re.findall(rf"^{name}\{{(.*)\}} (\S+)$", self.get("/metrics").text, re.MULTILINE)
        return [(dict(re.findall(r'(\w+)="([^"]*)"', labels)), float(value)) for labels, value in series]

    def committed(self) -> int:
        """Return the newest step that is committed in memory."""
        series = self.metric("baftd_job_checkpoint_step")
        return int(max((value for labels, value in series if labels["tier"] == "memory"), default=0))


class Site:
    """Hosts that share a durable volume and, in a cluster, a Redis server."""

    def __init__(self, base: Path, *, cluster: bool) -> None:
        self.base = base
        self.zygote = ForkedZygote()
        self.serial = itertools.count(1)
        self.hosts: list[Host] = []
        # Cover both layouts: a directory below its mount point disappears, and a mount point stays behind, empty.
        self._subdirectory = "" if cluster else "baftd"
        self._ports = itertools.count(7500)
        for directory in (base / "commands", *map(self.mount_point, MOUNT_POINTS)):
            directory.mkdir(0o700, parents=True)
        self.redis = RedisServer(tcp=True, parent=base).start() if cluster else None
        self._durable = self.new_volume("durable")
        self.store = self.directory(self._durable, "durable")
        """The real durable directory, whatever the hosts have mounted."""

    def mount_point(self, dependency: str) -> Path:
        return self.base / "mnt" / MOUNT_POINTS[dependency]

    def directory(self, volume: Path, dependency: str) -> Path:
        """Return a dependency's directory on its volume."""
        return volume if dependency == "shm_dir" else volume / self._subdirectory

    def path(self, dependency: str) -> Path:
        """Return the value of a dependency's setting."""
        return self.directory(self.mount_point(dependency), dependency)

    def new_volume(self, dependency: str) -> Path:
        """Mount a tmpfs that only the hosts created afterwards can use."""
        volume = self.base / "volumes" / str(next(self.serial))
        volume.mkdir(parents=True)
        size = {"run_dir": "1m", "shm_dir": "48m"}.get(dependency, "4g")
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size},mode=700", "volume", volume], check=True)
        self.directory(volume, dependency).mkdir(0o700, exist_ok=True)
        return volume

    def new_host(self, name: str, **shared: Path) -> Host:
        """Create a host with new volumes, except for those in `shared`."""
        shared = {"durable": self._durable, **shared}
        volumes = {dependency: shared.get(dependency) or self.new_volume(dependency) for dependency in MOUNT_POINTS}
        return Host(self, name, volumes, next(self._ports))

    def start(self, hosts: Sequence[Host]) -> None:
        """Start daemons that have no reason to refuse."""
        for host in hosts:
            refusal = host.start()
            assert not refusal, f"the daemon of {host.name} did not start: {refusal[-800:]}"

    def durable_steps(self, *, finalized: bool = True) -> dict[Path, int]:
        """Return the step of each directory in the real store that has all shards and, if `finalized`, a MANIFEST."""
        names = [f"rank-{rank:05}.{kind}" for rank in range(len(self.hosts)) for kind in ("safetensors", "manifest")]
        return {
            path: int(path.name.removeprefix("step-").partition(".")[0])
            for path in (self.store / NAME).glob("step-*")
            if all((path / name).exists() for name in names + ["MANIFEST"] * finalized)
        }


def empty(directory: Path) -> None:
    """Delete a directory's contents. A running daemon may create new files meanwhile."""
    for path in list(directory.iterdir()):
        if path.is_dir():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink(missing_ok=True)
