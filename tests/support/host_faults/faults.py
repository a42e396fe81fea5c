"""The faults. Each is created before the daemons start, and can then be injected and repaired."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import subprocess
import threading
from collections.abc import Sequence

import redis

from scripts.harness.daemon import wait_until
from scripts.harness.redis_server import RedisServer
from tests.support.host_faults.site import TIMEOUT, Host, Link, Site, empty
from tests.support.host_faults.table import Cell


class Fault:
    """A fault of one dependency on `hosts`."""

    def __init__(self, cell: Cell, site: Site, hosts: Sequence[Host]) -> None:
        self.cell, self.site, self.hosts = cell, site, hosts
        self.prepare()

    def prepare(self) -> None:
        """Set up what the fault needs, without any effect yet."""

    def inject(self) -> None:
        raise NotImplementedError

    def has_begun(self) -> bool:
        return True

    def repair(self) -> None:
        """Remove the cause, unless there is nothing to undo."""


class Removed(Fault):
    def inject(self) -> None:
        volume = self.hosts[0].volumes[self.cell.dependency]
        directory = self.site.directory(volume, self.cell.dependency)
        if directory == volume:
            empty(directory)
        else:
            shutil.rmtree(directory.rename(volume / "removed"), ignore_errors=True)


class Unmounted(Fault):
    def inject(self) -> None:
        for host in self.hosts:
            host.unmount(self.cell.dependency)

    def repair(self) -> None:
        for host in self.hosts:
            host.mount(self.cell.dependency)


class FailingFileSystem(Fault):
    """A network file system that is full, read-only, hung or returns EIO."""

    def prepare(self) -> None:
        self._mounts = [host.mount_faulty(self.cell.dependency) for host in self.hosts]
        cell = self.cell
        # The worst moment for rule 1: the checkpoint has been chosen, and its bytes cannot be read.
        self._mid_read = (cell.dependency, cell.phase) == ("durable", "restore") and cell.fault in ("hung", "failing")

    def inject(self) -> None:
        for mount in self._mounts:
            mount.set(self.cell.fault, on_read_of=".safetensors" if self._mid_read else "")

    def has_begun(self) -> bool:
        if self._mid_read and any(mount.has_begun() for mount in self._mounts):
            self._mid_read = False
            self.inject()
        return not self._mid_read

    def repair(self) -> None:
        for mount in self._mounts:
            mount.set()


class FullTmpfs(Fault):
    """Another program takes all free space, and whatever is freed later."""

    def inject(self) -> None:
        self._path = self.hosts[0].volumes[self.cell.dependency] / "ballast"
        self._file = os.open(self._path, os.O_WRONLY | os.O_CREAT)
        self._repaired = threading.Event()
        self._fill()
        self._filler = threading.Thread(target=self._keep_full, daemon=True)
        self._filler.start()

    def _fill(self) -> None:
        try:
            while True:
                os.write(self._file, bytes(1 << 16))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise

    def _keep_full(self) -> None:
        while not self._repaired.wait(0.05):
            self._fill()

    def repair(self) -> None:
        self._repaired.set()
        self._filler.join()
        os.close(self._file)
        self._path.unlink()


class ReadOnlyTmpfs(Fault):
    def inject(self) -> None:
        self._remount("ro")

    def repair(self) -> None:
        self._remount("rw")

    def _remount(self, mode: str) -> None:
        volume = self.hosts[0].volumes[self.cell.dependency]
        subprocess.run(["mount", "-o", f"remount,{mode}", volume], check=True, timeout=TIMEOUT)


class BrokenRedis(Fault):
    """A fault of the server itself."""

    def inject(self) -> None:
        server, fault = self.site.redis, self.cell.fault
        if fault == "removed":
            server.restart(empty=True)
        elif fault == "unmounted":
            server.kill()
        elif fault == "hung":
            server.freeze()
        elif fault == "full":
            self._execute("CONFIG SET maxmemory 1")
        elif fault == "read_only":
            self._execute("REPLICAOF 127.0.0.1 1")  # nothing listens there in the private network namespace
        else:  # Redis refuses writes after a snapshot has failed
            (server.data / "dump.rdb").mkdir()
            with server.client() as client:
                client.config_set("save", "3600 1")
                client.bgsave()
                wait_until(lambda: client.info()["rdb_last_bgsave_status"] == "err", "BGSAVE to fail", timeout=TIMEOUT)

    def repair(self) -> None:
        server, fault = self.site.redis, self.cell.fault
        if fault == "unmounted":
            server.start()
        elif fault == "hung":
            server.thaw()
        elif fault == "full":
            self._execute("CONFIG SET maxmemory 0")
        elif fault == "read_only":
            self._execute("REPLICAOF NO ONE")
        elif fault == "failing":
            (server.data / "dump.rdb").rmdir()
            with server.client() as client, contextlib.suppress(redis.ResponseError):  # it has already retried
                client.bgsave()

    def _execute(self, command: str) -> None:
        with self.site.redis.client() as client:
            client.execute_command(*command.split())


class BrokenLink(Fault):
    """One host's route to Redis breaks, stalls or leads to another server."""

    def prepare(self) -> None:
        self._link = Link(self.site.redis.port)
        self.hosts[0].env["BAFTD_REDIS"] = self._link.url

    def inject(self) -> None:
        if self.cell.fault == "hung":
            self._link.flowing.clear()
        else:
            self._link.route(
                RedisServer(tcp=True, parent=self.site.base).start().port if self.cell.fault == "unshared" else None
            )

    def repair(self) -> None:
        if self.cell.fault == "hung":
            self._link.flowing.set()
        else:
            self._link.route(self.site.redis.port)


def create_fault(cell: Cell, site: Site) -> Fault:
    """Create a cell's fault, on all hosts or on the last."""
    kind: type[Fault]
    if cell.dependency == "redis":
        kind = BrokenLink if cell.topology == "node" else BrokenRedis
    elif cell.fault == "removed":
        kind = Removed
    elif cell.fault in ("unmounted", "unshared"):
        kind = Unmounted
    elif cell.fault == "full" and cell.dependency in ("run_dir", "shm_dir"):
        kind = FullTmpfs
    else:
        kind = ReadOnlyTmpfs if cell.dependency == "shm_dir" else FailingFileSystem
    return kind(cell, site, site.hosts if cell.topology == "cluster" else site.hosts[-1:])
