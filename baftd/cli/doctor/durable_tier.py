"""Checks of the durable tier for `baftd doctor`. They write small files to the tier and remove them again."""

from __future__ import annotations

import contextlib
import json
import mmap
import os
import tempfile
import time
from pathlib import Path

from baftd.cli.doctor.child_process import run_in_child
from baftd.cli.doctor.file_systems import FILE_SYSTEM_TIMEOUT, check_writable, nearest_existing, start_check
from baftd.cli.doctor.finding import Finding
from baftd.errors import BaftError, Degraded
from baftd.memory import preflight
from baftd.settings import Settings
from baftd.settings.durable_tier import select_durable_tier
from baftd.storage.base.throttling import StoreThrottled
from baftd.storage.filesystem.initialized import check_not_missing
from baftd.system.mounts import mount_of
from baftd.text.display import format_bytes

__all__ = [
    "MISSING",
    "ThrottledFinding",
    "check_disk_loss",
    "check_durable_tier",
    "check_incremental",
    "check_upload_cleanup",
    "store_advice",
]

MISSING = "does not exist"
"""The text of the finding for a missing durable directory."""


class ThrottledFinding(Finding):
    """The finding for an object store that could not be checked, because it throttles requests."""


def check_durable_tier(settings: Settings) -> Finding:
    """Check the durable tier, whether it is a directory or an object store."""
    try:
        settings = select_durable_tier(settings, writes=True)
        check_not_missing(settings)
    except BaftError as error:
        return Finding("durable tier", "fail", error.message, error.hint)
    if settings.durable_url:
        return check_store(settings)
    directory = settings.durable_dir
    if directory is None:
        return check_durable(None)
    is_default = directory == settings.default_durable_dir
    return start_check(f"durable tier ({directory})", lambda: [check_durable(directory, is_default=is_default)])()[0]


def check_disk_loss(settings: Settings) -> Finding | None:
    """Return a finding if the selected durable directory ends with its container, or in a cluster with its node."""
    directory, name = settings.durable_dir, "durable disk"
    if directory is None:
        return None

    def check() -> list[Finding]:
        mount = mount_of(directory)
        if mount.fs_type == "overlay" and directory == settings.default_durable_dir:
            return [Finding(name, "warn", "deleted with this container", f"Mount a volume at {settings.state_dir}.")]
        if settings.redis and mount.is_local:
            advice = (
                "A durable checkpoint cannot be restored while the node is down, and is lost with that disk. "
                "A shared file system or durable_url avoids that."
            )
            return [Finding(name, "warn", "on this node's own disk", advice)]
        return []

    return next(iter(start_check(name, check)()), None)


def check_incremental(settings: Settings) -> Finding | None:
    """Check that the durable tier has the hard links that `durable_incremental` needs. Return None if it is off."""
    if not settings.durable_incremental:
        return None
    directory = settings.durable_dir
    if settings.durable_url or directory is None:
        problem = "it needs a durable directory, because object stores have no hard links"
    else:
        found = run_in_child(lambda: json.dumps(_try_hard_link(nearest_existing(directory))), FILE_SYSTEM_TIMEOUT)
        problem = json.loads(found) if found is not None else "not checked, because the file system did not respond"
    if problem:
        advice = "Without hard links, shards are written in full. Set durable_dir to a file system that has them."
        return Finding("incremental checkpoints", "warn", problem, advice)
    return Finding("incremental checkpoints", "ok", "hard links work")


def _try_hard_link(directory: Path) -> str:
    """Create and remove a hard link in `directory`. Return the problem, or "" on success."""
    from baftd.storage.filesystem.incremental import LinksUnsupported, probe_links
    from baftd.storage.io.file_ops import OsFiles

    try:
        with tempfile.TemporaryDirectory(prefix=".baftd-doctor-", dir=directory) as scratch:
            probe_links(OsFiles(), scratch, f"{os.path.basename(scratch)}.link")
    except LinksUnsupported as error:
        return f"{directory} does not support hard links ({error})"
    except OSError as error:
        return f"not checked, because {directory} cannot be written ({error.strerror})"
    return ""


def check_store(settings: Settings) -> Finding:
    """Check that the object store supports listing, conditional creation and deletion."""
    from baftd.storage.objectstore.client import ObjectStoreClient
    from baftd.storage.objectstore.errors import CONDITIONAL_WRITE_HINT

    name = f"durable tier ({settings.durable_url})"
    probe = _probe_name(settings)
    begin = time.monotonic()
    try:
        store = ObjectStoreClient(settings.durable_url, endpoint=settings.durable_endpoint, clock=time.monotonic)
        store = store.for_operation("probing the store")
        store.children("")
        store.create(probe, b"baftd doctor")
        created_twice = store.create(probe, b"baftd doctor")
        store.remove([probe])
    except BaftError as error:
        finding_type = ThrottledFinding if isinstance(error, StoreThrottled) else Finding
        return finding_type(name, "fail", error.message, store_advice(error, settings.durable_url))
    seconds = (time.monotonic() - begin) / 4
    if created_twice:
        text = "the store does not enforce conditional writes, so two runs of a job could claim the same fencing epoch"
        return Finding(name, "fail", text, CONDITIONAL_WRITE_HINT)
    text = f"responds in {1000 * seconds:.0f} ms; list, create and delete are allowed"
    return Finding(name, "ok", text)


def check_upload_cleanup(settings: Settings) -> Finding | None:
    """Check that the parts of interrupted uploads can be removed. Return None unless the tier is in S3."""
    from baftd.storage.objectstore.client import ObjectStoreClient
    from baftd.storage.objectstore.multipart_gc import S3Uploads

    url, endpoint = settings.durable_url, settings.durable_endpoint
    if not url.startswith("s3://"):
        return None
    name = "interrupted uploads"
    probe = _probe_name(settings)
    rule = "a lifecycle rule (AbortIncompleteMultipartUpload) to clean up interrupted uploads"
    try:
        store = ObjectStoreClient(url, endpoint=endpoint, clock=time.monotonic).for_operation("probing an upload")
        if not store.can_abort_upload(probe):
            text = "the credentials may not abort an upload, so its parts remain and the cause of its failure is hidden"
            return Finding(name, "warn", text, f"Allow s3:AbortMultipartUpload, or add {rule}.")
        if (uploads := S3Uploads.for_url(url, endpoint)) is None:
            return Finding(name, "ok", "can be aborted", f"With role credentials, add {rule}.")
        uploads.list_pending(probe)
    except BaftError as error:
        return Finding(name, "warn", error.message, store_advice(error, url))
    except (OSError, ValueError, SyntaxError) as error:  # SyntaxError: the response is not XML
        text = f"cannot be listed, so `baftd gc` cannot remove them ({error})"
        return Finding(name, "warn", text, f"Allow s3:ListBucketMultipartUploads, or add {rule}.")
    return Finding(name, "ok", "can be listed and aborted")


def _probe_name(settings: Settings) -> str:
    return f".baftd-doctor-{settings.node}-{os.getpid()}"


def store_advice(error: BaftError, url: str) -> str:
    """Return the error's hint if the cause is known. The generic hint would only refer the user back to the doctor."""
    from baftd.storage.objectstore.credentials import find_keys
    from baftd.storage.objectstore.errors import translate_store_error

    if isinstance(error, StoreThrottled):
        return "Saves and restores wait for it. If this lasts, check the store's health and its request limits."
    cause = error.__cause__
    if cause is None:  # no error from the client library: the request ran into our own timeout
        is_generic = isinstance(error, Degraded) and not (url.startswith("s3://") and find_keys() is None)
    else:
        is_generic = error.hint == translate_store_error(Exception(), "", url).hint
    if is_generic:
        return "Check that the store is running and reachable from this node (`durable_url`, `durable_endpoint`)."
    return error.hint


def check_durable(directory: Path | None, *, is_default: bool = False) -> Finding:
    """Check a durable directory: free space, O_DIRECT support, and whether it survives a reboot."""
    if directory is None:
        return Finding("durable tier", "ok", "off: no checkpoint survives a reboot")
    name = f"durable tier ({directory})"
    if (parent := nearest_existing(directory)) != directory or not directory.is_dir():
        if os.access(parent, os.W_OK | os.X_OK):
            if is_default:
                return Finding(name, "ok", "the daemon creates it")
            return Finding(name, "warn", MISSING, f"If its file system is mounted, run `mkdir -p {directory}`.")
        advice = f"Choose another directory, or have the owner of {parent} create it for this user."
        return Finding(name, "fail", MISSING, advice)
    found = preflight.read(directory)
    fs_type = f" on {found.fs_type}" if found.fs_type else ""
    text = f"{format_bytes(found.fs_free)} free of {format_bytes(found.fs_total)}{fs_type}"
    if not found.fs_free:
        advice = "Free space there, lower durable_keep, or set another durable_dir."
        return Finding(name, "fail", f"{text}: full, no checkpoint can be written", advice)
    if failure := check_writable(name, directory, "Check its owner and mode."):
        return failure
    if found.fs_type in preflight.MEMORY_FILE_SYSTEMS:
        return Finding(
            name, "warn", f"{text}: nothing there survives a reboot", "Set durable_dir to a directory on disk."
        )
    problem = _try_direct_write(directory)
    if problem:
        return Finding(name, "warn", f"{text}; no O_DIRECT ({problem}): writes are buffered, which costs more CPU")
    return Finding(name, "ok", f"{text}; O_DIRECT works")


def _try_direct_write(directory: Path) -> str:
    """Write and remove one block with O_DIRECT. Return the kernel's error text, or "" on success."""
    path = directory / f".baftd-doctor-{os.getpid()}"
    block = mmap.mmap(-1, 4096)  # page-aligned, as O_DIRECT requires
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_DIRECT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        return error.strerror or str(error)
    finally:
        with contextlib.suppress(FileNotFoundError):
            path.unlink()
    try:
        os.write(descriptor, block)
    except OSError as error:
        return error.strerror or str(error)
    finally:
        os.close(descriptor)
        block.close()
    return ""
