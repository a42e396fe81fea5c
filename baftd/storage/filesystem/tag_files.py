"""Read and write the tags of one job in a durable directory."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass

from baftd.errors import FormatError
from baftd.storage.base.manifests import decode_tag, encode_tag
from baftd.storage.base.paths import WriterIdentity
from baftd.storage.base.tags import MAX_TAG_BYTES, Tag, collect_tags, tag_file_name
from baftd.storage.io.atomic_file import read_small, write_small
from baftd.storage.io.file_ops import FileOps

__all__ = ["TagFiles"]


@dataclass(frozen=True)
class TagFiles:
    """The tag files in the job directory `path`. Methods raise the file system's `OSError`s."""

    ops: FileOps
    writer: WriterIdentity
    path: str

    def read(self) -> list[Tag]:
        """Return all tags, as described in `Tier.tags`."""
        return collect_tags(lambda: self.ops.listdir(self.path), lambda names: {n: self._read(n) for n in names})

    def put(self, tag: Tag) -> None:
        """Create or replace a tag atomically and durably."""
        target = f"{self.path}/{tag_file_name(tag.kind, tag.name)}"
        temporary = f"{self.path}/{self.writer.temporary('TAG')}"
        try:
            write_small(self.ops, temporary, encode_tag(tag))
            self.ops.rename(temporary, target)
        except OSError:
            with contextlib.suppress(FileNotFoundError):
                self.ops.unlink(temporary)
            raise
        self.ops.fsync_directory(self.path)

    def delete(self, kind: str, name: str) -> None:
        """Remove a tag if it exists."""
        with contextlib.suppress(FileNotFoundError):
            self.ops.unlink(f"{self.path}/{tag_file_name(kind, name)}")
            self.ops.fsync_directory(self.path)

    def _read(self, name: str) -> Tag | FormatError | FileNotFoundError:
        path = f"{self.path}/{name}"
        try:
            return decode_tag(read_small(self.ops, path, MAX_TAG_BYTES), path)
        except (FormatError, FileNotFoundError) as error:
            return error
