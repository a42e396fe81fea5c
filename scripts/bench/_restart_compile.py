"""Time a spare's first step with and without the `compile_cache` that another node has filled.

One run has a member and a spare, each with its own daemon, home, temporary directory, working directory and copy of the
script. The member is drained after its first step. The time runs from the finished model to the end of a node's first
step, on the slowest rank, so it includes the resume but no imports. The final losses of both runs must be equal. PanGu
runs on CPUs, with the stand-ins of scripts/harness/auto_parallel.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from _service import ROOT

sys.path.append(str(ROOT))

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import RunDirs, wait_until
from scripts.harness.zygote import Zygote

TIMEOUT = 900.0
PANGU = "--tensor-parallel 1 --width 32 --layers 4 --heads 2 --length 16"
_SCRIPTS = ("bench/ranks/first_step.py", "examples/pangu_ascend.py", "examples/pangu_model.py")
_CACHE_VARIABLES = ("TORCHINDUCTOR_", "TRITON_", "MS_COMPILER_", "XDG_CACHE_HOME")
_JOBS = {"torch": "layer", "mindspore": "pangu"}


@dataclass(frozen=True)
class _Result:
    member_seconds: float
    spare_seconds: float
    final_loss: str


def measure(frameworks: Sequence[str] = ("torch", "mindspore")) -> dict[str, float]:
    """Return `FRAMEWORK_compile_ratio`, and `FRAMEWORK_compile_CASE_seconds` for uncached, filling and cached."""
    figures = {}
    for framework in frameworks:
        uncached = _run_job(framework, "off")
        with tempfile.TemporaryDirectory(prefix="baftd-compile-") as cache:
            cached = _run_job(framework, cache)
        if cached.final_loss != uncached.final_loss:
            raise RuntimeError(f"the cache has changed the loss of {framework}: {cached} instead of {uncached}")
        figures[f"{framework}_compile_uncached_seconds"] = uncached.spare_seconds
        figures[f"{framework}_compile_filling_seconds"] = cached.member_seconds
        figures[f"{framework}_compile_cached_seconds"] = cached.spare_seconds
        figures[f"{framework}_compile_ratio"] = cached.spare_seconds / uncached.spare_seconds
    return figures


def _run_job(framework: str, cache: str) -> _Result:
    """Start a job on one node, and let a spare finish it."""
    with Zygote() as zygote, Cluster(2, zygote=zygote) as cluster, contextlib.ExitStack() as stack:
        member, spare = cluster.nodes.values()
        first = stack.enter_context(_launch(member.dirs, framework, cache))
        _wait_for_text(first, member.dirs, "first step:")
        second = stack.enter_context(_launch(spare.dirs, framework, cache))
        _wait_for_text(second, spare.dirs, "waits as a spare")
        drain = spare.baftd("drain", member.name, f"--job={_JOBS[framework]}", timeout=TIMEOUT)
        if drain.code or second.wait(TIMEOUT):
            raise RuntimeError(f"the spare has not finished the job:\n{drain.output}{_read_logs(spare.dirs)[-6000:]}")
        losses = re.findall(r"loss is (\S+)", _read_logs(spare.dirs))
        return _Result(_first_step_seconds(member.dirs), _first_step_seconds(spare.dirs), losses[-1])


@contextlib.contextmanager
def _launch(dirs: RunDirs, framework: str, cache: str) -> Iterator[subprocess.Popen[bytes]]:
    """Start a node's `baftd run`."""
    for script in _SCRIPTS:
        shutil.copy(ROOT / "scripts" / script, dirs.base)
    env = {name: value for name, value in dirs.environ().items() if not name.startswith(_CACHE_VARIABLES)}
    env |= {name: tempfile.mkdtemp(dir=dirs.base) for name in ("HOME", "TMPDIR")}
    env |= {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "OMP_NUM_THREADS": "1"}
    python, command = [sys.executable], "python first_step.py torch"
    if framework == "mindspore":
        python += ["-m", "scripts.harness.auto_parallel", "--directory", "sockets"]
        command = f"msrun --local_worker_num 2 first_step.py mindspore {PANGU}"
    flags = ["--nnodes=1", "--max-restarts=0", f"--job={_JOBS[framework]}", f"--compile-cache={cache}"]
    with (dirs.base / "run.log").open("wb") as log:
        run = subprocess.Popen(
            [*python, "-m", "baftd.cli.main", "run", *flags, "--", *command.split()],
            env=env, cwd=dirs.base, stdout=log, stderr=log,
        )  # fmt: skip
    try:
        yield run
    finally:
        run.terminate()
        run.wait(TIMEOUT)


def _read_logs(dirs: RunDirs) -> str:
    return "".join(path.read_text(errors="replace") for path in sorted(dirs.base.glob("*.log")))


def _wait_for_text(run: subprocess.Popen[bytes], dirs: RunDirs, text: str) -> None:
    wait_until(lambda: run.poll() is not None or text in _read_logs(dirs), repr(text), timeout=TIMEOUT)
    if run.poll() is not None:
        raise RuntimeError(f"`baftd run` exited early, with {run.returncode}:\n{_read_logs(dirs)[-6000:]}")


def _first_step_seconds(dirs: RunDirs) -> float:
    return max(map(float, re.findall(r"first step: (\S+) s", _read_logs(dirs))))
