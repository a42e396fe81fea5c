"""The life of templates and of their forks, with small scripts that do not use baftd."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from baftd.errors import NoRoom
from baftd.memory import preflight
from baftd.memory.arena import ArenaRoot
from baftd.memory.budget import MemoryBudget
from baftd.memory.reclaim import reclaim
from baftd.run.auto_attach import with_bootstrap
from baftd.run.warm import pool
from baftd.run.warm.profile import Profile
from baftd.system.processes import find_process
from scripts.harness.daemon import wait_until
from tests.support.warm_job import COLD, TIMEOUT, WARM, Job, template_pids

LAUNCHER = """import os, subprocess, sys, lib_first
ranks = [subprocess.Popen([sys.executable, "train.py"], env=os.environ | {"RANK": rank}) for rank in "012"]
ranks[0].wait()
"""


@pytest.fixture
def job(tmp_path):
    with contextlib.closing(Job(tmp_path)) as job:
        job.write()
        yield job
    assert not template_pids()


def the_template():
    wait_until(lambda: len(template_pids()) == 1, "the end of the replaced templates", timeout=TIMEOUT)
    return template_pids()[0]


@pytest.mark.parametrize(
    ("ending", "status"),
    [("sys.exit(7)", 7), ("", 0), ("os.kill(os.getpid(), 9)", -9), ("raise KeyboardInterrupt", -2)],
)
def test_the_exit_status_is_mirrored(job, ending, status):
    for expected in (COLD, WARM):
        assert job.start(python="-m train")["warm"] == expected
        assert job.end(ending) == status


def test_one_template_serves_restarts_in_quick_succession(job):
    job.write("import lib_last\nseen['port'] = os.getenv('MASTER_PORT')")
    job.start()
    job.wait_for("ready: train.py will skip")
    template = the_template()
    for status, port in enumerate(["1", "1", None]):
        warm = job.start(**({"MASTER_PORT": port} if port else {}))
        job.wait_for("train.py starts warm and skips")
        assert (warm["warm"], warm["port"]) == (WARM, port)
        assert job.end(f"sys.exit({status})") == status
    assert template_pids() == [template]


def test_a_template_is_no_part_of_an_attempt_and_holds_none_of_its_files(job):
    cold = job.start("exec 7<train.py")
    template = Path(f"/proc/{the_template()}")
    assert [process.pid for process in job.attempt.processes()] == [cold["pid"]]
    assert job.end("os.wait()") == 1
    assert "ChildProcessError" in job.read("err")
    assert {os.readlink(template / "fd" / number) for number in "0127"} == {os.devnull}
    assert b"train.py" not in (template / "cmdline").read_bytes()
    assert (template / "oom_score_adj").read_text() == "1000\n"


def test_a_worker_dies_with_its_stand_in_and_its_children_belong_to_the_attempt(job):
    job.write("import subprocess, lib_last\nseen['child'] = subprocess.Popen(['sleep', '600']).pid")
    job.start()
    warm = job.start()
    attempt = job.attempt
    tree = [(process.pid, process.parent) for process in attempt.processes()]
    assert tree[1:] == [(warm["pid"], attempt.pid), (warm["child"], warm["pid"])]
    os.kill(attempt.pid, signal.SIGKILL)
    wait_until(lambda: [one.pid for one in attempt.processes()] == [warm["child"]], "the worker's end", timeout=TIMEOUT)
    assert not attempt.is_over


def test_a_worker_outlives_its_template_and_a_cold_start_leaves_a_new_one(job):
    job.start()
    assert job.start()["warm"] == WARM
    os.kill(the_template(), signal.SIGKILL)
    job.wait_for("not ready: train.py will start cold, because its template has been killed")
    assert job.end("sys.exit(7)") == 7
    assert [job.start()["warm"] for _ in range(2)] == [COLD, WARM]


def test_a_template_that_does_not_respond_is_given_up(job, monkeypatch):
    job.start()
    os.kill(the_template(), signal.SIGSTOP)
    monkeypatch.setattr("baftd.run.warm.handover.TIMEOUT", 0.3)
    assert job.start()["warm"] == COLD
    job.wait_for("its template has not responded")


def test_a_killed_shim_ends_its_workers_and_the_next_start_is_cold(job):
    job.start()
    host = job.attempt.tree.shim_pid
    job.start()
    os.kill(host, signal.SIGKILL)
    assert job.wait() == -signal.SIGKILL
    assert [job.start()["warm"] for _ in range(2)] == [COLD, WARM]


def test_a_warm_attempt_without_progress_is_followed_by_a_cold_one(job):
    job.start()
    job.pool.note_failures(1, 99, attached=True)
    assert job.start()["warm"] == WARM
    job.pool.note_failures(5, 99, attached=False)
    assert job.start()["warm"] == WARM
    job.pool.note_failures(1, 99, attached=True)
    assert job.start()["warm"] == COLD
    job.wait_for("starts cold, because the last attempt has made no progress")
    job.pool.note_failures(2, 3, attached=False)
    assert job.start()["warm"] == COLD


def test_a_restart_prints_one_line_for_all_ranks(job):
    body = "import lib_last, time\nopen(os.environ['RANK'], 'w')\nif os.environ['RANK'] > '0': time.sleep(600)\n"
    job.write(
        f"{body}while not os.path.exists('1') or not os.path.exists('2'): time.sleep(0.01)", own_launcher=LAUNCHER
    )
    job.start(python="own_launcher.py")
    job.wait_for("until train.py:4 uses open")
    job.start("rm 1 2", python="own_launcher.py")
    job.wait_for("starts")
    assert [re.sub(r"[\d.]+ s", "1 s", message) for message in job.messages] == [
        "warm restart: own_launcher.py starts warm and skips 1 s, until own_launcher.py:2 reads all environment "
        "variables; train.py starts warm and skips 1 s, until train.py:4 uses open."
    ]


@pytest.mark.parametrize("shell", ["", "export LOCAL_RANK=0"])
def test_helpers_of_a_trainer_keep_no_template(job, shell):
    body = "import subprocess\nsubprocess.Popen([sys.executable, 'own_helper.py'], stdout=-1).stdout.readline()"
    job.write(body, own_helper="import time, lib_first\nprint(flush=True); time.sleep(600)")
    job.start(shell)
    the_template()
    job.wait_for("ready: train.py")


def test_a_script_under_an_unknown_program_stays_its_child(job):
    """This is how a profiler or a debugger starts it."""
    options = {"prefix": "find . -maxdepth 0 -exec", "python": "train.py ';'"}
    job.start(**options)
    job.wait_for("train.py will start cold, because it runs under find")
    assert job.start(**options)["warm"] == COLD


def test_templates_give_way_when_the_host_is_short_of_memory(job, monkeypatch):
    job.start()
    template = the_template()
    readings = preflight.read("/")
    assert not pool._is_memory_short(pool._memory_of([template]))
    monkeypatch.setattr(preflight, "read", lambda _: replace(readings, memory_available=readings.memory_total // 25))
    job.wait_for("will start cold, because memory has been short")
    assert find_process(template) is None


def test_templates_give_way_to_an_allocation_that_they_keep_from_fitting(job, monkeypatch):
    job.start()
    template, free = the_template(), 1 << 20
    readings = preflight.read(job.root)

    def read(_):
        return replace(readings, memory_available=free if find_process(template) else 3 * free)

    monkeypatch.setattr(pool, "_is_memory_short", lambda _: False)
    monkeypatch.setattr(preflight, "read", read)
    root = ArenaRoot(job.root)
    for limit, nbytes in [(free, 2 * free), (0, 1 << 30)]:  # neither would fit without the template
        with pytest.raises(NoRoom):
            MemoryBudget(root, limit=limit, reclaim=lambda missing: reclaim(job.root, missing)).check(own=nbytes)
        assert find_process(template) is not None
    MemoryBudget(root, reclaim=lambda missing: reclaim(job.root, missing)).check(own=2 * free)
    assert find_process(template) is None


@pytest.mark.parametrize(
    ("arguments", "program"),
    [
        ("-u -X dev -Wignore a.py -m b", "a.py"),
        ("-um torch.distributed.run a.py", "torch.distributed.run"),
        ("-mpackage", "package"),
        ("-c pass", "-c"),
        ("-u -", ""),
    ],
)
def test_the_program_of_a_command_line(arguments, program):
    assert Profile("python", ["python", *arguments.split()], {}).program == program


def test_a_process_that_cannot_reach_its_run_starts_silently():
    environment = with_bootstrap({"BAFT_WARM_SOCKET": "no-such-run"})
    done = subprocess.run([sys.executable, "-c", "print(1)"], env=environment, capture_output=True, timeout=TIMEOUT)
    assert (done.stdout, done.stderr) == (b"1\n", b"")
