"""Tags: small records about checkpoints, stored in the durable tier as `<job>/TAG-<kind>-<name>`.

Tags live beside the checkpoints so that they survive the loss of the state directory or of Redis.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from baftd.checkpoint.model.ids import CheckpointId
from baftd.errors import FormatError, TryAgain, UsageError
from baftd.storage.base.paths import checkpoint_of

__all__ = ["MAX_TAG_BYTES", "PIN", "Tag", "check_not_pinned", "collect_tags", "is_tag_file", "tag_file_name", "tags_of"]

PIN = "pin"
"""Kind of the tags that exempt a checkpoint from retention."""
INEXACT = "inexact"
"""Kind of the tag of a job that began with a conversion that changed values."""
MAX_TAG_BYTES = 1 << 16

_FILE_NAME = re.compile(r"TAG-([a-z][a-z0-9_]{0,15})-([A-Za-z0-9][A-Za-z0-9._=-]{0,127})")
_LIST_ATTEMPTS = 8


@dataclass(frozen=True)
class Tag:
    """A named reference to a checkpoint. A job has at most one tag for each (kind, name)."""

    kind: str
    """Up to 16 lower-case letters, digits or underscores."""
    name: str
    checkpoint: CheckpointId
    created: float
    """Unix time."""
    detail: str = ""
    """Free text; the first 4,096 characters are stored."""
    error: str = ""
    """Why the stored record cannot be decoded (see `Tier.tags`). Never stored."""


def inexact_tag(reason: str) -> Tag:
    """Return the tag that marks a whole job as inexact. It refers to step 0, so that it outlives every checkpoint."""
    return Tag(INEXACT, "job", CheckpointId(1, 0), time.time(), reason)


def tag_file_name(kind: str, name: str) -> str:
    """Return the name of a tag's file or object. Raise `UsageError` if `kind` or `name` cannot be part of one."""
    file_name = f"TAG-{kind}-{name}"
    match = _FILE_NAME.fullmatch(file_name)
    if match is None or match[1] != kind:
        raise UsageError(f"invalid tag: kind {kind!r}, name {name!r}.")
    return file_name


def is_tag_file(name: str) -> bool:
    """Return whether `name` is that of a tag's file or object."""
    return _FILE_NAME.fullmatch(name) is not None


def collect_tags(
    list_names: Callable[[], Sequence[str]],
    read: Callable[[Sequence[str]], Mapping[str, Tag | FormatError | FileNotFoundError]],
) -> list[Tag]:
    """Implement `Tier.tags`, given functions that list a job's directory and decode files in it."""
    for _ in range(_LIST_ATTEMPTS):
        names = list_names()
        files = {match[0]: (match[1], match[2]) for match in map(_FILE_NAME.fullmatch, sorted(names)) if match}
        tags: list[Tag] = []
        for file_name, result in read(list(files)).items():
            if isinstance(result, FileNotFoundError):
                break  # A tag that this pass has missed may have replaced it, so list again.
            kind, name = files[file_name]
            if isinstance(result, Tag):
                tags.append(Tag(kind, name, result.checkpoint, result.created, result.detail))
                continue
            named = checkpoint_of(name)
            candidates = [named] if named else sorted(filter(None, map(checkpoint_of, names)))
            tags += [Tag(kind, name, checkpoint, time.time(), error=result.message) for checkpoint in candidates]
        else:
            return tags
    raise TryAgain("the job's tags kept changing while they were being read.", hint="Try again.")


def tags_of(tags: Iterable[Tag], checkpoint: CheckpointId) -> list[Tag]:
    """Return the tags that certainly refer to `checkpoint`, and so are deleted with it."""
    return [tag for tag in tags if tag.checkpoint == checkpoint and (not tag.error or tag.name == str(checkpoint))]


def check_not_pinned(tags: Iterable[Tag], checkpoint: CheckpointId) -> None:
    """Raise `TryAgain` if one of `tags` pins `checkpoint`."""
    if any(tag.kind == PIN and tag.checkpoint == checkpoint for tag in tags):
        raise TryAgain(f"{checkpoint} is not deleted because it is pinned.")
