"""Account for a node's shared memory: what is in use, what is reserved and what `memory_limit` allows.

Slots get their memory in the background, so the free memory alone overstates what is available. A *reservation* says
that some number of files in a group may grow to a given size. The part that they do not occupy yet counts as used.

An *optional* allocation is one without which the job still saves. It must leave the memory for the trainers' peaks.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections import Counter
from collections.abc import Callable, Container, Hashable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial

from baftd.errors import NoRoom
from baftd.memory import preflight
from baftd.memory.arena import ArenaRoot
from baftd.memory.kernel import Kernel
from baftd.memory.peaks import HOST, NUMA, PeakTracker
from baftd.text.display import format_bytes

__all__ = ["MemoryBudget", "PrivateMemory"]


@dataclass(frozen=True)
class PrivateMemory:
    """A trainer's buffers outside the file system, in bytes. They count for as long as `is_held` returns True."""

    allocated: int
    requested: int
    is_held: Callable[[], bool]


@dataclass(frozen=True)
class _Reservation:
    job: str
    paths: tuple[str, ...]
    nbytes: int
    count: int = 1

    def unused(self) -> int:
        """Return the reserved bytes that the files do not occupy yet."""
        # Only the largest files count, or the headers of the others would take pages from the last reserved file.
        sizes = sorted((min(self.nbytes, _occupied(path)) for path in self.paths), reverse=True)
        return self.count * self.nbytes - sum(sizes[: self.count])


def _occupied(path: str) -> int:
    try:
        return os.stat(path).st_blocks * 512
    except FileNotFoundError:
        return 0


class MemoryBudget:
    """Admits the allocations of all jobs on a node. Thread-safe. Checks and reservations can block briefly."""

    def __init__(
        self,
        root: ArenaRoot,
        *,
        limit: int = 0,
        reserve: int = 0,
        upload_buffers: int = 0,
        upload_usage: Callable[[], int] = lambda: 0,
        reclaim: Callable[[int], bool] = lambda _: False,
    ) -> None:
        """Create the budget. `limit` is `memory_limit`, or 0 for none, and `reserve` is `memory_reserve`.

        `upload_buffers` is the most private memory that writes to the durable tier take, and `upload_usage` returns
        how much of it they hold now. `reclaim` tries to free so many bytes of other processes' dispensable memory, and
        returns whether it has.
        """
        self._reclaim = reclaim
        self._upload_buffers = upload_buffers
        self._upload_usage = upload_usage
        self.peaks = PeakTracker(Kernel(), upload_usage)
        self._root = root
        self._limit = limit
        self._reserve = reserve
        self._reservations: dict[tuple[str, Hashable], _Reservation] = {}
        self._private: dict[Hashable, PrivateMemory] = {}
        self._lock = threading.Lock()

    def check(self, *, own: int = 0, others: int = 0, held: int = 0, fetched: int = 0) -> preflight.Headroom:
        """Raise `NoRoom` unless an allocation fits. See `preflight.check` for the arguments."""
        return self._check(self._reservations.copy().values(), own=own, others=others, held=held, fetched=fetched)

    def check_host(self, nbytes: int) -> None:
        """Raise `NoRoom` unless the host has `nbytes` free, whatever `memory_limit`. For small buffers of a restore."""
        preflight.check(self._root.shm_dir, own=0, others=nbytes, reserve=self._reserve)

    def reserve(
        self,
        job: str,
        key: Hashable,
        paths: Iterable[str],
        nbytes: int,
        *,
        count: int = 1,
        held: int = 0,
        margin: int = 0,
        replica: bool = False,
        optional: bool = False,
    ) -> preflight.Headroom | None:
        """Reserve memory so that `count` of `paths` can grow to `nbytes` each. Replaces the reservation under `key`.

        Args:
            held: Bytes in the slots of the restored checkpoint, for the error message.
            margin: Bytes that must stay available in addition.
            replica: The files hold data of other nodes.
            optional: The job can save with fewer files.

        Returns:
            The headroom before this reservation, or None if the files are large enough already.

        Raises:
            NoRoom: The memory is not available. The previous reservation is kept.
        """
        reservation = _Reservation(job, tuple(paths), nbytes, count)
        with self._lock:
            headroom = None
            if unused := reservation.unused():
                rest = [other for name, other in self._reservations.copy().items() if name != (job, key)]
                own, others = (0, unused + margin) if replica else (unused, margin)
                headroom = self._check(rest, own=own, others=others, held=held, optional=optional)
            self._reservations[job, key] = reservation
        return headroom

    @contextlib.contextmanager
    def growing(
        self, job: str, key: Hashable, path: str, nbytes: int, *, margin: int = 0, optional: bool = False
    ) -> Iterator[None]:
        """Reserve memory while a block grows the file `path` to `nbytes`. Raises `NoRoom`.

        The unused part of the job's reservation under `key` pays first, if that reservation includes the file.
        If it does not cover the growth, `margin` bytes must stay available in addition, and if the file is `optional`,
        so must the memory for the trainers' peaks.
        """
        growth = _Reservation(job, (path,), nbytes)
        with self._lock:
            reservations = self._reservations.copy()
            group = reservations.get((job, key))
            if group is not None and path in group.paths:
                del reservations[job, key]
                covered = group.unused() >= growth.unused()
            else:
                covered = False
            if not covered:
                self._check(reservations.values(), own=growth.unused(), others=margin, optional=optional)
                self._reservations[job, growth] = growth
        try:
            if covered or not optional:  # Otherwise the check has taken a sample.
                self.peaks.sample()  # The new pages would mask a peak since the last one.
            yield
        finally:
            self.cancel(job, growth)

    @contextlib.contextmanager
    def allocating(self, job: str, path: str, *, own: int = 0, others: int = 0, fetched: int = 0) -> Iterator[None]:
        """Reserve memory while a block allocates it in the file `path`. Raises `NoRoom`.

        Unlike `check`, this keeps a concurrent allocation from taking the same memory. See `preflight.check` for the
        sizes, which are in addition to what the file occupies already.
        """
        growth = _Reservation(job, (path,), _occupied(path) + own + others + fetched)
        with self._lock:
            self.check(own=own, others=others, fetched=fetched)
            self._reservations[job, growth] = growth
        try:
            yield
        finally:
            self.cancel(job, growth)

    def reserve_private(self, key: Hashable, memory: PrivateMemory, *, margin: int = 0) -> None:
        """Replace the private memory under `key`. Raise `NoRoom` unless its requested part and `margin` fit."""
        with self._lock:
            others = {name: other for name, other in self._private.items() if other.is_held()}
            self._private = others | {key: replace(memory, requested=0)}
            if memory.requested:
                left = self._available_private() - margin
                if left < memory.requested and self._reclaim(memory.requested - left):
                    left = self._available_private() - margin
                if left < memory.requested:
                    raise NoRoom(
                        f"a buffer of {format_bytes(memory.requested)} does not fit: host memory and memory_limit "
                        f"leave {format_bytes(max(0, left))} besides the slots and replicas.",
                        hint="Free host memory, raise memory_limit or use fewer slots.",
                    )
                self._private = others | {key: memory}

    def _available_private(self) -> int:
        """Neither the file system nor the daemon's cgroup and memory binding apply to a trainer's buffers."""
        readings = self._read(self._reservations.copy().values())
        return preflight.available(replace(readings, fs_free=1 << 62, cgroups=(), numa=None), self._reserve)

    def cancel(self, job: str, key: Hashable) -> None:
        """Drop a reservation, if it exists. Memory that its files occupy stays in use."""
        self._reservations.pop((job, key), None)

    def cancel_ranks(self, job: str, *, keep: Container[int] = ()) -> int:
        """Drop the job's reservations whose key is a rank that is not in `keep`. Return the bytes that this frees."""
        freed = 0
        for (owner, key), reservation in self._reservations.copy().items():
            if owner == job and isinstance(key, int) and key not in keep:
                freed += reservation.unused()
                self.cancel(job, key)
        return freed

    def available(self, job: str | None = None, *, optional: bool = False) -> int:
        """Return the bytes that can still be allocated, plus those that `job` already holds or has reserved."""
        readings, held = self._read_for(job, optional=optional)
        return max(0, preflight.available(readings, self._reserve) + held)

    def peak_margin(self, job: str, nbytes: int) -> int:
        """Return what the trainers' peaks add to `nbytes` for `job`, under the limits that are too low for the sum."""
        readings, held = self._read_for(job, optional=True)
        return preflight.unmet_margin(readings, nbytes - held + self._reserve)

    def _read_for(self, job: str | None, *, optional: bool) -> tuple[preflight.MemoryLimits, int]:
        """Return the readings without the job's reservations, and the bytes that it holds."""
        rest = [other for other in self._reservations.copy().values() if other.job != job]
        held = 0 if job is None else self._root.job(job).usage()
        return self._read(rest, optional=optional), held

    def _check(
        self, reservations: Iterable[_Reservation], *, optional: bool = False, **sizes: int
    ) -> preflight.Headroom:
        reservations = list(reservations)
        check = partial(preflight.check, self._root.shm_dir, reserve=self._reserve)
        readings = self._read(reservations, optional=optional)
        try:
            return check(readings=readings, **sizes)
        except NoRoom as error:
            shared_only = replace(readings, memory_available=1 << 62, cgroups=(), numa=None)
            would_fit = preflight.available(shared_only, self._reserve) >= sum(sizes.values()) - sizes.get("held", 0)
            if not (would_fit and self._reclaim(error.missing)):
                raise
        return check(readings=self._read(reservations, optional=optional), **sizes)

    def _peak_margins(self, readings: preflight.MemoryLimits) -> Counter[str]:
        """Add the unallocated upload buffers to the peaks. Only the final save may be fast enough to fill them."""
        margins = self.peaks.sample()
        if self._upload_buffers:
            buffers = min(self._upload_buffers, self._root.usage())  # they hold copies of slots
            unallocated = max(0, buffers - self._upload_usage())
            for scope in (HOST, NUMA, *(group.path for group in readings.cgroups)):
                margins[scope] += unallocated
        return margins

    def _read(self, reservations: Iterable[_Reservation], *, optional: bool = False) -> preflight.MemoryLimits:
        # Reservations are read first: memory that is allocated meanwhile then counts twice instead of not at all.
        reserved = sum(reservation.unused() for reservation in reservations)
        private = [memory for memory in self._private.values() if memory.is_held()]
        requested = sum(memory.requested for memory in private)
        readings = preflight.read(self._root.shm_dir)
        if optional:
            readings = replace(readings, peak_margins=self._peak_margins(readings))
        used = self._root.usage() + requested + sum(memory.allocated for memory in private) if self._limit else 0
        readings = replace(readings, memory_available=readings.memory_available - requested)
        return replace(readings, reserved=reserved, memory_limit=self._limit, arena_used=used)
