"""Time a spare's first step with and without the `compile_cache` that another node has filled.

Each node is one `baftd run` with its own daemon, home, temporary directory, working directory and copy of the script.
The time runs from the finished model to the end of the first step, on the slowest rank, so it excludes imports. The
nodes share no checkpoint, so all train the same steps, and their losses must be equal. PanGu runs on CPUs, with the
stand-ins of scripts/harness/auto_parallel.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from _ports import free_port
from _service import ROOT

from scripts.harness.daemon import RunDirs

TIMEOUT = 900.0
PANGU = "--steps 3 --tensor-parallel 1 --width 32 --layers 4 --heads 2 --length 16"
_SCRIPTS = ("bench/ranks/first_step.py", "examples/pangu_ascend.py", "examples/pangu_model.py")
_CACHE_VARIABLES = ("TORCHINDUCTOR_", "TRITON_", "MS_COMPILER_", "XDG_CACHE_HOME")


def measure(frameworks: Sequence[str] = ("torch", "mindspore")) -> dict[str, float]:
    """Return `FRAMEWORK_compile_ratio`, and `FRAMEWORK_compile_CASE_seconds` for uncached, filling and cached."""
    figures = {}
    for framework in frameworks:
        with tempfile.TemporaryDirectory(prefix="baftd-compile-") as cache:
            cases = {"uncached": "off", "filling": cache, "cached": cache}
            results = {case: _run_node(framework, setting) for case, setting in cases.items()}
        if any(losses != results["uncached"][1] for _, losses in results.values()):
            raise RuntimeError(f"the cache has changed the losses of {framework}: {results}")
        figures |= {f"{framework}_compile_{case}_seconds": seconds for case, (seconds, _) in results.items()}
        figures[f"{framework}_compile_ratio"] = results["cached"][0] / results["uncached"][0]
    return figures


def _run_node(framework: str, cache: str) -> tuple[float, list[str]]:
    """Return the seconds of the first step on a new node, and the losses."""
    with contextlib.closing(RunDirs()) as dirs:
        for script in _SCRIPTS:
            shutil.copy(ROOT / "scripts" / script, dirs.base)
        env = {name: value for name, value in dirs.environ().items() if not name.startswith(_CACHE_VARIABLES)}
        env |= {name: tempfile.mkdtemp(dir=dirs.base) for name in ("HOME", "TMPDIR")}
        env |= {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "OMP_NUM_THREADS": "1"}
        python, command = [sys.executable], "python first_step.py torch"
        if framework == "mindspore":
            python += ["-m", "scripts.harness.auto_parallel", "--directory", "sockets"]
            launcher = f"msrun --worker_num 2 --local_worker_num 2 --master_port {free_port()}"
            command = f"{launcher} first_step.py mindspore {PANGU}"
        flags = ["--job=pangu" if framework == "mindspore" else "--job=layer", f"--compile-cache={cache}"]
        with (dirs.base / "run.log").open("wb") as log:
            done = subprocess.run(
                [*python, "-m", "baftd.cli.main", "run", "--max-restarts=0", *flags, "--", *command.split()],
                env=env, cwd=dirs.base, stdout=log, stderr=log, timeout=TIMEOUT, check=False,
            )  # fmt: skip
        output = "".join(path.read_text(errors="replace") for path in sorted(dirs.base.glob("*.log")))
    seconds, losses = re.findall(r"first step: (\S+) s", output), re.findall(r"loss is (\S+)", output)
    if done.returncode or not seconds or not losses:
        raise RuntimeError(f"`{command}` exited with {done.returncode}:\n{output[-6000:]}")
    return max(map(float, seconds)), losses
