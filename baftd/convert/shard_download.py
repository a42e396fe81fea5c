"""Fetch shards that are not local safetensors files into temporary files for the duration of an export."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from baftd.checkpoint.model.ids import CheckpointId
from baftd.convert.shard_files import ShardLocation
from baftd.storage.base.interface import FileSink, Tier
from baftd.storage.base.os_errors import translating_os_errors
from baftd.storage.base.paths import rank_of_manifest, shard_name

__all__ = ["local_shards"]


@contextmanager
def local_shards(
    images: Sequence[ShardLocation],
    tier: Callable[[], Tier],
    job: str,
    checkpoint: CheckpointId,
    near: Path,
    progress: Callable[[int, int], None],
) -> Iterator[list[ShardLocation]]:
    """Yield `images` with every remote or incremental shard replaced by a local copy, which is deleted on exit.

    Errors from `Tier.fetch` propagate.

    Args:
        tier: Opens the tier. Called only if a shard has to be downloaded.
        near: A path on the export's file system, which needs extra space for the downloaded shards.
        progress: Called with the bytes downloaded and the total.
    """
    remote = [image for image in images if _needs_fetch(image)]
    if not remote:
        yield list(images)
        return
    while not near.is_dir():
        near = near.parent
    with translating_os_errors("fetching shards", str(near), export=True):
        directory = tempfile.TemporaryDirectory(prefix=".baftd-export-", dir=near)
    with directory:
        downloaded = _fetch(remote, tier(), job, checkpoint, Path(directory.name), progress)
        yield [downloaded.get(image.rank, image) for image in images]


def _needs_fetch(image: ShardLocation) -> bool:
    return "://" in image.path or rank_of_manifest(Path(image.path).name) is not None


def _fetch(
    images: Sequence[ShardLocation],
    tier: Tier,
    job: str,
    checkpoint: CheckpointId,
    directory: Path,
    progress: Callable[[int, int], None],
) -> dict[int, ShardLocation]:
    """Download the shards and return their local sources by rank."""
    total, done = sum(image.length for image in images), 0
    downloaded = {}
    for image in images:
        path = str(directory / shard_name(image.rank))
        on_progress = partial(_report_progress, progress, done, total)
        with (
            translating_os_errors(f"fetching the shard of rank {image.rank}", path, export=True),
            open(path, "xb") as file,
        ):
            tier.fetch(job, checkpoint, image.rank, FileSink(file.fileno(), 0, image.length), progress=on_progress)
        done += image.length
        downloaded[image.rank] = replace(image, path=path)
    return downloaded


def _report_progress(progress: Callable[[int, int], None], before: int, total: int, done: int) -> None:
    progress(before + done, total)
