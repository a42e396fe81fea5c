"""Checks of the local machine for `baftd doctor`.

Each check turns readings into findings. The only side effects are small files that are written to the durable tier and
removed again.
"""

from __future__ import annotations

import contextlib
import json
import mmap
import os
import platform
import resource
import stat
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from importlib import metadata
from pathlib import Path
from typing import Literal

from baftd import acl
from baftd.cli.doctor.child_process import run_in_child
from baftd.cli.doctor.logind import LogoutPolicy
from baftd.display import format_bytes
from baftd.errors import BaftError, Degraded, UsageError
from baftd.memory import preflight
from baftd.procfs import start_time
from baftd.settings import Settings
from baftd.syscalls import pidfd_open

__all__ = ["Finding", "check_machine", "check_settings"]

FILE_SYSTEM_TIMEOUT = 5.0
"""Seconds to wait for the durable directory's file system to respond."""
MISSING = "does not exist"
"""The text of the finding for a missing durable directory."""
_MEMORY_FILE_SYSTEMS = ("tmpfs", "ramfs", "hugetlbfs")


@dataclass(frozen=True)
class Finding:
    """The result of one check: one row of the doctor's output, with optional advice."""

    name: str
    state: Literal["ok", "warn", "fail"]
    text: str
    advice: str = ""


def check_machine(settings: Settings) -> list[Finding]:
    """Run all checks that do not need a daemon."""
    found = [
        check_versions(),
        check_kernel(),
        check_ticks(),
        *check_memory(settings.shm_dir),
        check_limits(),
        check_run_dir(settings.run_dir),
        check_login(settings.run_dir, settings.shm_dir),
        check_state_dir(settings.state_dir),
        check_durable_tier(settings),
        check_incremental(settings),
        check_keys(settings),
        check_engine(),
    ]
    return [finding for finding in found if finding is not None]


def check_settings(settings: Settings) -> Finding:
    """Report the settings that differ from their defaults."""
    changed = [f"{name}={settings.shown(name)} ({origin})" for name, origin in settings.origins.items()]
    return Finding("settings", "ok", ", ".join(changed) if changed else "all defaults")


# ---------------------------------------------------------------- software


def check_versions() -> Finding:
    """Report the versions of Python and the required libraries."""
    import zmq

    parts = [f"Python {platform.python_version()}", f"libzmq {zmq.zmq_version()}"]
    for name in ("pyzmq", "msgspec", "msgpack", "numpy", "xxhash"):
        try:
            parts.append(f"{name} {metadata.version(name)}")
        except metadata.PackageNotFoundError:
            advice = "Run `pip install .` in the baftd checkout."
            return Finding("versions", "fail", f"{name} is not installed", advice)
    return Finding("versions", "ok", ", ".join(parts))


def check_kernel() -> Finding:
    """Check that the kernel supports pidfd, which the daemon uses to detect process exits."""
    release = platform.release()
    if sys.platform != "linux":
        return Finding("kernel", "fail", f"{sys.platform} is not Linux", "baftd runs on Linux only.")
    try:
        os.close(pidfd_open(os.getpid()))
    except OSError as error:
        return Finding(
            "kernel",
            "warn",
            f"Linux {release}, pidfd_open: {error.strerror}; trainer exits are detected through record locks instead",
            "pidfd_open needs Linux 5.3 or newer, and a container's seccomp profile must allow it.",
        )
    return Finding("kernel", "ok", f"Linux {release}, pidfd works")


def check_ticks() -> Finding:
    """Check that process start times are readable. They are needed to detect PID reuse."""
    ticks = os.sysconf("SC_CLK_TCK")
    if start_time(os.getpid()) is None:
        return Finding("process times", "fail", "/proc/self/stat cannot be read", "Mount /proc in this container.")
    return Finding("process times", "ok", f"{ticks} clock ticks per second")


def check_engine() -> Finding:
    """Check that the native copy engine was built, with digest support."""
    advice = (
        "Install gcc, python3-dev and libxxhash-dev, then run `pip install --force-reinstall --no-deps .` in the "
        "baftd checkout."
    )
    try:
        from baft_client.engine.factory import load_engine
    except ImportError as error:
        return Finding("copy engine", "fail", f"baft_client cannot be imported: {error}", "Reinstall baftd.")
    try:
        engine = load_engine(None, prefer="native")
    except UsageError as error:
        return Finding("copy engine", "warn", f"{error.message} Using the slower Python engine", advice)
    try:
        if not engine.digests:
            return Finding(
                "copy engine", "warn", "native, built without xxhash: the daemon computes the digests", advice
            )
        return Finding("copy engine", "ok", "native, computes digests while copying")
    finally:
        engine.stop()


# ---------------------------------------------------------------- memory


def check_memory(shm_dir: Path) -> list[Finding]:
    """Check the slots' tmpfs, host memory, cgroup limits and swap."""
    try:
        found = preflight.read(shm_dir)
    except OSError as error:
        return [Finding(f"slots ({shm_dir})", "fail", f"{error.strerror}", "Mount a tmpfs there or set shm_dir.")]
    return [check_shm(found), check_available(found), check_swap(found)]


def check_shm(readings: preflight.MemoryLimits) -> Finding:
    """Check the tmpfs that holds the slots."""
    name = f"slots ({readings.shm_dir})"
    text = f"{format_bytes(readings.fs_free)} free of {format_bytes(readings.fs_total)}"
    resize_advice = (
        "Docker: --shm-size=16g; Kubernetes: an emptyDir with medium Memory; else `mount -o remount,size=...`."
    )
    if not os.access(readings.shm_dir, os.W_OK | os.X_OK):
        return Finding(name, "fail", f"{text}, but not writable by this user", f"Run `chmod 1777 {readings.shm_dir}`.")
    if readings.fs_type not in ("", *_MEMORY_FILE_SYSTEMS):
        return Finding(name, "warn", f"{text}, but {readings.fs_type} is disk-backed", "Set shm_dir to a tmpfs.")
    if readings.fs_total <= preflight.DOCKER_SHM:
        return Finding(name, "warn", f"{text}: no larger than a container's default", resize_advice)
    if readings.fs_free < readings.fs_total // 10:
        return Finding(name, "warn", f"{text}: nearly full", "Run `baftd gc --dry-run` to see what can be removed.")
    return Finding(name, "ok", text)


def check_available(readings: preflight.MemoryLimits) -> Finding:
    """Check the memory available for slots: host memory and the cgroup limit, above which the daemon is killed."""
    text = f"{format_bytes(readings.memory_available)} available of {format_bytes(readings.memory_total)}"
    if not readings.cgroups:
        return Finding("memory", "ok", f"{text}, no cgroup limit")
    tightest = min(readings.cgroups, key=lambda group: group.available)
    text += f", {format_bytes(tightest.available)} below the limit of cgroup {tightest.path}"
    text += f" ({format_bytes(tightest.limit)})"
    if tightest.available < tightest.limit // 10:
        return Finding("memory", "warn", f"{text}: nearly reached", "Raise the limit: slots are charged to it.")
    return Finding("memory", "ok", text)


def check_swap(readings: preflight.MemoryLimits) -> Finding:
    """Warn if swap is on: tmpfs pages can be swapped out, which makes a snapshot as slow as the disk."""
    if readings.swap_total:
        advice = "Train with swap off (`swapoff -a`) or with memory to spare."
        text = (
            f"{format_bytes(readings.swap_total - readings.swap_free)} used of "
            f"{format_bytes(readings.swap_total)}: slots can "
            "be swapped out"
        )
        return Finding("swap", "warn", text, advice)
    return Finding("swap", "ok", "none")


def check_limits() -> Finding:
    """Check this shell's resource limits, which a daemon started from it inherits."""
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    locked = resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]
    written = resource.getrlimit(resource.RLIMIT_FSIZE)[0]
    text = f"{_format_limit(files)} files, memlock {_format_limit(locked, format_bytes)}"
    if written != resource.RLIM_INFINITY:
        return Finding(
            "limits",
            "warn",
            f"{text}, files of at most {format_bytes(written)}",
            "Run `ulimit -f unlimited` before starting the daemon.",
        )
    if files != resource.RLIM_INFINITY and files < 4096:
        advice = "Run `ulimit -Hn 65536` before starting the daemon."
        return Finding("limits", "warn", f"{text}: the file limit is too low for many ranks", advice)
    return Finding("limits", "ok", text)


def _format_limit(value: int, show: Callable[[int], str] = str) -> str:
    return "unlimited" if value == resource.RLIM_INFINITY else show(value)


# ---------------------------------------------------------------- directories


def check_run_dir(directory: Path) -> Finding:
    """Check the directory that holds the socket, lock and log."""
    name = f"run directory ({directory})"
    try:
        found = directory.lstat()
    except FileNotFoundError:
        return Finding(name, "ok", "does not exist yet; `baftd start` creates it")
    except OSError as error:
        return Finding(name, "fail", f"{error.strerror}", "Set run_dir to a directory that you own.")
    if not stat.S_ISDIR(found.st_mode):
        return Finding(name, "fail", "is not a directory", "Set run_dir to a directory that you own.")
    if found.st_uid != os.geteuid():
        if os.access(directory / "baftd.sock", os.W_OK):
            return Finding(name, "ok", f"belongs to uid {found.st_uid}, whose daemon you may use")
        return Finding(name, "fail", f"belongs to uid {found.st_uid}", "Set run_dir to a directory that you own.")
    if not acl.is_private(directory, found.st_mode):
        return Finding(name, "fail", f"mode {stat.S_IMODE(found.st_mode):04o}", f"Run `chmod 700 {directory}`.")
    return Finding(name, "ok", "owned by you, mode 0700")


def check_login(run_dir: Path, shm_dir: Path | None = None, policy: LogoutPolicy | None = None) -> Finding | None:
    """Warn if logging out would remove the in-memory checkpoints or the daemon's socket."""
    policy = policy or LogoutPolicy(os.geteuid())
    at_risk = []
    if shm_dir is not None and policy.removes_ipc(shm_dir):
        at_risk.append(f"the in-memory checkpoints in {shm_dir} (RemoveIPC)")
    elif shm_dir is not None and policy.removes_runtime_dir(shm_dir):
        at_risk.append(f"the in-memory checkpoints in {shm_dir}")
    if policy.removes_runtime_dir(run_dir):
        at_risk.append(f"the daemon's socket in {run_dir}")
    if not at_risk:
        return None
    if policy.lingers:
        return Finding("login session", "ok", "lingering is enabled")
    text = f"systemd-logind can remove {' and '.join(at_risk)} when your last session on this host ends"
    advice = f"Run `loginctl enable-linger {policy.user}`, or ask an administrator to run it."
    return Finding("login session", "warn", text, advice)


def check_state_dir(directory: Path) -> Finding:
    """Check the directory of the history and manifests, which must survive a reboot."""
    name = f"state directory ({directory})"
    existing = _nearest_existing(directory)
    if not os.access(existing, os.W_OK | os.X_OK):
        return Finding(name, "fail", f"{existing} is not writable", "Set state_dir to a directory that you own.")
    if preflight.read(existing).fs_type in _MEMORY_FILE_SYSTEMS:
        return Finding(
            name, "warn", "is on a tmpfs: a reboot loses the history", "Set state_dir to a directory on disk."
        )
    return Finding(name, "ok", "writable" if existing == directory else "does not exist yet; `baftd start` creates it")


def check_durable_tier(settings: Settings) -> Finding:
    """Check the durable tier, whether it is a directory or an object store."""
    if settings.durable_url:
        return check_store(settings)
    directory = settings.durable_dir
    if directory is None:
        return check_durable(None)
    found = run_in_child(lambda: json.dumps(asdict(check_durable(directory))), FILE_SYSTEM_TIMEOUT)
    if found is not None:
        return Finding(**json.loads(found))
    text = f"the file system did not respond within {FILE_SYSTEM_TIMEOUT:g} s"
    advice = "Check its server or disk (`dmesg`, `mount`). No checkpoint becomes durable until it responds."
    return Finding(f"durable tier ({directory})", "fail", text, advice)


def check_incremental(settings: Settings) -> Finding | None:
    """Check that the durable tier has the hard links that `durable_incremental` needs. Return None if it is off."""
    if not settings.durable_incremental:
        return None
    directory = settings.durable_dir
    if settings.durable_url or directory is None:
        problem = "it needs a durable directory, because object stores have no hard links"
    else:
        found = run_in_child(lambda: json.dumps(_try_hard_link(_nearest_existing(directory))), FILE_SYSTEM_TIMEOUT)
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
    from baftd.storage.objectstore.multipart_gc import S3Uploads

    name = f"durable tier ({settings.durable_url})"
    probe = f".baftd-doctor-{settings.node}-{os.getpid()}"
    begin = time.monotonic()
    try:
        store = ObjectStoreClient(settings.durable_url, endpoint=settings.durable_endpoint, clock=time.monotonic)
        store = store.for_operation("probing the store")
        store.children("")
        store.create(probe, b"baftd doctor")
        created_twice = store.create(probe, b"baftd doctor")
        store.remove([probe])
    except BaftError as error:
        return Finding(name, "fail", error.message, store_advice(error, settings.durable_url))
    seconds = (time.monotonic() - begin) / 4
    if created_twice:
        text = "the store does not enforce conditional writes, so two runs of a job could claim the same epoch"
        return Finding(name, "fail", text, "Use a store that supports `If-None-Match: *`.")
    text = f"responds in {1000 * seconds:.0f} ms; list, create and delete are allowed"
    if settings.durable_url.startswith("s3://") and S3Uploads.for_url(settings.durable_url, "") is None:
        rule = (
            "With role credentials, add a lifecycle rule (AbortIncompleteMultipartUpload) to clean up interrupted "
            "uploads."
        )
        return Finding(name, "ok", text, rule)
    return Finding(name, "ok", text)


def store_advice(error: BaftError, url: str) -> str:
    """Return the error's hint if the cause is known. The generic hint would only refer the user back to the doctor."""
    from baftd.storage.objectstore.credentials import find_keys
    from baftd.storage.objectstore.errors import translate_store_error

    cause = error.__cause__
    if cause is None:  # no error from the client library: the request ran into our own timeout
        is_generic = isinstance(error, Degraded) and not (url.startswith("s3://") and find_keys() is None)
    else:
        is_generic = error.hint == translate_store_error(Exception(), "", url).hint
    if is_generic:
        return "Check that the store is running and reachable from this node (`durable_url`, `durable_endpoint`)."
    return error.hint


def check_durable(directory: Path | None) -> Finding:
    """Check a durable directory: free space, O_DIRECT support, and whether it survives a reboot."""
    if directory is None:
        advice = "Set durable_dir or durable_url; without it nothing survives a reboot."
        return Finding("durable tier", "warn", "off", advice)
    name = f"durable tier ({directory})"
    if not directory.is_dir():
        if os.access(parent := _nearest_existing(directory), os.W_OK | os.X_OK):
            return Finding(name, "warn", MISSING, f"Run `mkdir -p {directory}`.")
        advice = f"Choose another directory, or have the owner of {parent} create it for this user."
        return Finding(name, "fail", MISSING, advice)
    if not os.access(directory, os.W_OK | os.X_OK):
        return Finding(
            name, "fail", "is not writable", "Check its owner and mode, and whether it is mounted read-only."
        )
    found = preflight.read(directory)
    fs_type = f" on {found.fs_type}" if found.fs_type else ""
    text = f"{format_bytes(found.fs_free)} free of {format_bytes(found.fs_total)}{fs_type}"
    if not found.fs_free:
        advice = "Free space there, lower durable_keep, or set another durable_dir."
        return Finding(name, "fail", f"{text}: full, no checkpoint can be written", advice)
    if found.fs_type in _MEMORY_FILE_SYSTEMS:
        return Finding(
            name, "warn", f"{text}: nothing there survives a reboot", "Set durable_dir to a directory on disk."
        )
    problem = _try_direct_write(directory)
    if problem:
        return Finding(name, "warn", f"{text}; no O_DIRECT ({problem}): writes are buffered, which costs more CPU")
    return Finding(name, "ok", f"{text}; O_DIRECT works")


def check_keys(settings: Settings) -> Finding | None:
    """Check this node's key and the allowlist. Return None for a single node without keys."""
    from baftd.wire.keys import ANY_NODE, load_keys, read_allowed

    name = f"keys ({settings.keys})"
    try:
        keys = load_keys(settings.keys)
    except UsageError as error:
        return Finding(name, "fail", error.message, error.hint)
    if keys is None:
        text = "none: daemons on other hosts cannot connect to this one"
        return Finding(name, "warn", text, "Run `baftd keygen` on every node.") if settings.redis else None
    path = settings.keys / "allowed"
    nodes, problems = read_allowed(path)
    listed = nodes.get(keys.public)
    if listed not in (settings.node, ANY_NODE):
        advice = f"Add the line that `baftd keygen` prints to {path} on every node."
        why = f"assigns it to {listed}" if listed else (problems or ["does not list it"])[0]
        return Finding(name, "fail", f"{settings.node} has a key, but {path.name}: {why}", advice)
    if problems:
        return Finding(name, "warn", f"{path.name}: {'; '.join(problems[:3])}", f"Fix {path}.")
    if listed == ANY_NODE:
        return Finding(name, "ok", "every node that has this shared key is allowed")
    return Finding(name, "ok", f"{len(set(nodes.values()))} nodes are allowed, including this one")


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


def _nearest_existing(directory: Path) -> Path:
    """Return `directory`, or its nearest ancestor that exists."""
    while not directory.exists() and directory != directory.parent:
        directory = directory.parent
    return directory
