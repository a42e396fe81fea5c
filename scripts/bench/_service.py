"""A private daemon for a benchmark, started through the command line in temporary directories."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType

from baftd.errors import Unreachable
from baftd.wire.client import Connection
from baftd.wire.stopping import StopClient

__all__ = ["Service"]

ROOT = Path(__file__).resolve().parents[2]


class Service:
    """Runs `baftd start --foreground` and removes its directories on exit."""

    def __init__(self, *, durable: Path, settings: Mapping[str, str] | None = None, root: Path = ROOT) -> None:
        """Create the daemon's directories.

        Args:
            durable: Parent directory of the durable tier, on the disk to measure.
            settings: Overrides of daemon settings, by name.
            root: The checkout whose code runs.
        """
        self._root = root
        self._settings = dict(settings or {})
        self.base = Path(tempfile.mkdtemp(prefix="baftd-bench-", dir="/tmp"))
        self.shm = Path(tempfile.mkdtemp(prefix="baftd-bench-", dir="/dev/shm"))
        self.durable = Path(tempfile.mkdtemp(prefix="baftd-bench-", dir=durable))
        self._process: subprocess.Popen[bytes] | None = None

    @staticmethod
    def plain_environ(root: Path = ROOT) -> dict[str, str]:
        """Return an environment that can import the project but has no baftd settings."""
        environ = {key: value for key, value in os.environ.items() if not key.startswith("BAFTD_")}
        ours = [str(root / part) for part in ("", "clients", "adapters")]
        environ["PYTHONPATH"] = os.pathsep.join([*ours, *filter(None, [environ.get("PYTHONPATH")])])
        return environ

    @property
    def socket(self) -> Path:
        """Return the path of the daemon's control socket."""
        return self.base / "run" / "baftd.sock"

    @property
    def environ(self) -> dict[str, str]:
        """Return the environment for the daemon and its clients."""
        environ = self.plain_environ(self._root)
        environ.update(
            BAFTD_RUN_DIR=str(self.base / "run"),
            BAFTD_STATE_DIR=str(self.base / "state"),
            BAFTD_SHM_DIR=str(self.shm),
            BAFTD_DURABLE_DIR=str(self.durable),
            BAFTD_DURABLE_EVERY="1000000 steps",
            BAFTD_DURABLE_KEEP="1",
            BAFTD_NODE="bench",
            BAFTD_INTERVAL="1 step",
        )
        environ.update({f"BAFTD_{name.upper()}": value for name, value in self._settings.items()})
        return environ

    @property
    def pid(self) -> int:
        """Return the daemon's PID."""
        assert self._process is not None
        return self._process.pid

    def __enter__(self) -> Service:
        try:
            with (self.base / "log").open("wb") as log:
                command = [sys.executable, "-m", "baftd.cli.main", "start", "--foreground"]
                self._process = subprocess.Popen(
                    command, env=self.environ, cwd=self.base, stdin=subprocess.DEVNULL, stdout=log, stderr=log
                )
            self._wait_ready(time.monotonic() + 30)
        except BaseException:
            self._close()
            raise
        return self

    def _wait_ready(self, deadline: float) -> None:
        socket = self.socket
        while True:
            try:
                if socket.exists():
                    with Connection(socket, connect_timeout=2.0) as connection:
                        StopClient(connection).status(2.0)  # A baseline may have another protocol.
                    return
            except Unreachable:
                pass  # still starting
            if self._process is None or self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"the daemon did not start:\n{(self.base / 'log').read_text()[-4000:]}")
            time.sleep(0.05)

    def resident_mb(self) -> float:
        """Return the daemon's resident memory in MB, excluding shared memory such as slots."""
        fields = dict(
            line.split(":", 1) for line in Path(f"/proc/{self.pid}/status").read_text().splitlines() if ":" in line
        )
        return sum(int(fields[name].split()[0]) << 10 for name in ("RssAnon", "RssFile")) / 1e6

    def cpu_seconds(self) -> float:
        """Return the CPU time of the daemon's threads, including those that have exited."""
        return time.clock_gettime(~self.pid << 3 | 2)  # the result of clock_getcpuclockid(3), which Python lacks

    def log(self) -> str:
        """Return the daemon's output."""
        return (self.base / "log").read_text(errors="replace")

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._close()

    def _close(self) -> None:
        if self._process is not None:
            self._process.terminate()
            try:
                self._process.wait(20)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait(10)
        for directory in (self.base, self.shm, self.durable):
            shutil.rmtree(directory, ignore_errors=True)
