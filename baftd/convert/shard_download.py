"""Give an export access to the shards that are not local safetensors files.

An export makes many small reads, so it fetches such shards next to its output. If that would take memory, as on a
tmpfs, it reads them in place instead.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from baftd.checkpoint.model.ids import CheckpointId
from baftd.convert.shard_files import ShardLocation
from baftd.storage.base.interface import FileSink, Tier
from baftd.storage.base.os_errors import translating_os_errors
from baftd.storage.base.paths import rank_of_manifest, shard_name
from baftd.storage.io.atomic_dir import temporary_directory
from baftd.storage.io.file_ops import OsFiles
from baftd.system.mounts import mount_of

__all__ = ["local_shards", "readable_shards"]


@contextmanager
def readable_shards(
    images: Sequence[ShardLocation],
    tier: Callable[[], Tier],
    job: str,
    checkpoint: CheckpointId,
    target: Path,
    progress: Callable[[int, int], None],
) -> Iterator[list[ShardLocation]]:
    """Yield `images` in a form that an export can read. Takes the arguments of `local_shards`."""
    if any(map(_needs_fetch, images)) and mount_of(target).fs_type in ("tmpfs", "ramfs"):
        open_reader = partial(tier().open_reader, job, checkpoint)
        yield [
            replace(image, open_reader=partial(open_reader, image.rank)) if _needs_fetch(image) else image
            for image in images
        ]
    else:
        with local_shards(images, tier, job, checkpoint, target, progress) as shards:
            yield shards


@contextmanager
def local_shards(
    images: Sequence[ShardLocation],
    tier: Callable[[], Tier],
    job: str,
    checkpoint: CheckpointId,
    target: Path,
    progress: Callable[[int, int], None],
) -> Iterator[list[ShardLocation]]:
    """Yield `images` with every remote or incremental shard replaced by a local copy, which is deleted on exit.

    Errors from `Tier.fetch` propagate.

    Args:
        tier: Opens the tier. Called only if a shard has to be downloaded.
        target: The export's directory. Its parent needs extra space for the downloaded shards.
        progress: Called with the bytes downloaded and the total.
    """
    remote = [image for image in images if _needs_fetch(image)]
    if not remote:
        yield list(images)
        return
    with (
        translating_os_errors("fetching shards", str(target.parent), export=True),
        temporary_directory(OsFiles(), str(target)) as directory,
    ):
        downloaded = _fetch(remote, tier(), job, checkpoint, Path(directory), progress)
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
            open(path, "xb", opener=partial(os.open, mode=0o600)) as file,
            closing(FileSink(file.fileno(), 0, image.length)) as sink,
        ):
            tier.fetch(job, checkpoint, image.rank, sink, progress=on_progress)
        done += image.length
        downloaded[image.rank] = replace(image, path=path)
    return downloaded


def _report_progress(progress: Callable[[int, int], None], before: int, total: int, done: int) -> None:
    progress(before + done, total)
