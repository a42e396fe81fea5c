"""Check the durable tier: that it responds, and is the store that this node has been using and its peers use."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Mapping

import msgspec

from baftd.checkpoint.model.membership import running_nodes
from baftd.checkpoint.model.node_view import NodeView
from baftd.daemon.durable.persist import persist_newest
from baftd.daemon.host.sharing import SharingCheck
from baftd.daemon.host.watcher import BlockingProbe
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.clients import ClientState
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.state_store import StateStore
from baftd.errors import Unreachable
from baftd.settings import Settings
from baftd.settings.durable_tier import RECORD_FILE, TierRecord, read_record
from baftd.storage.filesystem.initialized import initialized_store, missing_store_hint
from baftd.storage.filesystem.store_id import StoreGuard
from baftd.system.deadline import probe_write
from baftd.system.mounts import DependencyChanged
from baftd.text.display import join_limited

__all__ = ["DirectoryCheck", "load_guard", "remember_tier"]


def load_guard(settings: Settings, state: StateStore, is_training: Callable[[], bool]) -> StoreGuard:
    """Create the guard of `durable_dir`, from what the previous daemon or `baftd init` has recorded. Blocks."""
    guard = StoreGuard(settings.durable_place, settings.node, is_training=is_training)
    path = state.path / RECORD_FILE
    last = read_record(path)
    if last is not None and last.path == settings.durable_place:
        hint = f"If it is gone for good, stop the daemon and delete {path}."
        guard.expect(last.store, last.mount_point, hint=hint)
    elif initialized_store(settings) is not None:
        guard.require_existing(hint=f"{missing_store_hint(settings)} Then restart the daemon.")
    return guard


def remember_tier(state: StateStore, record: TierRecord) -> None:
    """Record a tier that has responded, for the next daemon and for commands that run without one."""
    encoded = msgspec.json.encode(record)
    if encoded != state.cached(state.path / RECORD_FILE):
        state.put(state.path / RECORD_FILE, encoded)


class DirectoryCheck:
    """Probes `durable_dir`, and keeps this node's registration in step with the store that it leads to."""

    def __init__(
        self,
        context: DaemonContext,
        guard: StoreGuard,
        jobs: Mapping[str, LocalJob],
        registered: str,
        restart: Callable[[], None],
        sharing: SharingCheck | None = None,
    ) -> None:
        """Create the check. It calls `restart`, which registers the node again, if the store is not `registered`."""
        self.probe = BlockingProbe(self._probe)
        self._context = context
        self._guard = guard
        self._jobs = jobs
        self._registered = registered
        self._restart = restart
        self._sharing = sharing
        self._nodes = NodeView()
        self._recreated = guard.recreated

    async def __call__(self) -> None:
        """Raise `BaftError` or `OSError` if the directory is not usable, or some nodes lack it."""
        context, guard = self._context, self._guard
        await self._read_nodes()
        try:
            await self.probe()
            if await self._is_copy():
                await self.probe()
                context.log.warning("durable_dir_copied", path=guard.root, store=guard.store)
        finally:
            if guard.store:  # a full or read-only store holds checkpoints too
                remember_tier(context.state, TierRecord(1, guard.root, guard.store, guard.mount_point))
        if guard.recreated != self._recreated:
            self._recreated = guard.recreated
            context.log.warning("durable_dir_recreated", path=guard.root, why="it was removed with its checkpoints")
            for job in self._jobs.values():
                if any(client.state is ClientState.TRAINING for client in job.clients.of_job(job.name)):
                    context.tasks.start(self._persist(job), f"durable write of {job.name}")
        if context.coordinator.is_multi_node and guard.store != self._registered:
            context.log.warning("durable_dir_changed", path=guard.root, store=guard.store)
            self._restart()
        if lacking := self._nodes.derive(_unshared, guard.root):
            raise DependencyChanged(
                "unshared",
                f"is shared by other nodes, but leads to a different directory on {join_limited(lacking)}",
                hint="Mount the shared file system there. If that directory is local on purpose, give it another path.",
            )

    def _probe(self) -> None:
        self._guard.check(access="probe")
        probe_write(self._guard.root)
        if self._sharing is not None:
            self._sharing.probe()

    async def _is_copy(self) -> bool:
        if self._sharing is None or not self._context.coordinator.health().reachable:
            return False
        try:
            return await self._sharing.confirm()
        except Unreachable:  # that is Redis's fault, and the next check asks again
            return False

    async def _persist(self, job: LocalJob) -> None:
        await persist_newest(self._context, job)

    async def _read_nodes(self) -> None:
        """Update the view of the nodes, and tell the guard which stores the others have under this `durable_dir`."""
        context = self._context
        coordinator = context.coordinator
        if coordinator.is_multi_node and coordinator.health().reachable:
            with contextlib.suppress(Unreachable):  # that is Redis's fault, and the last view serves
                self._nodes = await coordinator.nodes(max_age=context.settings.node_lease / 2)
                self._guard.peer_stores = self._nodes.derive(_peer_stores, self._guard.root, context.node)
                if self._sharing is not None:
                    self._sharing.observe(self._nodes)


def _stores(nodes: NodeView, path: str) -> dict[str, str]:
    """Return the store of each running node whose `durable_dir` is `path`."""
    return {node.name: node.store for node in running_nodes(nodes) if node.store and node.durable_dir == path}


def _peer_stores(nodes: NodeView, path: str, own_name: str) -> set[str]:
    return {store for name, store in _stores(nodes, path).items() if name != own_name}


def _unshared(nodes: NodeView, path: str) -> list[str]:
    """Return the nodes that have a directory to themselves although others share one."""
    stores = _stores(nodes, path)
    users = Counter(stores.values())
    return [name for name, store in stores.items() if users[store] == 1] if max(users.values(), default=0) > 1 else []
