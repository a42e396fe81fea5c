"""The checks of the five things that a daemon depends on."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

from baftd.daemon.host.arena import ArenaCheck
from baftd.daemon.host.durable import DirectoryCheck, remember_tier
from baftd.daemon.host.redis import RedisCheck
from baftd.daemon.host.sharing import SharingCheck
from baftd.daemon.host.watcher import BlockingProbe, Check, HostWatcher, fault_error
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.state_store import StateAppeared
from baftd.settings.durable_tier import TierRecord
from baftd.storage.filesystem.sharing import MarkerFiles
from baftd.storage.filesystem.store_id import StoreGuard
from baftd.system.deadline import HUNG_TIMEOUT, probe_write

__all__ = ["HostChecks"]

_PROBED_JOB = "baftd-probe"
"""A job that need not exist. Looking for its fence is one request to an object store."""
_STORE_PROBE_TIMEOUT = 3 * HUNG_TIMEOUT
"""The client's own limits end first, and tell a throttled store from one that does not respond."""


class HostChecks:
    """Watches a daemon's dependencies. `restart` makes the daemon restart its components."""

    def __init__(self, context: DaemonContext, jobs: Mapping[str, LocalJob], restart: Callable[[], None]) -> None:
        self.state_appeared = False
        """Whether the state directory must be read again."""
        self.redis = RedisCheck(context)
        self._context = context
        self._jobs = jobs
        self._restart = restart
        self._watcher = HostWatcher(context)
        self._probes: list[BlockingProbe] = []
        self._arena = Check("shm_dir", f"shm_dir {context.root.shm_dir}", 1.0, ArenaCheck(context.root, jobs, restart))

    def start(self, store: str, guard: StoreGuard | None, markers: MarkerFiles | None) -> None:
        """Start watching.

        Args:
            store: The ID that this node has registered.
            guard: None without `durable_dir`.
            markers: None if this node has registered no marker.
        """
        context, settings = self._context, self._context.settings
        checks = [
            self._arena,
            Check("run_dir", f"run_dir {settings.run_dir}", 1.0, self._in_thread(self._check_run_dir)),
            Check("state_dir", f"state_dir {context.state.path}", 2.0, self._in_thread(self._check_state_dir)),
        ]
        if guard is not None:
            sharing = SharingCheck(context, guard, markers) if markers is not None else None
            directory = DirectoryCheck(context, guard, self._jobs, store, self._restart, sharing)
            self._probes.append(directory.probe)
            checks.append(Check("durable", f"durable_dir {guard.root}", 3.0, directory))
        elif context.tier is not None:
            probe = self._in_thread(partial(context.tier.newest_token, _PROBED_JOB), _STORE_PROBE_TIMEOUT)
            checks.append(
                Check("durable", f"durable_url {settings.durable_url}", 15.0, partial(self._check_url, probe))
            )
        if settings.redis:
            checks.append(Check("redis", f"Redis at {context.coordinator.name}", 1.0, self.redis))
        self._watcher.start(checks)

    async def require_arena(self) -> None:
        """Raise `Degraded` if the arena is not in place now, so that no file is created somewhere else."""
        fault = await self._watcher.run(self._arena)
        if fault is not None and fault.kind != "full":  # existing slots still work, and allocations report it better
            raise fault_error(fault)

    def join(self) -> bool:
        """End the probes' threads, and wait briefly for running probes. Return False if one hangs."""
        hung = [probe for probe in self._probes if not probe.join()]
        return not hung

    def _in_thread(self, function: Callable[[], object], timeout: float = HUNG_TIMEOUT) -> BlockingProbe:
        self._probes.append(BlockingProbe(function, timeout))
        return self._probes[-1]

    async def _check_url(self, probe: BlockingProbe) -> None:
        await probe()
        settings = self._context.settings
        remember_tier(self._context.state, TierRecord(1, settings.durable_url, "", "", settings.durable_endpoint))

    def _check_run_dir(self) -> None:
        if self._context.server.rebind_if_lost(self._context.call_in_loop):
            self._context.log.warning("socket_recreated", socket=self._context.server.path, why="it had disappeared")
        probe_write(self._context.settings.run_dir)

    def _check_state_dir(self) -> None:
        state = self._context.state
        try:
            state.check()
        except StateAppeared:
            self.state_appeared = True
            self._context.call_in_loop(self._restart)
            raise
        if state.path.exists():  # otherwise the writer is about to create it
            probe_write(state.path)
