"""Importing an adapter loads all that a restart needs and little else, and leaves nothing that a fork would repeat."""

from __future__ import annotations

import importlib.util
import json
import subprocess
import sys
from typing import Any

import pytest

from scripts.harness.daemon import RunDirs

NOT_FOR_TRAINERS = (
    "baftd.tools.plan", "baftd.checkpoint.commit", "baftd.checkpoint.node", "baftd.checkpoint.redundancy", "baftd.cli",
    "baftd.convert", "baftd.coordination", "baftd.daemon", "baftd.inspection", "baftd.run", "baftd.peers",
    "baftd.storage", "baftd.wire.link", "baftd.wire.messages.nodes", "baftd.wire.node_codec",
    "baft_mindspore.integrations", "baft_torch.integrations", "baft_torch._restore.reshard", "redis", "rich",
)  # fmt: skip
PER_ATTEMPT = ("BAFT_RESTART_COUNT", "BAFT_RUN_DIR", "MASTER_PORT", "TORCHELASTIC_")
PER_PROCESS = ("getpid", "time", "monotonic", "perf_counter")

PROGRAM = """
import importlib, json, os, sys, time

importlib.import_module(sys.argv[1])
calls = set()

def record(owner, name):
    original = getattr(owner, name)
    def recorded(*args):
        caller = sys._getframe(1)
        while caller.f_globals["__name__"] in ("os", "collections.abc"):
            caller = caller.f_back
        if caller.f_globals["__name__"].startswith("baft"):
            calls.add(args[1] if args else name)
        return original(*args)
    setattr(owner, name, recorded)

def resources():
    return sorted(os.listdir("/proc/self/task")), sorted(os.listdir("/proc/self/fd"))

record(type(os.environ), "__getitem__")
record(os, "getpid")
for clock in ("time", "time_ns", "monotonic", "monotonic_ns", "perf_counter"):
    record(time, clock)
before, known = resources(), set(sys.modules)
adapter = importlib.import_module(sys.argv[2])
after, imported = resources(), set(sys.modules)
adapter.attach
print(json.dumps({
    "loaded": sorted(imported - known), "late": sorted(set(sys.modules) - imported), "calls": sorted(calls),
    "before": before, "after": after,
}))
"""


@pytest.mark.slow
@pytest.mark.parametrize(("framework", "adapter"), [("torch._dynamo", "baft_torch"), ("mindspore", "baft_mindspore")])
def test_what_an_import_does(run_dirs: RunDirs, framework: str, adapter: str) -> None:
    if importlib.util.find_spec(framework.partition(".")[0]) is None:
        pytest.skip(f"{framework} is not installed")
    command = [sys.executable, "-c", PROGRAM, framework, adapter]
    done = subprocess.run(command, env=run_dirs.environ(), capture_output=True, text=True, timeout=120, check=True)
    found: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    assert "baft_client.session" in found["loaded"]
    assert [name for name in found["loaded"] if name.startswith(NOT_FOR_TRAINERS)] == []
    assert found["late"] == []
    assert found["after"] == found["before"]
    assert [name for name in found["calls"] if name.startswith((*PER_ATTEMPT, *PER_PROCESS))] == []
