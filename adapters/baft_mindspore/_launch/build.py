"""Compile the launch callback against the installed MindSpore, probe it, and cache the library and the verdict."""

from __future__ import annotations

import hashlib
import os
import platform
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import IO

import msgspec

from baftd.errors import Degraded
from baftd.telemetry import get_logger
from baftd.tools.selftest.record import cache_dir, identify_build, replacing, try_lock

__all__ = ["PROBE_REFUSED", "SOURCE_DIR", "VERIFIED_BUILDS", "build_library", "check_hook", "compile_command"]

VERIFIED_BUILDS = {"2.8.0": "be319822", "2.9.0": "4bcfac44", "2.10.0": "2d550373"}
"""The MindSpore versions, with their commits, on which the test suite runs the callback.

The probe decides whether a build is used. These are the builds to suggest when it refuses one.
"""
BUILD_TIMEOUT = 300.0
"""Seconds to wait for the compiler."""
PROBE_TIMEOUT = 120.0
PROBE_REFUSED = 3
"""The exit status of a probe that found a fault. The last line of its standard output is the reason."""
SOURCE_DIR = Path(__file__).parent

# The alarm ends a deadlocked probe even if the rank that started it has been killed.
_PROBE = """
import faulthandler, resource, signal, sys
faulthandler.enable()
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
signal.alarm(int(sys.argv[3]))
sys.path[:] = sys.argv[4:]
from baft_mindspore._launch.probe import main
main(*sys.argv[1:3])
"""
_JOB_VARIABLES = ("BAFTD_", "MS_", "MINDSPORE_", "RANK_", "GLOG_", "PYTHONPATH")
"""Prefixes of the variables that would make the probe join the job, or make its verdict depend on the job."""
_CRASHES = (signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT, signal.SIGILL, signal.SIGFPE)
_INCLUDES = (
    "", "third_party", "third_party/include", "third_party/robin_hood_hashing", "mindspore/include",
    "mindspore/core/include", "mindspore/core/mindrt", "mindspore/core/mindrt/include", "mindspore/ops",
    "mindspore/ops/include", "mindspore/ccsrc", "mindspore/ccsrc/include",
)  # fmt: skip
_LIBRARIES = ("core", "common", "hardware_abstract", "runtime_utils")
# The definitions are those of `mindspore.ops.CustomOpBuilder`. They determine the layout of MindSpore's classes.
_FLAGS = (
    "-std=c++17", "-O1", "-w", "-shared", "-fPIC", "-pthread", "-fvisibility=hidden", "-D_GLIBCXX_USE_CXX11_ABI=0",
    "-DENABLE_FAST_HASH_TABLE=1", "-Wl,--no-undefined",
)  # fmt: skip


class _Verdict(msgspec.Struct):
    """The cached result of compiling and probing. `reason` is empty if the callback works."""

    reason: str = ""
    hint: str = ""
    final: bool = True
    """False for a failure that may not recur, such as a timeout. Only the ranks that waited for it accept it."""
    nonce: str = msgspec.field(default_factory=lambda: os.urandom(8).hex())


def build_library(package: Path, version: str, environ: Mapping[str, str]) -> Path:
    """Return the library for the MindSpore in the directory `package`, compiling and probing it unless it is cached.

    Any number of processes may call this at once. One does the work, and the others accept its verdict.

    Raises:
        Degraded: This MindSpore has no launch callbacks, or the library cannot be built, or it failed the probe.
    """
    check_hook(package, version)
    try:
        target = cache_dir(environ) / f"launch-callback-{version}-{_fingerprint(package)}.so"
        record = target.with_suffix(".json")
        verdict = earlier = _read_verdict(record)
        if verdict is None or not (verdict.final and target.exists()):
            target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with target.with_suffix(".lock").open("a") as lock:
                _lock(lock)
                verdict = _read_verdict(record)
                if verdict is None or verdict == earlier:
                    verdict = _compile_and_probe(package, target, environ)
                    with replacing(record) as partial:
                        partial.write_bytes(msgspec.json.encode(verdict))
    except OSError as error:
        hint = "Set XDG_CACHE_HOME to a writable directory."
        raise Degraded(f"the launch callback cannot be built: {error}.", hint=hint) from error
    if verdict.reason:
        retry = f" To probe it again, delete {record}. {_suggest_builds()}" if verdict.final else ""
        raise Degraded(verdict.reason, hint=verdict.hint + retry)
    return target


def check_hook(package: Path, version: str) -> None:
    """Raise Degraded unless MindSpore exports the function that registers launch callbacks."""
    try:
        exported = b"RegisterLaunchKernelCallback" in (package / "lib/libmindspore_hardware_abstract.so").read_bytes()
    except FileNotFoundError:
        exported = False
    except OSError as error:
        raise Degraded(f"MindSpore's libraries cannot be read: {error}.") from error
    if not exported:
        raise Degraded(f"MindSpore {version} has no launch callbacks.", hint=_suggest_builds())


def compile_command(package: Path, source: Path, target: Path, environ: Mapping[str, str]) -> list[str]:
    """Return the command that compiles `source` against MindSpore. Raise Degraded if there is no compiler."""
    compiler = shlex.split(environ.get("CXX", "")) or ["g++"]
    if shutil.which(compiler[0], path=environ.get("PATH")) is None:
        raise Degraded(
            f"the launch callback cannot be built: the compiler {compiler[0]} was not found.",
            hint=f"Install g++, set CXX, or copy {cache_dir(environ)} from a machine that has built it.",
        )
    includes = [f"-I{package / 'include' / name}" for name in _INCLUDES]
    libraries = [f"-L{package / 'lib'}", *(f"-lmindspore_{name}" for name in _LIBRARIES)]
    return [*compiler, *_FLAGS, *includes, str(source), "-o", str(target), *libraries]


def _suggest_builds() -> str:
    return f"The callback is tested with MindSpore {', '.join(VERIFIED_BUILDS)}."


def _fingerprint(package: Path) -> str:
    """Identify everything that the library and the verdict depend on. Unlike machines may share a home directory."""
    commit, sizes = identify_build(package)
    digest = hashlib.sha256(repr((commit, sizes, platform.machine(), platform.libc_ver(), _FLAGS)).encode())
    for name in ("callback.cc", "watcher.h", "probe.py"):
        digest.update((SOURCE_DIR / name).read_bytes())
    return digest.hexdigest()[:16]


def _read_verdict(record: Path) -> _Verdict | None:
    try:
        return msgspec.json.decode(record.read_bytes(), type=_Verdict)
    except (FileNotFoundError, msgspec.DecodeError):
        return None


def _lock(file: IO[str]) -> None:
    """Wait for the rank that is building. The lock only avoids duplicate work, so continue if it is unavailable."""
    deadline = time.monotonic() + BUILD_TIMEOUT + PROBE_TIMEOUT + 10
    while not try_lock(file) and time.monotonic() < deadline:
        time.sleep(0.1)


def _compile_and_probe(package: Path, target: Path, environ: Mapping[str, str]) -> _Verdict:
    get_logger("mindspore").info("building_launch_callback", path=str(target), note="this is needed only once")
    try:
        if not target.exists():
            _compile(package, target, environ)
    except Degraded as error:
        return _Verdict(error.message, error.hint, final=False)
    return _probe(package, target, environ)


def _compile(package: Path, target: Path, environ: Mapping[str, str]) -> None:
    with replacing(target) as partial:
        command = compile_command(package, SOURCE_DIR / "callback.cc", partial, environ)
        try:
            result = subprocess.run(command, env=environ, capture_output=True, timeout=BUILD_TIMEOUT, check=False)
        except subprocess.TimeoutExpired as error:
            raise Degraded(f"the launch callback was not compiled within {BUILD_TIMEOUT:g} s.") from error
        if result.returncode:
            log = target.with_suffix(".log")
            log.write_bytes(os.fsencode(shlex.join(command)) + b"\n" + result.stderr)
            raise Degraded(
                f"the launch callback cannot be built: {command[0]} exited with status {result.returncode}.",
                hint=f"See {log}. The compiler must support C++17. {_suggest_builds()}",
            )


def _probe(package: Path, target: Path, environ: Mapping[str, str]) -> _Verdict:
    """Run `probe.py` in a subprocess that imports the same packages as this one."""
    arguments = [str(target), str(package.absolute()), str(int(PROBE_TIMEOUT) + 10), *map(os.path.abspath, sys.path)]
    child = {name: value for name, value in environ.items() if not name.startswith(_JOB_VARIABLES)}
    child |= {"BAFTD_LAUNCH_CALLBACK": "false", "OMP_NUM_THREADS": "1"}
    log = target.with_suffix(".log")
    with tempfile.TemporaryDirectory(prefix="baftd-probe-") as directory:  # MindSpore writes to the working directory
        try:
            result = subprocess.run(
                [sys.executable, "-c", _PROBE, *arguments], env=child, cwd=directory, stdin=subprocess.DEVNULL,
                capture_output=True, timeout=PROBE_TIMEOUT, check=False,
            )  # fmt: skip
        except subprocess.TimeoutExpired as error:
            output, final, outcome = error.stderr or b"", False, f"the probe did not end within {PROBE_TIMEOUT:g} s"
        else:
            status, output = result.returncode, result.stderr
            if status == 0:
                return _Verdict()
            final = status == PROBE_REFUSED or -status in _CRASHES
            if status < 0:
                outcome = f"the probe was killed by signal {-status} ({signal.strsignal(-status)})"
            elif status == PROBE_REFUSED:
                outcome = _last_line(result.stdout)
            else:
                outcome = f"the probe exited with status {status}: {_last_line(output)}"
    log.write_bytes(output)
    return _Verdict(f"the launch callback failed its probe: {outcome.rstrip('.')}.", f"See {log}.", final)


def _last_line(output: bytes) -> str:
    return output.decode(errors="replace").strip().rpartition("\n")[2][:200]
