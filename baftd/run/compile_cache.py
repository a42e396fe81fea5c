"""Check the `compile_cache` directory, and point the frameworks' compilers at it.

Each part of a job's directory has one writing host, because concurrent writers can crash on a network file system:

    jax/                  written by JAX's process 0
    mindspore/            one file for each rank
    nodes/rank-N/         Triton and Inductor of a node rank, which a spare takes over
    nodes/host-NAME/      the same for a host that has no node rank
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import secrets
import shutil
import stat
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from baftd.run.launchers import Assignment
from baftd.supervision.environment import GRAPH_CACHE_VARIABLE, RUN_ID_VARIABLE
from baftd.supervision.model.roster import CachePlan
from baftd.system.deadline import call_with_deadline, probe_write, start_call

TIMEOUT = 5.0
"""Seconds for which the directory may delay an attempt."""
MIN_FREE_BYTES = 256 << 20
RETENTION = 14 * 86400.0
"""Seconds after which the cache of a job or a node that no longer runs is removed."""
MAINTENANCE_INTERVAL = 3600.0
MARKER = ".baftd-last-used"


class CompileCache:
    """One job's subdirectory of `root`. Without a job name, the command identifies it.

    `has_unknown_peers` means that the job may have other nodes, with which this one cannot agree on a `CachePlan`.

    Attributes:
        is_used: Whether the latest `variables` point at it.
    """

    def __init__(
        self,
        root: Path,
        job: str | None,
        command: Sequence[str],
        report: Callable[[str], None],
        *,
        host: str,
        has_unknown_peers: bool = False,
    ) -> None:
        name = f"job-{job}" if job else f"command-{hashlib.sha256(ascii(command).encode()).hexdigest()[:16]}"
        self._root, self._path, self._report = root, root / name, report
        self._host = host
        self._has_unknown_peers = has_unknown_peers
        self._node_path = self._choose_node_path(None)
        self._maintain_at = 0.0
        self._has_cleaned_nodes = False
        self.is_used = False

    def find_problem(self, failures: int) -> str:
        """Return why this node cannot use the cache after so many `failures` without progress, or ""."""
        if failures:
            return "the last attempt made no progress"
        try:
            return self._call(self._probe)
        except OSError as error:
            return f"{error.strerror}. Check its file system and permissions"

    def variables(
        self, environment: Mapping[str, str], failures: int, plan: CachePlan, assignment: Assignment | None = None
    ) -> dict[str, str]:
        """Return what to add to the environment of an attempt that follows so many `failures` without progress."""
        problem = self.find_problem(failures) if plan.problem is None else plan.problem
        self.is_used = not problem
        if problem:
            self._report(f"running without the compile cache {self._root}: {problem}.")
            return {}
        self._node_path = self._choose_node_path(assignment)
        added = {GRAPH_CACHE_VARIABLE: str(self._path / "mindspore")}
        if not self._has_unknown_peers:  # XLA's autotuner hangs if only some processes compile
            added["JAX_COMPILATION_CACHE_DIR"] = str(self._path / "jax")
        if "TRITON_HOME" not in environment:
            added["TRITON_CACHE_DIR"] = str(self._node_path / "triton")
        if "TORCHINDUCTOR_CACHE_DIR" not in environment:
            added["TORCHINDUCTOR_CACHE_DIR"] = str(self._node_path / "inductor")
            # Headers always go to TMPDIR, and a spare would precompile them even if it finds every kernel.
            added["TORCHINDUCTOR_CPP_CACHE_PRECOMPILE_HEADERS"] = "0"
        added = {name: value for name, value in added.items() if name not in environment}
        added[RUN_ID_VARIABLE] = plan.run_id or secrets.token_hex(16)
        return added

    def discard(self) -> None:
        """Start afresh after a failure without progress. Inductor never replaces a library that is half written."""
        if not self.is_used:
            return
        try:
            with contextlib.suppress(FileNotFoundError):  # another node was first
                # On NFS, removing a library would crash a process that still has it mapped.
                self._call(lambda: str(self._path.rename(self._root / f"discarded-{secrets.token_hex(8)}")))
        except OSError as error:
            self._report(f"cannot discard {self._path}, which may be damaged: {error.strerror}. Remove it.")

    def maintain(self, *, has_rank_zero: bool = False) -> None:
        """Now and then, mark this cache as in use and remove abandoned ones. Does not block."""
        if self.is_used and time.monotonic() >= self._maintain_at:
            self._maintain_at = float("inf")  # a hung directory holds only one thread
            start_call(self._remove_abandoned, "baftd-compile-cache")
        if self.is_used and has_rank_zero and not self._has_cleaned_nodes:  # this reads an entry for every node
            self._has_cleaned_nodes = True
            start_call(self._remove_former_nodes, "baftd-compile-cache")

    def _choose_node_path(self, assignment: Assignment | None) -> Path:
        if assignment is None or not assignment.attempt_id:  # a spare's imports may already create it
            return self._path / "nodes" / f"host-{self._host}"
        return self._path / "nodes" / f"rank-{assignment.node_rank}"

    def _call(self, function: Callable[[], str]) -> str:
        return call_with_deadline(self._root, function, TIMEOUT)

    def _probe(self) -> str:
        """Create the directories, and return why they cannot be used, or ""."""
        for directory in (self._root, self._path):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            status = directory.stat()
            if status.st_uid not in (0, os.geteuid()) or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
                return f"other users can write code to {directory}. Use a directory that you own, with mode 0700"
        for parent in (*self._root.parents, *self._root.resolve().parents):
            if parent.stat().st_mode & (stat.S_IWOTH | stat.S_ISVTX) == stat.S_IWOTH:
                return f"other users can replace what is in {parent}. Run `chmod +t` on it, or use another directory"
        volume = os.statvfs(self._path)
        if volume.f_flag & os.ST_NOEXEC:
            return "its file system is mounted with noexec. Use another directory"
        if volume.f_blocks and volume.f_bavail * volume.f_frsize < MIN_FREE_BYTES:
            return f"its file system is full. Free at least {MIN_FREE_BYTES >> 20} MiB"
        probe_write(self._path)
        with open(self._path / MARKER, "w+b") as marker:
            fcntl.flock(marker, fcntl.LOCK_SH)  # Inductor needs locks, which Lustre and NFS may lack
        return ""

    def _remove_former_nodes(self) -> None:
        """Remove the directories of hosts that the job has left. Those of node ranks cannot accumulate."""
        try:
            oldest = (self._path / MARKER).stat().st_mtime - RETENTION
            for directory in list(self._path.glob("nodes/host-*")):
                if directory != self._node_path and directory.stat().st_mtime < oldest:
                    shutil.rmtree(directory)
        except OSError as error:
            self._report(f"cannot clean up the compile cache {self._root}: {error}.")

    def _remove_abandoned(self) -> None:
        try:
            with contextlib.suppress(FileNotFoundError):  # nothing has been compiled
                os.utime(self._node_path)
            (self._path / MARKER).touch()
            oldest = (self._path / MARKER).stat().st_mtime - RETENTION  # on the file server's clock
            for marker in list(self._root.glob(f"*/{MARKER}")):
                with contextlib.suppress(FileNotFoundError):  # another node is removing it
                    if marker.stat().st_mtime < oldest:
                        for part in filter(Path.is_dir, list(marker.parent.iterdir())):
                            shutil.rmtree(part)
                        shutil.rmtree(marker.parent)  # the marker goes last, in case this process exits
        except OSError as error:
            self._report(f"cannot clean up the compile cache {self._root}: {error}.")
        self._maintain_at = time.monotonic() + MAINTENANCE_INTERVAL
