"""The private daemon of the selftest, and the environment in which it and the trainers run."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from baft_client.process.launcher import LAUNCHERS
from baftd.run.private_daemon import PrivateDaemon
from baftd.settings import SETTINGS, Settings

__all__ = ["INHERITED_SETTINGS", "SLOTS", "Sandbox", "child_environment", "open_sandbox"]

SLOTS = 4
"""One slot is committed, one is being digested, one is being filled, and the host is ahead by one."""

_JOB_SETTINGS = frozenset({"audit", "connect_timeout", "declare_timeout", "exit_wait", "parallel", "strict"})
"""Trainer settings that describe the user's job. All other trainer settings select how snapshots are copied."""
INHERITED_SETTINGS = (
    "shm_dir",
    "memory_reserve",
    *(name for name, setting in SETTINGS.items() if setting.reader == "trainer" and name not in _JOB_SETTINGS),
)
"""The user's settings that apply to the test. All others have their defaults."""
_LAUNCHER_VARIABLES = frozenset(
    {name for launcher in LAUNCHERS for name in (*launcher.rank, *launcher.world)}
    | {"LOCAL_RANK", "LOCAL_WORLD_SIZE", "MS_ROLE", "MS_SERVER_NUM", "MS_ENABLE_TFT", "RANK_TABLE_FILE"}
    | {"MINDSPORE_HCCL_CONFIG_PATH", "NOTIFY_SOCKET"}
)
_LAUNCHER_PREFIXES = ("BAFTD_", "SLURM_", "TORCHELASTIC_", "MASTER_", "OMPI_", "PMI_", "PMIX_", "MS_SCHED_")
_ADDRESS_VARIABLES = ("NCCL_COMM_ID", "NCCL_SOCKET_FAMILY", "HCCL_IF_IP", "HCCL_SOCKET_FAMILY")
_LOOPBACK = {f"{library}_SOCKET_IFNAME": "lo" for library in ("GLOO", "NCCL", "HCCL")} | {
    "HCCL_HOST_SOCKET_PORT_RANGE": "auto"  # its default ports are fixed
}


def child_environment(
    environ: Mapping[str, str], settings: Settings, work: Path, shm: Path, *, interval: str = "1 step"
) -> dict[str, str]:
    """Return the environment of the daemon and the trainers.

    It has no launcher variables, and it sets every setting, so that no settings file has an effect.
    """
    child = {
        name: value
        for name, value in environ.items()
        if name not in _LAUNCHER_VARIABLES and not name.startswith(_LAUNCHER_PREFIXES)
    }
    values = {name: setting.default for name, setting in SETTINGS.items()}
    values |= {name: settings.shown(name) for name in INHERITED_SETTINGS}
    # The socket's path must be short, which $TMPDIR may not be.
    values |= {"shm_dir": shm, "run_dir": shm / "run", "state_dir": work / "state", "node": "selftest"}
    values |= {"interval": interval, "slots": SLOTS, "durable_dir": "off"}
    values["launch_callback"] = str(bool(settings.launch_callback)).lower()  # `auto` would follow an earlier test
    child |= {SETTINGS[name].variable: str(value) for name, value in values.items()}
    child["TMPDIR"] = str(work)
    if paths := environ.get("PYTHONPATH"):  # the children have another working directory
        child["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, paths.split(os.pathsep)))
    return child


class Sandbox(PrivateDaemon):
    """Runs Python modules against a private daemon. Create it with `open_sandbox`."""

    def __init__(self, cleanup: ExitStack, settings: Settings, timeout: float, interval: str = "1 step") -> None:
        environment = partial(child_environment, os.environ, settings, interval=interval)
        super().__init__(cleanup, "selftest", settings.shm_dir, environment)
        self._timeout = timeout
        self.socket = self._socket

    def use_loopback(self) -> None:
        """Make the communication libraries of the processes that start from now on connect only within this host."""
        kept = {name: value for name, value in self.environment.items() if name not in _ADDRESS_VARIABLES}
        self.environment = kept | _LOOPBACK

    def set_launch_callback(self, enabled: bool) -> None:
        """Change that setting for the processes that start from now on."""
        self.environment = {**self.environment, SETTINGS["launch_callback"].variable: str(enabled).lower()}

    def run(self, name: str, arguments: list[str], on_poll: Callable[[], None]) -> int | None:
        """Run `python -m` with `arguments`. Return its exit status, or None if it has exceeded the timeout."""
        return self.run_module(name, arguments, on_poll, self._timeout)


@contextmanager
def open_sandbox(settings: Settings, timeout: float, interval: str = "1 step") -> Iterator[Sandbox]:
    """Start a private daemon. Call this on the main thread.

    Inside the block, SIGINT, SIGTERM and SIGHUP make the sandbox's waits raise KeyboardInterrupt.

    Args:
        settings: The user's settings. Only the `INHERITED_SETTINGS` are used.
        timeout: Seconds that `Sandbox.run` waits for a process.
        interval: The daemon's `interval` setting.
    """
    with ExitStack() as cleanup:
        sandbox = Sandbox(cleanup, settings, timeout, interval)
        sandbox.start()
        yield sandbox
