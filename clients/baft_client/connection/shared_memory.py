"""Locate the daemon's shared memory, which a container may mount at another path or not at all."""

from __future__ import annotations

import os
from pathlib import Path

from msgspec.structs import replace

from baftd.errors import UsageError
from baftd.system.procfs import file_id
from baftd.wire.messages import Declared, RankShard, Reply, ResumePlan, Welcome
from baftd.wire.messages.shard_list import ShardList

__all__ = ["SharedMemoryMount"]

_LOCK_DEPTH = 2
"""Number of directories between `shm_dir` and a lock file: the daemon's and the job's."""


class SharedMemoryMount:
    """Translates the daemon's paths under `shm_dir` into this process's paths."""

    def __init__(self, shm_dir: Path | None = None) -> None:
        """Initialize the mount. `shm_dir` is this process's setting, which is tried after the daemon's path."""
        self._shm_dir = shm_dir
        self._remote = self._local = Path("/")

    def locate(self, welcome: Welcome) -> None:
        """Find the lock file that the daemon has just created for this process.

        Raises:
            UsageError: This process does not share the daemon's `shm_dir`, or may not access it.
        """
        lock = Path(welcome.lock_path)
        if len(lock.parents) <= _LOCK_DEPTH:
            return
        remote = lock.parents[_LOCK_DEPTH]
        candidates = [remote] if self._shm_dir in (None, remote) else [remote, Path(self._shm_dir or remote)]
        denied = None
        for local in candidates:
            path = local / lock.relative_to(remote)
            try:
                found = file_id(path)
            except PermissionError:
                denied = local
                continue
            if found and welcome.lock_file_id in ("", found):
                # The file must not be opened here: closing it would release this process's lock.
                if os.access(path, os.R_OK | os.W_OK, effective_ids=True):
                    self._remote, self._local = remote, local
                    return
                denied = local
        if denied is not None:
            raise UsageError(
                f"this process (uid {os.geteuid()}) cannot write to the daemon's shared memory under {denied}, so it "
                "cannot save or load checkpoints.",
                hint="Mount shm_dir read-write, and run the trainer as the daemon's user or list its uid in the "
                "daemon's `clients` setting.",
            )
        raise UsageError(
            f"this process does not share memory with the daemon of node {welcome.node}, so it cannot save or load "
            f"checkpoints: the daemon's shm_dir is {remote}, but its files are not in "
            f"{' or '.join(map(str, candidates))} here.",
            hint="Mount the daemon's shm_dir into this container. If it is mounted at another path, set BAFTD_SHM_DIR "
            "to that path.",
        )

    def path(self, remote: str) -> str:
        """Return this process's path for a file in the daemon's `shm_dir`."""
        if self._remote == self._local:
            return remote
        return str(self._local / Path(remote).relative_to(self._remote))

    def translate(self, reply: Reply) -> Reply:
        """Return `reply` with this process's paths for the slots and control pages that it names."""
        if self._remote == self._local:
            return reply
        if isinstance(reply, Declared):
            slots = [replace(slot, path=self.path(slot.path)) for slot in reply.slots]
            return replace(reply, control_path=self.path(reply.control_path), slots=slots)
        if isinstance(reply, ResumePlan):
            source = reply.source and replace(reply.source, path=self.path(reply.source.path))
            return replace(reply, source=source, shards=self._translate_shards(reply.shards))
        if isinstance(reply, ShardList):
            return replace(reply, shards=self._translate_shards(reply.shards))
        return reply

    def _translate_shards(self, shards: list[RankShard]) -> list[RankShard]:
        return [replace(shard, image=replace(shard.image, path=self.path(shard.image.path))) for shard in shards]
