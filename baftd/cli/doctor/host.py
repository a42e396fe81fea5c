"""Checks of the local machine for `baftd doctor`."""

from __future__ import annotations

import contextlib
import os
import platform
import pwd
import re
import resource
import stat
import sys
from collections.abc import Callable
from dataclasses import dataclass
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from baftd.cli.doctor.file_systems import check_writable, nearest_existing, start_check
from baftd.cli.doctor.finding import Finding
from baftd.cli.doctor.secrets import check_secrets
from baftd.errors import UsageError
from baftd.memory import preflight
from baftd.settings import Settings
from baftd.settings.state_dir import node_state_dir
from baftd.system import acl
from baftd.system.procfs import file_id, start_time
from baftd.system.syscalls import pidfd_open
from baftd.text.display import format_bytes
from baftd.text.parsing import decode_lossy
from baftd.tools.selftest.decision import MIN_CORES_FOR_CALLBACKS, decide

if TYPE_CHECKING:
    from baftd.wire.messages import StatusReply

__all__ = ["LogoutPolicy", "check_settings", "check_shared_memory", "start_machine_checks"]

_RUN_DIR_ADVICE = "Set run_dir to a directory that you own."

_LOGIND_CONFIG_DIRS = ("usr/lib/systemd", "usr/local/lib/systemd", "run/systemd", "etc/systemd")
"""Lowest precedence first."""
_MAX_SYSTEM_UID = 999
"""RemoveIPC does not apply to root and other system users."""


def start_machine_checks(settings: Settings) -> Callable[[], list[Finding]]:
    """Start the checks that need neither a daemon nor the durable tier, and return a function that completes them.

    The directories are checked concurrently, because they may all be on one hung file system.
    """
    pending = [
        start_check(f"slots ({settings.shm_dir})", lambda: check_memory(settings.shm_dir, settings.memory_reserve)),
        start_check(f"run directory ({settings.run_dir})", lambda: [check_run_dir(settings.run_dir)]),
        start_check(f"state directory ({settings.state_dir})", lambda: [check_state_dir(node_state_dir(settings))]),
        start_check(f"keys ({settings.keys})", lambda: [check_keys(settings)]),
        start_check("secrets", lambda: check_secrets(settings)),
        start_check("launch callback", lambda: [check_launch_callback(settings)]),
    ]

    def findings() -> list[Finding]:
        memory, run_dir, state_dir, keys, secrets, callback = (result() for result in pending)
        can_resolve_paths = "fail" not in (memory[0].state, run_dir[0].state)
        login = check_login(settings.run_dir, settings.shm_dir) if can_resolve_paths else None
        software = [check_versions(), check_kernel(), check_ticks(), check_engine(), *callback]
        directories = [*run_dir, *([login] if login else []), *state_dir]
        return [*software, *memory, check_limits(), *directories, *keys, *secrets]

    return findings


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
            advice = f"Run `pip install {name}`."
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
        "Reinstall baftd from a release wheel with `pip install --force-reinstall --no-deps WHEEL`. To reinstall it "
        "from its source instead, first install gcc, python3-dev and libxxhash-dev."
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


def check_launch_callback(settings: Settings) -> Finding | None:
    """Report whether a MindSpore job would copy its snapshots during compiled steps. Return None without MindSpore."""
    if find_spec("mindspore") is None:
        return None
    decision = decide(settings, os.environ)
    text = f"{'on' if decision.is_on else 'off'} for MindSpore jobs, because {decision.reason}"
    if decision.untested is not None:
        return Finding("launch callback", "ok", f"{text}. `baftd run` tests it before msrun", decision.advice)
    if decision.is_on and len(os.sched_getaffinity(0)) < MIN_CORES_FOR_CALLBACKS:
        advice = "With so few cores, a script must call `mindspore.runtime.dispatch_threads_num(2)` to get it."
        return Finding("launch callback", "ok", text, advice)
    return Finding("launch callback", "warn" if decision.advice else "ok", text, decision.advice)


# ---------------------------------------------------------------- memory


def check_memory(shm_dir: Path, reserve: int = 0) -> list[Finding]:
    """Check the slots' tmpfs, host memory, cgroup limits, memory binding and swap."""
    name = f"slots ({shm_dir})"
    try:
        found = preflight.read(shm_dir)
    except (FileNotFoundError, NotADirectoryError) as error:
        return [Finding(name, "fail", f"{error.strerror}", "Mount a tmpfs there or set shm_dir.")]
    slots = check_writable(name, shm_dir, f"Run `chmod 1777 {shm_dir}`.") or check_shm(found)
    return [slots, check_available(found, reserve), check_swap(found)]


def check_shm(readings: preflight.MemoryLimits) -> Finding:
    """Check the tmpfs that holds the slots."""
    name = f"slots ({readings.shm_dir})"
    text = f"{format_bytes(readings.fs_free)} free of {format_bytes(readings.fs_total)}"
    resize_advice = (
        "Docker: --shm-size=16g; Kubernetes: an emptyDir with medium Memory; else `mount -o remount,size=...`."
    )
    if readings.fs_type not in ("", *preflight.MEMORY_FILE_SYSTEMS):
        return Finding(name, "warn", f"{text}, but {readings.fs_type} is disk-backed", "Set shm_dir to a tmpfs.")
    if readings.fs_total <= preflight.DOCKER_SHM:
        return Finding(name, "warn", f"{text}: no larger than a container's default", resize_advice)
    if readings.fs_free < readings.fs_total // 10:
        return Finding(name, "warn", f"{text}: nearly full", "Run `baftd gc --dry-run` to see what can be removed.")
    return Finding(name, "ok", text)


def check_shared_memory(shm_dir: Path, status: StatusReply) -> list[Finding]:
    """Return a failure if the daemon's `shm_dir` is neither at its own path nor at this process's `shm_dir`.

    This process may be in another container than the daemon.
    """
    if not status.shm_dir_id:  # The daemon has not measured its memory yet.
        return []
    for path in (status.shm_dir, shm_dir):
        with contextlib.suppress(PermissionError):
            if file_id(path) == status.shm_dir_id:
                return []
    text = f"the daemon's shm_dir, {status.shm_dir}, is not mounted here, so trainers cannot run in this container"
    advice = "Mount it into this container. If it is mounted at another path, set BAFTD_SHM_DIR to that path."
    return [Finding("daemon's memory", "fail", text, advice)]


def check_available(readings: preflight.MemoryLimits, reserve: int = 0) -> Finding:
    """Check the memory that a daemon would have for slots if this shell started it."""
    limit = preflight.tightest(readings, reserve)
    available = max(0, preflight.available(readings, reserve))
    text = f"{format_bytes(available)} available to a daemon started here; bounded by {limit.name}"
    if limit.available < limit.total // 10:
        return Finding("memory", "warn", f"{text}: nearly used up", "Free memory or raise that limit.")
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
        failure = check_writable(name, nearest_existing(directory), _RUN_DIR_ADVICE)
        return failure or Finding(name, "ok", "does not exist yet; `baftd start` creates it")
    except (PermissionError, NotADirectoryError) as error:
        return Finding(name, "fail", f"{error.strerror}", _RUN_DIR_ADVICE)
    if not stat.S_ISDIR(found.st_mode):
        return Finding(name, "fail", "is not a directory", _RUN_DIR_ADVICE)
    if found.st_uid != os.geteuid():
        if os.access(directory / "baftd.sock", os.W_OK):
            return Finding(name, "ok", f"belongs to uid {found.st_uid}, whose daemon you may use")
        return Finding(name, "fail", f"belongs to uid {found.st_uid}", _RUN_DIR_ADVICE)
    if not acl.is_private(directory, found.st_mode):
        return Finding(name, "fail", f"mode {stat.S_IMODE(found.st_mode):04o}", f"Run `chmod 700 {directory}`.")
    return check_writable(name, directory, _RUN_DIR_ADVICE) or Finding(name, "ok", "owned by you, mode 0700")


@dataclass(frozen=True)
class LogoutPolicy:
    """The directories that systemd-logind clears when the last session of user `uid` ends.

    `root` is the file system root from which its state is read.
    """

    uid: int
    root: Path = Path("/")

    @property
    def user(self) -> str:
        """Return the login name, or the uid if it has none."""
        try:
            return pwd.getpwuid(self.uid).pw_name
        except KeyError:
            return str(self.uid)

    @property
    def lingers(self) -> bool:
        """Return whether lingering is enabled, which turns off both kinds of cleanup."""
        return (self.root / "var/lib/systemd/linger" / self.user).exists()

    def removes_runtime_dir(self, path: Path) -> bool:
        """Return whether `path` is in the user's runtime directory."""
        return path.resolve().is_relative_to(f"/run/user/{self.uid}")

    def removes_ipc(self, path: Path) -> bool:
        """Return whether RemoveIPC applies to the user's files in `path`."""
        return (
            self.uid > _MAX_SYSTEM_UID
            and path.resolve().is_relative_to(Path("/dev/shm").resolve())
            and (self.root / "run/systemd/seats").is_dir()  # created by logind
            and self._remove_ipc_enabled()
        )

    def _remove_ipc_enabled(self) -> bool:
        directories = [self.root / name for name in _LOGIND_CONFIG_DIRS]
        try:
            main = [path for directory in directories for path in directory.glob("logind.conf")][-1:]
            drop_ins = {path.name: path for directory in directories for path in directory.glob("logind.conf.d/*.conf")}
            files = [*main, *(drop_ins[name] for name in sorted(drop_ins))]
            text = "\n".join(decode_lossy(path.read_bytes()) for path in files)
        except OSError:
            return True  # unknown, so assume systemd's default and warn
        values = re.findall(r"^[ \t]*RemoveIPC[ \t]*=[ \t]*(\w+)", text, re.MULTILINE)
        return not values or values[-1].lower() not in ("no", "n", "false", "f", "off", "0")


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
    existing = nearest_existing(directory)
    if failure := check_writable(name, existing, "Set state_dir to a directory that you own.", sync=True):
        return failure
    if preflight.read(existing).fs_type in preflight.MEMORY_FILE_SYSTEMS:
        return Finding(
            name, "warn", "is on a tmpfs: a reboot loses the history", "Set state_dir to a directory on disk."
        )
    return Finding(name, "ok", "writable" if existing == directory else "does not exist yet; `baftd start` creates it")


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
