"""Run JAX programs against real daemons. They run in processes of their own, because JAX needs another NumPy."""

from __future__ import annotations

import hashlib
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors import deserialize

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import ROOT, Daemon, RunDirs, wait_until
from scripts.harness.redis_server import free_port
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import framework_path

JOB = (sys.executable, str(ROOT / "tests/support/programs/jax_job.py"))
CHECKS = (sys.executable, str(ROOT / "tests/support/programs/jax_checks.py"))
SCAN = (sys.executable, str(ROOT / "tests/support/programs/jax_scan_job.py"))
POLICY = (sys.executable, str(ROOT / "tests/support/programs/jax_policy.py"))
BAFTD = (sys.executable, "-m", "baftd.cli.main")
TIMEOUT = 200
RARELY = {"interval": "1000 steps", "durable_every": "1 h"}
FINISHED = {"resumed": 8, "traces": 0, "compiled": []}
"""The report of a run that has no step left."""

pytestmark = pytest.mark.timeout(600)


def environment(dirs: RunDirs, **settings: str) -> dict[str, str]:
    environ = dirs.environ(**settings)
    return environ | {
        "PYTHONPATH": f"{framework_path('jax')}{os.pathsep}{environ['PYTHONPATH']}",
        "JAX_PLATFORMS": "cpu",
        "JAX_DISABLE_MOST_OPTIMIZATIONS": "1",  # compilation takes most of a test's time
    }


def launch(nodes: Sequence[RunDirs], *command: str, code: int = 0, **variables: str) -> str:
    """Run one process on each node until it exits with `code`, and return their output. "{rank}" is replaced."""
    port, logs = str(free_port()), [dirs.base / f"rank-{rank}.log" for rank, dirs in enumerate(nodes)]
    with ExitStack() as stack:
        processes = []
        for rank, (dirs, log) in enumerate(zip(nodes, logs, strict=True)):
            ranks = {"RANK": str(rank), "WORLD_SIZE": str(len(nodes)), "MASTER_PORT": port} if len(nodes) > 1 else {}
            process = subprocess.Popen(
                [part.replace("{rank}", str(rank)) for part in command], env=environment(dirs) | ranks | variables,
                cwd=dirs.base, stdout=stack.enter_context(log.open("wb")), stderr=subprocess.STDOUT,
            )  # fmt: skip
            stack.callback(process.wait, 30)
            stack.callback(process.kill)
            processes.append(process)
        codes = [processes[0].wait(TIMEOUT)]
        if not code:  # after a kill, the others are stopped as a launcher would stop them
            codes += [process.wait(TIMEOUT) for process in processes[1:] if not codes[0]]
    output = "\n".join(log.read_text(errors="replace") for log in logs)
    assert set(codes) == {code}, output[-8000:]
    return output


def train(nodes: Sequence[RunDirs], *arguments: str) -> dict[str, Any]:
    """Train to the end and return the report, on which all processes must agree."""
    output = launch(nodes, *JOB, *arguments, "--report", "report-{rank}.json")
    assert "template_differs" not in output
    first, *others = (json.loads((dirs.base / f"report-{rank}.json").read_text()) for rank, dirs in enumerate(nodes))
    assert others == [first] * len(others)
    return first


def check(dirs: RunDirs, *names: str, **variables: str) -> str:
    output = launch([dirs], *CHECKS, *names, **variables)
    assert [line.split()[1] for line in output.splitlines() if line.startswith("passed: ")] == list(names)
    return output


@pytest.mark.full
def test_types_donation_and_errors(daemon: Daemon, run_dirs: RunDirs) -> None:
    names = ("leaf_types", "donation", "no_alias", "scalars", "mismatch", "reshard", "misuse", "python_state")
    assert "template_differs" not in check(run_dirs, *names, "promotion", "extra_values")


@pytest.mark.slow
def test_a_script_that_does_not_save_its_key_is_stopped(daemon: Daemon, run_dirs: RunDirs) -> None:
    assert "passed: epoch_key" in launch([run_dirs], *POLICY, "epoch_key")


@pytest.mark.full
@pytest.mark.parametrize("group", ["optax", "linen", "nnx", "epoch"])
def test_scripts_are_exact_or_stopped_with_advice_that_works(group: str, daemon: Daemon, run_dirs: RunDirs) -> None:
    output = launch([run_dirs], *POLICY, group)
    assert f"passed: {group}" in output
    assert "state_not_checked" not in output


@pytest.mark.smoke
def test_a_killed_loop_resumes(daemon: Daemon, run_dirs: RunDirs) -> None:
    launch([run_dirs], *CHECKS, "killed_loop", code=-signal.SIGKILL)
    check(run_dirs, "killed_loop")


@pytest.mark.full
def test_two_processes_resume_exactly_and_reshard_to_one(daemon: Daemon, run_dirs: RunDirs) -> None:
    two = [run_dirs, run_dirs]
    expected = train(two, "--devices", "2", "--plain")
    launch(two, *JOB, "--devices", "2", "--kill-at", "5", code=-signal.SIGKILL)
    resumed = train(two, "--devices", "2", "--compile-first")
    assert resumed["resumed"] in (4, 5)
    assert expected["compiled"] == ["jit(train_step)"]
    assert resumed == expected | {"resumed": resumed["resumed"], "traces": 1, "compiled": []}
    assert train([run_dirs], "--devices", "4", "--reshard") == expected | FINISHED


@pytest.mark.full
@pytest.mark.parametrize("world", [1, 2])
def test_sigterm_saves_a_step_durably(run_dirs: RunDirs, world: int) -> None:
    nodes, options = [run_dirs] * world, ("--devices", "2", "--steps", "60")
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), **RARELY):
        expected = train(nodes, *options, "--plain")
        signaled = ("--kill-at", "5", "--signal", "SIGTERM", "--pause", "0.2")
        launch(nodes, *JOB, *options, *signaled, code=-signal.SIGTERM, BAFTD_INTERVAL=RARELY["interval"])
        resumed = train(nodes, *options, "--compile-first")
    assert 5 < resumed["resumed"] < 60
    assert (run_dirs.durable / "gpt" / f"step-{resumed['resumed']}.e1").is_dir()
    assert resumed == expected | {"resumed": resumed["resumed"], "compiled": []}


@pytest.mark.full
def test_save_signal_saves_a_step_and_training_continues(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), **RARELY):
        signaled = ("--steps", "40", "--kill-at", "5", "--signal", "SIGUSR1", "--pause", "0.1")
        launch([run_dirs] * 2, *JOB, *signaled, BAFTD_INTERVAL=RARELY["interval"], BAFTD_SAVE_SIGNAL="USR1")
        output = launch([run_dirs], *BAFTD, "export", "--job", "gpt", "--at-most", "39", "--to", "out", "--json")
    assert int(re.findall(r'"step":\s*(\d+)', output)[0]) > 5


@pytest.mark.full
def test_every_kind_of_array_may_be_donated(daemon: Daemon, run_dirs: RunDirs) -> None:
    check(run_dirs, "donation_of_every_kind")


@pytest.mark.full
def test_steps_without_a_snapshot(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), interval="1000 steps"):
        check(run_dirs, "between_snapshots", "explicit_mesh", BAFTD_INTERVAL="1000 steps")


@pytest.mark.full
def test_the_last_step_comes_back_as_it_was(run_dirs: RunDirs) -> None:
    names = ("fetch_after_the_last_step", "changed_layout", "changed_tree", "sharing", "scan_from_an_initial_step")
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), interval="1000 steps"):
        assert "template_differs" not in check(run_dirs, *names, BAFTD_INTERVAL="1000 steps")


@pytest.mark.full
def test_arrays_of_one_process_are_not_replicas(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), deduplicate="always"):
        launch([run_dirs] * 2, *CHECKS, "process_local", BAFTD_INCARNATION="1" * 32)
        assert launch([run_dirs] * 2, *CHECKS, "process_local", BAFTD_INCARNATION="2" * 32).count("restored\n") == 2


@pytest.mark.full
def test_a_process_transfers_only_what_it_saves(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), deduplicate="always"):
        for step in (0, 6):
            output = launch([run_dirs] * 2, *CHECKS, "replicas_are_transferred_once", DISTRIBUTED="1")
            assert output.count(f"began at {step}\n") == 2


@pytest.mark.full
def test_replicas_that_differ_are_not_deduplicated(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, deduplicate="always"):
        assert (
            launch([run_dirs] * 2, *CHECKS, "differing_replicas_are_refused", DISTRIBUTED="1").count(
                "not saved, as expected"
            )
            == 4
        )


@pytest.mark.full
def test_scanned_steps_are_saved_on_schedule_and_on_demand(run_dirs: RunDirs) -> None:
    """The boundaries are at 500 + 7n, so they pass 600 at 605."""
    every, two = {"interval": "100 steps", "durable_every": "100 steps"}, [run_dirs] * 2
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), **every):
        launch(two, *SCAN, "633", code=-signal.SIGTERM, BAFTD_INTERVAL="100 steps", BAFTD_INCARNATION="1" * 32)
        scheduled, requested = sorted(int(path.stem[5:]) for path in (run_dirs.durable / "scan").glob("step-*"))
        assert scheduled == 605
        assert requested in range(633, 1200, 7)
        output = launch(two, *SCAN, BAFTD_INTERVAL="100 steps", BAFTD_INCARNATION="2" * 32)
        assert output.count(f"trained from {requested} to 1200") == 2


@pytest.mark.full
def test_baftd_check_of_scanned_steps(run_dirs: RunDirs) -> None:
    output = launch([run_dirs], *BAFTD, "check", "--json", "--", *SCAN)
    assert re.search(r'"result":\s*"exact"', output), output


@pytest.mark.full
def test_durable_tier_export_and_more_processes(daemon: Daemon, run_dirs: RunDirs, tmp_path: Path) -> None:
    expected = train([run_dirs], "--devices", "4")
    daemon.restart()
    assert train([run_dirs] * 2, "--devices", "2", "--reshard") == expected | FINISHED
    launch([run_dirs], *BAFTD, "export", "--job", "gpt", "--to", str(tmp_path / "out"))
    exported = {
        name: hashlib.sha256(tensor["data"]).hexdigest()
        for path in (tmp_path / "out").glob("*.safetensors")
        for name, tensor in deserialize(path.read_bytes())
    }
    assert exported == expected["digests"]


@pytest.mark.full
def test_a_lost_node_is_restored_from_its_peer(node_zygote: Zygote) -> None:
    with Cluster(2, zygote=node_zygote, durable_every="1 h", node_lease="2 s") as cluster:
        nodes = [cluster["node-a"].dirs, cluster["node-b"].dirs]
        expected = train(nodes, "--devices", "2", "--plain")
        launch(nodes, *JOB, "--devices", "2", "--kill-at", "5", "--pause", "0.5", code=-signal.SIGKILL)
        wait_until(lambda: cluster.committed("node-a", "gpt", tier="peer") > 0, "a peer replica")
        assert not cluster.committed("node-a", "gpt", tier="durable")
        resumed = train([nodes[0], cluster.replace("node-b").dirs], "--devices", "2")
        assert resumed["resumed"] > 0
        assert resumed["digests"] == expected["digests"]


@pytest.mark.full
@pytest.mark.parametrize("options", [(), ("--warm-restart",)], ids=["cold", "warm"])
def test_baftd_run_restarts_the_script(daemon: Daemon, run_dirs: RunDirs, options: tuple[str, ...]) -> None:
    expected = train([run_dirs], "--plain")
    launch([run_dirs], *BAFTD, "run", *options, "--", *JOB, "--kill-at", "5", "--report", "run.json")
    resumed = json.loads((run_dirs.base / "run.json").read_text())
    assert resumed["resumed"] in (4, 5)
    assert resumed["digests"] == expected["digests"]


@pytest.mark.full
def test_an_exception_in_one_process_restarts_both_nodes(node_zygote: Zygote) -> None:
    """JAX's exit handler would wait five minutes for the other process."""
    with Cluster(2, zygote=node_zygote) as cluster:
        nodes = [cluster["node-a"].dirs, cluster["node-b"].dirs]
        expected = train(nodes, "--plain")
        job = (*JOB, "--raise-at", "5", "--pause", "0.2", "--report", "run.json")
        assert "has crashed but not exited" in launch(nodes, *BAFTD, "run", "--no-start-daemon", "--", *job)
        resumed = json.loads((nodes[0].base / "run.json").read_text())
        assert resumed["resumed"] > 0
        assert resumed["digests"] == expected["digests"]


@pytest.mark.full
def test_the_documented_example(run_dirs: RunDirs) -> None:
    script, commands = re.findall(
        r"<!-- tested: \w+ -->\n```\w+\n(.*?)^```", (ROOT / "docs/jax.md").read_text(), re.S | re.M
    )
    (run_dirs.base / "train.py").write_text(script)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    output = launch([run_dirs], "bash", "-ec", f"unset BAFTD_INTERVAL\n{commands}baftd stop", PATH=path)
    assert "exact: job demo-jax" in output
    exported = dict(deserialize((run_dirs.base / "exported/model.safetensors").read_bytes()))
    assert set(exported) == {"key", "w"}
    assert str(np.frombuffer(exported["w"]["data"], np.float32)[0]) in output.splitlines()


@pytest.mark.full
def test_baftd_check(run_dirs: RunDirs) -> None:
    output = launch([run_dirs], *BAFTD, "check", "--json", "--", *JOB, "--devices", "2", "--steps", "30")
    assert re.search(r'"result":\s*"exact"', output), output


@pytest.mark.full
def test_baftd_selftest(run_dirs: RunDirs) -> None:
    output = launch([run_dirs], *BAFTD, "selftest", "--framework", "jax", "--size", "8MiB", "--steps", "4")
    assert "exact after SIGKILL" in output
