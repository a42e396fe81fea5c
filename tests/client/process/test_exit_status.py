"""The exit status of real scripts whose last step is not durable, with a real daemon."""

import os
import socket
import subprocess
import sys
from types import SimpleNamespace

import pytest

from scripts.harness.daemon import ROOT, Daemon
from tests.support.framework_jobs import framework_path
from tests.support.supervised import daemon_pid, kill_background_daemon

slow, full = pytest.mark.slow, pytest.mark.full
pytestmark = pytest.mark.timeout(300)
JOB = str(ROOT / "tests/support/programs/unsaved_exit_job.py")
PYTHON = [sys.executable, JOB]
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]
BAFTD = [sys.executable, "-m", "baftd.cli.main"]
SAVE = f"import subprocess; subprocess.run({[*BAFTD, 'save', '--job=demo']}, check=True)"
TWO_JOBS = "train_arrays(f'job{RANK}', lambda: None, break_tier_after_both_jobs, rank=0, world=1)"
REPAIR = "repair_tier(); time.sleep(6)"


def start(daemon, command, **variables):
    environment = daemon.dirs.environ(connect_timeout="5 s") | variables
    environment |= {"BROKEN_DIR": str(daemon.dirs.durable), "DAEMON": str(daemon.pid)}
    environment.pop("PYTHONUNBUFFERED", None)
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.Popen(command, env=environment, cwd=daemon.dirs.base, text=True, **pipes)


def wait(process):
    with process:
        try:
            output = process.communicate(timeout=240)[0]
        finally:
            process.kill()
    return process.returncode, output


@slow
def test_the_status_comes_after_all_other_work(daemon):
    script = (
        "import threading; train_arrays(); threading.Thread(target=export, args=[0.3]).start()\n"
        "unclosed = open('model', 'w'); unclosed.write('weights')"
    )
    status, output = wait(start(daemon, [*PYTHON, script]))
    assert status == 5, output
    assert output.index("is written") < output.index("exit handler") < output.index("[unsaved_exit]")
    assert (daemon.dirs.base / "model").read_text() == "weights"


@slow
def test_a_job_outlives_its_background_daemon(run_dirs):
    environment = run_dirs.environ(durable_dir=str(run_dirs.durable))
    try:
        subprocess.run([*BAFTD, "start"], env=environment, capture_output=True, timeout=60, check=True)
        daemon = SimpleNamespace(dirs=run_dirs, pid=daemon_pid(run_dirs))
        command = [*PYTHON, "train_arrays(on_last_step=kill_daemon)"]
        status, output = wait(start(daemon, command, BAFTD_CONNECT_TIMEOUT="60 s"))
        assert daemon_pid(run_dirs) != daemon.pid
    finally:
        kill_background_daemon(run_dirs)
    assert status == 0, output
    assert list(run_dirs.durable.glob("demo/step-3.*")), output


@full
def test_pytest_keeps_its_status(daemon):
    test = f"import runpy\ndef test(): runpy.run_path({JOB!r})['train_arrays']()"
    (daemon.dirs.base / "test_job.py").write_text(test)
    command = [sys.executable, "-m", "pytest", "test_job.py", "-rP"]
    status, output = wait(start(daemon, command, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1"))
    assert (status, "[finished]" in output) == (0, True), output


FORKED = """
import multiprocessing
child = multiprocessing.get_context("fork").Process(target=train_arrays)
child.start(), child.join(), sys.exit(10 + child.exitcode)
"""
UNFINISHED = """
import numpy, baft_client
ckpt = baft_client.attach_arrays("demo", {"w": numpy.zeros(8)})
ckpt.resume(), ckpt.step(), ckpt.save(durable={}), kill_daemon()
"""


@full
@pytest.mark.parametrize(
    ("script", "expected"),
    [
        pytest.param("train_arrays(on_last_step=int)", 0, id="healthy"),
        pytest.param("train_arrays(on_last_step=kill_daemon)", 5, id="daemon-killed"),
        pytest.param("train_arrays(); sys.exit(0)", 5, id="exit-0"),
        pytest.param("train_arrays(); raise SystemExit(3)", 3, id="own-status"),
        pytest.param("train_arrays(); 1 / 0", 1, id="crash"),
        pytest.param("train_arrays()\ntry: sys.exit(3)\nexcept SystemExit: pass", 5, id="caught-exit"),
        pytest.param(f"train_arrays(); {REPAIR}; {SAVE}", 0, id="saved-by-a-command"),
        pytest.param(f"train_arrays(); {REPAIR}; train_arrays()", 0, id="saved-by-a-session"),
        pytest.param(f"train_arrays(); {REPAIR}; train_arrays('other', int); kill_daemon()", 5, id="other-job"),
        pytest.param(
            f"import subprocess; subprocess.run({[*PYTHON, 'train_arrays()']}); train_arrays()", 5, id="relaunch"
        ),
        pytest.param("sys.ps1 = '>>> '; train_arrays()", 0, id="interactive"),
        pytest.param(FORKED, 15, id="forked"),
        pytest.param(UNFINISHED.replace("{}", "False"), 5, id="unfinished"),
        pytest.param(UNFINISHED.replace("{}", "True"), 0, id="unfinished-but-durable"),
    ],
)
def test_status(daemon, script, expected):
    status, output = wait(start(daemon, [*PYTHON, script]))
    assert status == expected, output


@full
@pytest.mark.parametrize("prefix", [[], [*BAFTD, "run", "--no-start-daemon", "--connect-timeout=2s", "--"]])
def test_no_durable_tier_is_no_failure(run_dirs, prefix):
    with Daemon(run_dirs, durable_dir="off") as daemon:
        status, output = wait(start(daemon, [*prefix, *PYTHON, "train_arrays(on_last_step=kill_daemon)"]))
    assert (status, "[last_step_not_saved]" in output) == (0, True), output


@full
@pytest.mark.parametrize("wrapper", [[], ["env", "-u", "BAFT_RUN_DIR"]], ids=["watched", "unwatched"])
def test_run_reports_the_status_without_a_restart(daemon, wrapper):
    command = [*BAFTD, "run", "--connect-timeout=2s", "--", *wrapper, *PYTHON, "train_arrays(); export()"]
    status, output = wait(start(daemon, command))
    assert (status, output.count("is written")) == (5, 1), output


@full
@pytest.mark.parametrize("framework", ["torch", "jax", "mindspore"])
def test_frameworks(daemon, framework):
    paths = [daemon.dirs.environ()["PYTHONPATH"], *([str(framework_path("jax"))] if framework == "jax" else [])]
    command = [*PYTHON, f"train_{framework}(); export()"]
    status, output = wait(start(daemon, command, PYTHONPATH=os.pathsep.join(paths)))
    assert (status, "is written" in output) == (5, True), output


@full
@pytest.mark.parametrize("training", ["train_torch()", TWO_JOBS], ids=["one-job", "two-jobs"])
def test_torchrun_does_not_kill_a_rank_that_exports(daemon, training):
    launcher = [*TORCHRUN, "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    status, output = wait(start(daemon, [*launcher, JOB, f"{training}; export(15 * RANK)"]))
    assert (status, output.count("is written"), "exitcode: 5" in output) == (1, 2, True), output


@full
def test_rank_zero_waits_for_a_rank_that_it_cannot_see(daemon):
    """Rank 1 closes its markers, as if it ran on another host."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        group = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(listener.getsockname()[1]), "WORLD_SIZE": "2"}
    hide = "from baft_client.process._exit_order import ExitOrder; ExitOrder.join = lambda *_: None"
    script = f"{hide}; train_torch(); export(8 * RANK); Path(f'done{{RANK}}').touch()"
    first, second = (start(daemon, [*PYTHON, script], RANK=rank, **group) for rank in "01")
    status, output = wait(first)
    has_waited = (daemon.dirs.base / "done1").exists()
    assert (status, has_waited, wait(second)[0]) == (5, True, 0), output
