"""The directory layout of the shared-memory arena, its ownership checks and its cleanup.

    <shm_dir>/baftd-<uid>/                      0700; the file `incarnation` holds the node instance ID
    <shm_dir>/baftd-<uid>/<job>/                0700
        rank-00000.control  rank-00000.lock  rank-00000.slot-0 ...  journal
        rank-00001.lock-<key>                           the lock of one trainer in another PID namespace
        rank-00003.copy-0  rank-00003.copy-0.facts ...  peer replicas of other nodes' shards, and their metadata
        parity-0  parity-0.facts ...                    parity of other nodes' shards, and its metadata
        spare-0-0 ...                                   slots that a spare node has not yet assigned to a rank

/dev/shm is world-writable. The daemon therefore trusts its directory, and everything in it, only if it is a real
directory that the daemon's user owns and nobody else can write to. Symlinks are never followed.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import stat
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from enum import Enum

from baftd.checkpoint.model.ids import check_job_name
from baftd.errors import JobNameError, UsageError
from baftd.memory import freeing
from baftd.memory.ownership import JobLocks
from baftd.memory.processes import LockHolder, is_process_key, is_running, lock_holder
from baftd.memory.slot_file import SlotFile
from baftd.system import acl
from baftd.system.threads import CALLING_THREAD, ThreadBudget

__all__ = ["ArenaRoot", "JobArena", "JobLiveness", "SlotRef", "SweptJob", "sweep"]

_RANK_FILE = re.compile(r"rank-([0-9]{5,7})\.(control|lock(?:-[0-9a-f]{14})?|slot-([0-9]{1,9}))")
_REPLICA_FILE = re.compile(r"rank-([0-9]{5,7})\.copy-([0-9])(\.facts(\.new)?)?")
_PARITY_FILE = re.compile(r"parity-([0-9])(\.facts(\.new)?)?")
_PARTIAL_FILE = re.compile(r"rank-([0-9]{5,7})\.partial")
_SPARE_FILE = re.compile(r"spare-[0-9]+-[0-9]+")
_METADATA_FILE = re.compile(r"journal.*|.*\.(control|facts|facts\.new)")
_REMOVE_ATTEMPTS = 10
_JOURNAL_FILES = frozenset({"journal", "journal.new", "journal.damaged"})
_INSTANCE_ID_FILE = "incarnation"


@dataclass(frozen=True, order=True)
class SlotRef:
    """A slot file found in a job's directory. `bytes` is the memory it occupies."""

    rank: int
    index: int
    path: str
    bytes: int


class ArenaRoot:
    """The daemon's directory under `shm_dir`. A daemon passes its `locks`, and so leaves other daemons' jobs alone."""

    def __init__(
        self, shm_dir: str | os.PathLike[str], uid: int | None = None, *, locks: JobLocks | None = None
    ) -> None:
        self.locks = locks
        self.shm_dir = os.fspath(shm_dir)
        self.uid = os.geteuid() if uid is None else uid
        self.path = os.path.join(self.shm_dir, f"baftd-{self.uid}")

    def create(self, clients: Iterable[int] = ()) -> None:
        """Create the directory, or validate the existing one. The uids in `clients` may traverse it.

        Raises `UsageError` if another user owns it or it is not a directory, and `OSError`.
        """
        _make_directory(self.path, self.uid, clients)

    def check(self) -> bool:
        """Return whether the directory exists. Raise `UsageError`, like `create`, if it cannot be trusted."""
        try:
            _check_directory(self.path, self.uid)
        except FileNotFoundError:
            return False
        return True

    def job(self, name: str) -> JobArena:
        """Return a job's arena without creating it. Raise `JobNameError` for an invalid name."""
        return JobArena(self, check_job_name(name))

    def jobs(self) -> list[str]:
        """Return the sorted names of the jobs that have a directory, except those of other daemons."""
        return [name for name in self._all_jobs() if not self.job(name).other_owner()]

    def check_only_daemon(self) -> None:
        """Raise `TryAgain` if a daemon with the same socket path owns a job. Its `run_dir` must have been deleted."""
        for arena in map(self.job, self._all_jobs()):
            if arena.other_owner() == "same socket":
                raise JobLocks.refusal(arena.path)

    def _all_jobs(self) -> list[str]:
        names = []
        for entry in _entries(self.path):
            with contextlib.suppress(JobNameError):
                if entry.is_dir(follow_symlinks=False):
                    names.append(check_job_name(entry.name))
        return sorted(names)

    def usage(self) -> int:
        """Return the bytes of memory used by all jobs' files."""
        return sum(self.job(name).usage() for name in self._all_jobs())

    def instance_id(self) -> str:
        """Return the node instance ID stored by `set_instance_id`, or "" if the arena is new."""
        try:
            with open(os.path.join(self.path, _INSTANCE_ID_FILE), encoding="ascii") as file:
                return file.read(64).strip()
        except (FileNotFoundError, UnicodeDecodeError):
            return ""

    def set_instance_id(self, value: str) -> None:
        """Store the node instance ID. It is meant to be lost together with the shared memory."""
        temporary = os.path.join(self.path, f"{_INSTANCE_ID_FILE}.new")
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary)
        fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        with open(fd, "w", encoding="ascii") as file:
            file.write(value)
        os.rename(temporary, os.path.join(self.path, _INSTANCE_ID_FILE))

    def remove_if_empty(self) -> bool:
        """Remove the directory if it contains no jobs. Return False if it is not empty."""
        if any(entry.name not in (_INSTANCE_ID_FILE, f"{_INSTANCE_ID_FILE}.new") for entry in _entries(self.path)):
            return False
        for name in (_INSTANCE_ID_FILE, f"{_INSTANCE_ID_FILE}.new"):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(os.path.join(self.path, name))
        with contextlib.suppress(FileNotFoundError):
            os.rmdir(self.path)
        return True


class JobArena:
    """The directory of one job."""

    def __init__(self, root: ArenaRoot, job: str) -> None:
        self.root = root
        self.job = job
        self.path = os.path.join(root.path, job)
        self._clients: tuple[int, ...] = ()

    def create(self, clients: Iterable[int] = ()) -> None:
        """Create the directory, or validate the existing one. The uids in `clients` get access to their files."""
        self._clients = tuple(clients)
        self.root.create(self._clients)
        _make_directory(self.path, self.root.uid, self._clients)

    def lock(self) -> None:
        """Take the directory for this daemon. Raises `TryAgain` if another one has it."""
        if self.root.locks is not None:
            self.root.locks.acquire(self.path)

    def unlock(self) -> None:
        """Undo `lock`."""
        if self.root.locks is not None:
            self.root.locks.release(self.path)

    def other_owner(self) -> str | None:
        """See `JobLocks.other_owner`."""
        return self.root.locks.other_owner(self.path) if self.root.locks is not None else None

    # ------------------------------------------------------------------------------------ names

    def slot_path(self, rank: int, index: int) -> str:
        """Return the path of a slot."""
        return os.path.join(self.path, f"rank-{rank:05d}.slot-{index}")

    def replica_path(self, rank: int, buffer: int) -> str:
        """Return the path of a peer replica's buffer."""
        return os.path.join(self.path, f"rank-{rank:05d}.copy-{buffer}")

    def partial_path(self, rank: int) -> str:
        """Return the path of a partial shard, which holds the ranges that local ranks read during a restore."""
        return os.path.join(self.path, f"rank-{rank:05d}.partial")

    def spare_path(self, local_rank: int, index: int) -> str:
        """Return the path of a slot that has no rank yet."""
        return os.path.join(self.path, f"spare-{local_rank}-{index}")

    def parity_path(self, buffer: int) -> str:
        """Return the path of a parity buffer."""
        return os.path.join(self.path, f"parity-{buffer}")

    def control_path(self, rank: int) -> str:
        """Return the path of a rank's control page."""
        return os.path.join(self.path, f"rank-{rank:05d}.control")

    def lock_path(self, rank: int, key: int = 0) -> str:
        """Return the path of a rank's lock file, or with a `process_key`, of one process's own lock file.

        The trainer must open it only to take its record lock.
        """
        return os.path.join(self.path, f"rank-{rank:05d}.lock" + (f"-{key:014x}" if key else ""))

    def lock_paths(self, rank: int) -> list[str]:
        """Return the paths of the existing lock files of a rank and its processes."""
        return [path for owner, path in self._locks() if owner == rank]

    def _locks(self) -> list[tuple[int, str]]:
        matches = ((_RANK_FILE.fullmatch(entry.name), entry.path) for entry in _entries(self.path))
        return [(int(match[1]), path) for match, path in matches if match and match[2].startswith("lock")]

    @property
    def journal_path(self) -> str:
        """The path of the journal that records slot state changes."""
        return os.path.join(self.path, "journal")

    # ------------------------------------------------------------------------------------ files

    def create_slot(
        self,
        rank: int,
        index: int,
        image_capacity: int,
        *,
        sparse: bool = False,
        threads: ThreadBudget = CALLING_THREAD,
    ) -> SlotFile:
        """Create a slot that the job's clients can access. Raise `NoRoom`, `FileExistsError` or `UsageError`."""
        slot = SlotFile.create(self.slot_path(rank, index), image_capacity, sparse=sparse, threads=threads)
        try:
            self.grant_access(slot.path)
        except BaseException:
            slot.close()
            os.unlink(slot.path)
            raise
        return slot

    def create_lock(self, rank: int, key: int = 0) -> str:
        """Create the lock file that `lock_path` names if it does not exist, and return its path."""
        path = self.lock_path(rank, key)
        try:
            fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        except FileExistsError:
            return path
        os.close(fd)
        self.grant_access(path)
        return path

    def grant_access(self, path: str) -> None:
        """Let the job's clients read and write a file."""
        acl.grant(path, self._clients, acl.READ | acl.WRITE, owner=acl.READ | acl.WRITE)

    def slots(self) -> list[SlotRef]:
        """Return the existing slot files, ordered by rank and index."""
        found = []
        for entry in _entries(self.path):
            match = _RANK_FILE.fullmatch(entry.name)
            if match and match[3] is not None and entry.is_file(follow_symlinks=False):
                found.append(SlotRef(int(match[1]), int(match[3]), entry.path, _allocated_bytes(entry)))
        return sorted(found)

    def has_peer_data(self) -> bool:
        """Return whether the directory has peer replicas or parity of other nodes' shards."""
        patterns = (_REPLICA_FILE, _PARITY_FILE)
        return any(pattern.fullmatch(entry.name) for entry in _entries(self.path) for pattern in patterns)

    def replicas(self) -> list[tuple[int, int]]:
        """Return the (rank, buffer) of every peer replica that has a file."""
        matches = (_REPLICA_FILE.fullmatch(entry.name) for entry in _entries(self.path))
        return sorted({(int(match[1]), int(match[2])) for match in matches if match})

    def ranks(self) -> list[int]:
        """Return the ranks that have a slot, a control page or a lock file."""
        matches = (_RANK_FILE.fullmatch(entry.name) for entry in _entries(self.path))
        return sorted({int(match[1]) for match in matches if match})

    def usage(self) -> int:
        """Return the bytes of memory used by the job's files."""
        return sum(_allocated_bytes(entry) for entry in _entries(self.path))

    def metadata_usage(self) -> int:
        """Return the part of `usage` that holds no checkpoint data: the journal, control pages and chunk lists."""
        entries = (entry for entry in _entries(self.path) if _METADATA_FILE.fullmatch(entry.name))
        return sum(map(_allocated_bytes, entries))

    def last_change(self) -> float:
        """Return the latest modification time of the job's files as local Unix time, or 0 if there are none.

        Use this only to rank jobs by age: writes through a mapping may not update it.
        """
        times = [entry.stat(follow_symlinks=False).st_mtime for entry in _entries(self.path)]
        return max(times, default=0.0)

    def held_locks(self) -> list[tuple[int, LockHolder]]:
        """Return the rank and the holder of each lock that is held. A rank has several while it is being replaced."""
        holders = ((rank, lock_holder(path)) for rank, path in self._locks())
        return [(rank, holder) for rank, holder in holders if holder is not None]

    def lock_holders(self) -> dict[int, int]:
        """Map each rank whose lock is held to the holder's PID, which is 0 in another PID namespace."""
        return {rank: holder.pid for rank, holder in self.held_locks()}

    def is_running(self, pid: int, start: int) -> bool:
        """Return whether a trainer may be running. `start` is its start time or its `process_key`."""
        try:
            if not is_process_key(start):
                return is_running(pid, start)
            own = (path for rank, path in self._locks() if path == self.lock_path(rank, start))
            return any(lock_holder(path) is not None for path in own)
        except OSError:  # /proc hides the process, so it exists
            return True

    # ------------------------------------------------------------------------------------ removing

    def remove_slot(self, rank: int, index: int) -> None:
        """Unlink a slot without truncating it. Processes that have it mapped keep its memory until they unmap it."""
        with contextlib.suppress(FileNotFoundError):
            freeing.unlink(self.slot_path(rank, index))

    def remove_partial_shards(self) -> None:
        """Unlink all partial shards."""
        self._remove_matching(_PARTIAL_FILE)

    def remove_spare_slots(self) -> None:
        """Unlink all slots that have no rank yet."""
        self._remove_matching(_SPARE_FILE)

    def _remove_matching(self, pattern: re.Pattern[str]) -> None:
        for entry in _entries(self.path):
            if pattern.fullmatch(entry.name) and not entry.is_dir(follow_symlinks=False):
                with contextlib.suppress(FileNotFoundError):
                    freeing.unlink(entry.path)

    def remove_process_locks(self, rank: int, *, keep: Collection[str]) -> None:
        """Unlink the lock files of a rank's exited processes. `keep` has the paths that may not be locked yet."""
        for path in self.lock_paths(rank):
            if path != self.lock_path(rank) and path not in keep and lock_holder(path) is None:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(path)

    def remove_rank(self, rank: int) -> None:
        """Remove all files of a local rank."""
        self._remove(lambda match: match is not None and int(match[1]) == rank)

    def remove(self) -> list[str]:
        """Remove baftd's files and the directory. Return any unknown files, which are kept with the directory."""
        if self.other_owner():
            raise JobLocks.refusal(self.path)
        # A worker thread of the closed job may still create a file. It cannot once the directory is gone.
        for _ in range(_REMOVE_ATTEMPTS):
            self.remove_partial_shards()
            self.remove_spare_slots()
            self._remove(lambda match: True)
            try:
                os.rmdir(self.path)
            except FileNotFoundError:
                return []
            except OSError as error:
                if error.errno != errno.ENOTEMPTY:
                    raise
            else:
                return []
        return [entry.path for entry in _entries(self.path)]

    def _remove(self, selected: Callable[[re.Match[str] | None], bool]) -> None:
        for entry in _entries(self.path):
            match = _RANK_FILE.fullmatch(entry.name)
            received = _REPLICA_FILE.fullmatch(entry.name) or _PARITY_FILE.fullmatch(entry.name)
            known = match is not None or entry.name in _JOURNAL_FILES or received is not None
            if known and not entry.is_dir(follow_symlinks=False) and selected(match):
                with contextlib.suppress(FileNotFoundError):
                    freeing.unlink(entry.path)


# ---------------------------------------------------------------------------------------------- sweep


class JobLiveness(Enum):
    """The state of a job that has files in the arena, as the daemon knows it."""

    LIVE = "live"
    """Training, restoring, or pinned: nothing is removed."""
    UNFINISHED = "unfinished"
    """Crashed, or ended without `finish`: kept for the retention time."""
    FINISHED = "finished"
    """Removed immediately."""
    UNKNOWN = "unknown"
    """Not known to the daemon. Treated as unfinished, because its slots may be its only remaining state."""


@dataclass(frozen=True)
class SweptJob:
    """A job directory that was removed, or would be in a dry run. `bytes` is the memory freed."""

    job: str
    path: str
    bytes: int
    reason: str


def sweep(
    root: ArenaRoot,
    *,
    get_liveness: Callable[[str], JobLiveness],
    retention: float,
    now: float,
    dry_run: bool = False,
) -> list[SweptJob]:
    """Remove the directories of jobs that are no longer needed.

    Finished jobs are removed immediately, and unfinished ones `retention` seconds after their last change. A job whose
    lock is held by a live process is always kept. `now` is local Unix time. Raises `UsageError` if the arena's
    directory cannot be trusted.
    """
    if not root.check():
        return []
    removed: list[SweptJob] = []
    for name in root.jobs():
        arena = root.job(name)
        liveness = get_liveness(name)
        if liveness is JobLiveness.LIVE or arena.lock_holders():
            continue
        age = now - arena.last_change()
        if liveness is JobLiveness.FINISHED:
            removed.append(_sweep_job(arena, "the job has finished", dry_run))
        elif age >= retention:
            removed.append(_sweep_job(arena, f"{liveness.value}, untouched for {age / 3600:.1f} h", dry_run))
    return removed


def _sweep_job(arena: JobArena, reason: str, dry_run: bool) -> SweptJob:
    size = arena.usage()
    if not dry_run:
        unknown = arena.remove()
        if unknown:
            reason += f"; kept {len(unknown)} files that baftd did not create ({unknown[0]} ...)"
    return SweptJob(arena.job, arena.path, size, reason)


# ---------------------------------------------------------------------------------------------- helpers


def _make_directory(path: str, uid: int, clients: Iterable[int]) -> None:
    with contextlib.suppress(FileExistsError):
        os.mkdir(path, 0o700)
    _check_directory(path, uid)
    acl.grant(path, clients, acl.EXECUTE, owner=acl.READ | acl.WRITE | acl.EXECUTE)


def _check_directory(path: str, uid: int) -> None:
    found = os.stat(path, follow_symlinks=False)
    if not stat.S_ISDIR(found.st_mode):
        raise UsageError(f"{path} is not a directory (or is a symlink), so it cannot hold slots.", hint="Remove it.")
    if found.st_uid != uid:
        raise UsageError(
            f"{path} belongs to uid {found.st_uid}, not to {uid}: another user created it.",
            hint="Remove it, or choose another shm_dir.",
        )
    if found.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise UsageError(
            f"{path} is writable by others (mode {stat.S_IMODE(found.st_mode):04o}), so its files cannot be trusted.",
            hint="Remove it, or run chmod 0700 on it if you trust its contents.",
        )


def _entries(path: str) -> list[os.DirEntry[str]]:
    try:
        with os.scandir(path) as entries:
            return sorted(entries, key=lambda entry: entry.name)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR):
            return []
        raise


def _allocated_bytes(entry: os.DirEntry[str]) -> int:
    try:
        return entry.stat(follow_symlinks=False).st_blocks * 512
    except FileNotFoundError:
        return 0
