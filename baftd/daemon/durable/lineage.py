"""Re-export of `baftd.storage.base.lineage`."""

from baftd.storage.base.lineage import StoredLineage

__all__ = ["StoredLineage"]
