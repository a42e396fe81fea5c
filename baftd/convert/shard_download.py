"""Shards that lie in an object store as files for as long as an export reads them."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from baftd.checkpoint.model.ids import CheckpointId
from baftd.convert.shard_files import ImageSource
from baftd.storage.base.interface import FileSink, Tier
from baftd.storage.base.os_errors import explained
from baftd.storage.base.paths import shard_name

__all__ = ["local_images"]


@contextmanager
def local_images(
    images: Sequence[ImageSource],
    tier: Callable[[], Tier],
    job: str,
    checkpoint: CheckpointId,
    near: Path,
    progress: Callable[[int, int], None],
) -> Iterator[list[ImageSource]]:
    """`images`, those whose path is an address in a store fetched into a directory that goes with the block.

    `tier`: makes the tier that has them, if any has to be fetched. `near`: on the disk that the export is written to;
    it needs room for them once more. `progress`: bytes fetched, and to be fetched. Raises as `Tier.fetch` does.
    """
    remote = [image for image in images if "://" in image.path]
    if not remote:
        yield list(images)
        return
    while not near.is_dir():
        near = near.parent
    with explained("fetching shards", str(near), export=True):
        directory = tempfile.TemporaryDirectory(prefix=".baftd-export-", dir=near)
    with directory:
        there = _fetch(remote, tier(), job, checkpoint, Path(directory.name), progress)
        yield [there.get(image.rank, image) for image in images]


def _fetch(
    images: Sequence[ImageSource],
    tier: Tier,
    job: str,
    checkpoint: CheckpointId,
    directory: Path,
    progress: Callable[[int, int], None],
) -> dict[int, ImageSource]:
    """By rank, where they are now."""
    total, done = sum(image.length for image in images), 0
    there = {}
    for image in images:
        path = str(directory / shard_name(image.rank))
        told = partial(_tell, progress, done, total)
        with explained(f"fetching the shard of rank {image.rank}", path, export=True), open(path, "xb") as file:
            tier.fetch(job, checkpoint, image.rank, FileSink(file.fileno(), 0, image.length), progress=told)
        done += image.length
        there[image.rank] = replace(image, path=path)
    return there


def _tell(progress: Callable[[int, int], None], before: int, total: int, done: int) -> None:
    progress(before + done, total)
