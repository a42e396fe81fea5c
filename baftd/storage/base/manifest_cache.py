"""Keep the last `MANIFEST` that was read. It has an entry per rank, and a node that reshards opens every shard."""

from __future__ import annotations

from collections.abc import Callable, Hashable

from baftd.storage.base.manifests import CheckpointManifest


class ManifestCache:
    """Holds one decoded manifest. Threads may share it, and may then read the same manifest twice."""

    def __init__(self) -> None:
        self._last: tuple[Hashable, CheckpointManifest] | None = None

    def get(self, version: Hashable, read: Callable[[], CheckpointManifest]) -> CheckpointManifest:
        """Return the manifest of `version`, which identifies the file and changes whenever it is replaced."""
        last = self._last
        if last is None or last[0] != version:
            last = self._last = version, read()
        return last[1]
