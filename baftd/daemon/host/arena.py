"""Notice that `shm_dir` was emptied or unmounted, and rescue the checkpoints that were in it.

A deleted slot stays readable through the descriptor that the daemon holds. The daemon restarts its components and
copies those slots to new files in between. Running trainers then reconnect and register again, as after any restart.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.state_store import StateStore
from baftd.errors import BaftError, Degraded
from baftd.memory.arena import ArenaRoot
from baftd.memory.budget import MemoryBudget
from baftd.memory.preflight import MEMORY_FILE_SYSTEMS
from baftd.memory.slot_file import SlotFile
from baftd.settings import Settings
from baftd.system.deadline import probe_write
from baftd.system.mounts import DependencyChanged, mount_of
from baftd.system.procfs import file_id
from baftd.telemetry import get_logger

__all__ = ["ArenaCheck", "ArenaRescue", "check_still_mounted", "record_mount"]

RECORD_FILE = ".memory.json"


def _mount_record(shm_dir: Path) -> bytes:
    return json.dumps({"version": 1, "path": str(shm_dir)}).encode()


def record_mount(shm_dir: Path, state: StateStore) -> None:
    """Remember for the next daemon that `shm_dir` is in memory, if it is."""
    path, record = state.path / RECORD_FILE, _mount_record(shm_dir)
    if mount_of(shm_dir).fs_type in MEMORY_FILE_SYSTEMS and state.cached(path) != record:
        state.put(path, record)


def check_still_mounted(shm_dir: Path, state: StateStore) -> None:
    """Raise `Degraded` if `shm_dir` has lost its tmpfs. Jobs would resume without the newer steps that it may hold."""
    path, mount = state.path / RECORD_FILE, mount_of(shm_dir)
    if mount.fs_type not in MEMORY_FILE_SYSTEMS and state.cached(path) == _mount_record(shm_dir):
        raise Degraded(
            f"shm_dir {shm_dir} is not mounted: it was on a tmpfs, and now leads to {mount}.",
            hint=f"Mount it again. If the change is intended, delete {path}.",
        )


class ArenaCheck:
    """Checks the arena on the event loop, since a tmpfs cannot hang. `restart` restarts the daemon's components."""

    def __init__(self, root: ArenaRoot, jobs: Mapping[str, LocalJob], restart: Callable[[], None]) -> None:
        self._root = root
        self._jobs = jobs
        self._restart = restart
        self._mount = mount_of(root.shm_dir)
        self._directory = file_id(root.shm_dir)

    async def __call__(self) -> None:
        """Raise `DependencyChanged` or `OSError` if the arena is not usable."""
        lost = [job.name for job in self._jobs.values() if not _is_intact(job)]
        if file_id(self._root.shm_dir) != self._directory:
            self._follow_path()
        probe_write(self._root.path if self._root.check() else self._root.shm_dir)
        if lost:
            self._restart()
            raise DependencyChanged("missing", "was emptied", hint="The daemon is rebuilding it.")

    def _follow_path(self) -> None:
        """Accept another directory at the path, unless the tmpfs is unmounted, or covered while it holds a job."""
        mount = mount_of(self._root.shm_dir)
        was_bare = self._mount.fs_type not in MEMORY_FILE_SYSTEMS  # the daemon started before the tmpfs was mounted
        may_cover = (was_bare or not self._jobs) and mount.fs_type in MEMORY_FILE_SYSTEMS and self._mount.exists()
        if mount != self._mount and not mount.replaces(self._mount) and not may_cover:
            raise DependencyChanged.of(self._mount, mount)
        os.makedirs(self._root.shm_dir, exist_ok=True)
        self._mount, self._directory = mount, file_id(self._root.shm_dir)


def _is_intact(job: LocalJob) -> bool:
    """Return whether the job's journal and slots are at their paths. This keeps every slot open, for a rescue."""
    intact = os.path.exists(job.arena.journal_path)
    for rank, table in job.machine.tables.items():
        for slot in table:
            with contextlib.suppress(BaftError, OSError):  # damaged or gone before it was opened; nothing to rescue
                intact &= job.files.get(rank, slot.index).is_linked()
    return intact


@dataclass(frozen=True)
class _DeletedSlot:
    job: str
    rank: int
    index: int
    file: SlotFile


class ArenaRescue:
    """Holds the deleted slots of `jobs` open while the jobs are closed."""

    def __init__(self, jobs: Iterable[LocalJob]) -> None:
        self._jobs: list[str] = []
        self._slots: list[_DeletedSlot] = []
        for job in jobs:
            if _is_intact(job):
                continue
            self._jobs.append(job.name)
            verified = [
                (slot.shard.checkpoint, rank, slot.index)
                for rank, table in job.machine.tables.items()
                for slot in table.verified_slots()
                if slot.shard is not None
            ]
            committed = job.view.committed or job.view.restored if job.view is not None else None
            # The newest commit comes first, because memory may not suffice for all.
            for _, rank, index in sorted(verified, key=lambda one: (one[0] == committed, one), reverse=True):
                with contextlib.suppress(BaftError, OSError):  # it was gone before the daemon opened it
                    if not (file := job.files.get(rank, index)).is_linked():
                        self._slots.append(_DeletedSlot(job.name, rank, index, file.duplicate()))

    def run(self, settings: Settings) -> None:
        """Copy the slots to new files. Blocks. Call it when no job is open. Raises `OSError`, `UsageError`."""
        log, root = get_logger("daemon"), ArenaRoot(settings.shm_dir)
        budget = MemoryBudget(root, limit=settings.memory_limit, reserve=settings.memory_reserve)
        with contextlib.ExitStack() as stack:
            for slot in self._slots:
                stack.enter_context(slot.file)
            for name in self._jobs:
                arena = root.job(name)
                arena.create(settings.clients)
                # Without the journal, trainers register again, and so map the new files instead of the deleted ones.
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(arena.journal_path)
                root.set_instance_id("")  # other nodes must learn that the replicas here are gone
            for slot in self._slots:
                try:
                    budget.check(own=slot.file.size)
                    with root.job(slot.job).create_slot(slot.rank, slot.index, slot.file.capacity) as copy:
                        copy.copy_from(slot.file)
                except (BaftError, OSError) as error:
                    log.warning("slot_not_rescued", job=slot.job, rank=slot.rank, why=str(error))
                slot.file.close()
        if self._jobs:
            log.warning("arena_rebuilt", jobs=self._jobs, slots=len(self._slots), why=f"{root.path} was emptied")
