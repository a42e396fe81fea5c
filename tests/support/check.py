"""Run `baftd check` as a user does."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from scripts.harness.daemon import ROOT

CHECK = (sys.executable, "-m", "baftd.cli.main", "check")
ONE_KILL = ("--steps", "6", "--kill-after", "3")
"""Options for a quick check, which launches the command three times."""


@dataclass
class Checked:
    code: int
    out: str
    err: str

    @property
    def document(self) -> dict[str, Any]:
        document: dict[str, Any] = json.loads(self.out)
        return document


def check_environment(env: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return `env`, by default this process's environment, with the checkout and this Python's programs in reach."""
    environment = dict(os.environ if env is None else env)
    paths = [environment.get("PYTHONPATH"), *(str(ROOT / name) for name in ("", "clients", "adapters"))]
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    environment["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), environment.get("PATH", os.defpath)])
    # The check reads the status of the user's daemon, which must not be the developer's.
    return {"OMP_NUM_THREADS": "1", "BAFTD_RUN_DIR": "/nonexistent/baftd", **environment}


def run_check(
    command: Sequence[object],
    *,
    options: Sequence[str] = ONE_KILL,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
    timeout: float = 1200,
) -> Checked:
    """Check `command` and return the exit code and the output."""
    arguments = [*CHECK, *options, "--", *map(str, command)]
    pipe = subprocess.PIPE
    with subprocess.Popen(arguments, env=check_environment(env), cwd=cwd, stdout=pipe, stderr=pipe, text=True) as check:
        try:
            out, err = check.communicate(timeout=timeout)
        finally:
            check.terminate()  # unlike SIGKILL, this lets it clean up
    return Checked(check.returncode, out, err)


def assert_exact(command: Sequence[object], *, options: Sequence[str] = ONE_KILL, **arguments: Any) -> dict[str, Any]:
    """Assert that `command` resumes exactly, and return the JSON document. The arguments are those of `run_check`."""
    checked = run_check(command, options=("--json", *options), **arguments)
    assert checked.code == 0, checked.out + checked.err
    assert checked.document["result"] == "exact"
    assert checked.document["compared_tensors"] > 0
    return checked.document
