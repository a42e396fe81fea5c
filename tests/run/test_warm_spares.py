"""A spare rehearses the command to get its templates, and must not disturb the job meanwhile."""

from __future__ import annotations

import contextlib
import socket
import sys
from pathlib import Path

import pytest

from baftd.run.launchers import Assignment, configure
from baftd.run.warm.rehearsal import lone_assignment
from baftd.system.procfs import initial_environment
from scripts.harness.daemon import wait_until
from tests.support.warm_job import COLD, PARTLY, TIMEOUT, WARM, Job

LAUNCHER = f"""#!{sys.executable}
import argparse, os, subprocess, lib_first
parser = argparse.ArgumentParser()
for name in ("worker_num", "node_rank", "master_addr", "master_port", "log_dir"):
    parser.add_argument(f"--{{name}}")
parser.add_argument("script", nargs=argparse.REMAINDER)
options = parser.parse_args()
os.makedirs(options.log_dir, exist_ok=True)
os.environ.update(MS_ROLE="MS_WORKER", DEVICE_ID="0", MS_NODE_ID=options.node_rank, MS_SCHED_HOST=options.master_addr)
with open(f"{{options.log_dir}}/err", "w") as log:
    subprocess.run(["python", *options.script], stdout=log, stderr=log)
"""
"""Poses as msrun."""


class Spare(Job):
    command = (sys.executable, "train.py")

    def stand_by(self, expected="warm restart: ready", **variables):
        command, environment = configure(self.command, self.environment(**variables), lone_assignment())
        self.pool.rehearse(command, environment, directory=self.directory, ignored_signals=[])
        if expected:
            self.wait_for(expected)
        assert not Path("result").exists()

    def run(self, rank, **variables):
        assignment = Assignment(rank, 3, "host", 20000 + rank, f"attempt-{rank}")
        self.begin(*configure(self.command, variables, assignment))
        return self.result()


@pytest.fixture
def spare(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("err").touch()
    with contextlib.closing(Spare(tmp_path)) as spare:
        yield spare


def use_launcher(spare, *script):
    Path("msrun").write_text(LAUNCHER)
    Path("msrun").chmod(0o755)
    spare.command = ["./msrun", "--log_dir", ".", *script]


def test_a_spare_starts_warm_in_any_node_rank_and_leaves_the_jobs_logs_alone(spare):
    spare.write("import lib_last\nseen.update(os.environ)")
    use_launcher(spare, "train.py")
    Path("err").write_text("the job's log")
    spare.stand_by("ready: msrun will skip")
    assert Path("err").read_text() == "the job's log"
    for rank in (2, 0):
        seen = spare.run(rank)
        spare.wait_for("train.py starts warm")
        assert (seen["warm"], seen["MS_NODE_ID"], seen["MS_SCHED_HOST"]) == (WARM, str(rank), "host")
        assert "BAFT_WARM_REHEARSAL" not in seen
        assert "msrun starts warm" in spare.messages[0]
        assert initial_environment(seen["pid"])["MS_NODE_ID"] == str(rank)


def test_an_import_never_sees_a_wrong_rank(spare):
    spare.write("import lib_a; seen['rank'] = lib_a.RANK", lib_a="import os; RANK = os.getenv('RANK')")
    spare.stand_by("importing lib_a reads RANK")
    seen = spare.run(2)
    assert (seen["warm"], seen["rank"]) == (PARTLY, "2")


def test_a_spare_takes_over_the_compile_cache_of_its_node_rank(spare):
    name = "TORCHINDUCTOR_CACHE_DIR"
    library = f"import os; os.environ['{name}'] = os.environ['{name}']"
    spare.write(f"import lib_a, lib_last\nos.getpid(); seen['cache'] = os.environ['{name}']", lib_a=library)
    spare.stand_by(**{name: "host-spare"})
    seen = spare.run(1, **{name: "rank-1"})
    assert (seen["warm"], seen["cache"]) == (WARM, "rank-1")


@pytest.mark.parametrize(
    ("line", "library", "reason"),
    [
        ("open('shared', 'w')", "", "train.py:3 uses open"),
        ("import lib_a", "open('shared', 'w').close()", "importing lib_a writes to"),
        ("import lib_a", "print(file=open('shared', 'a'))", "importing lib_a writes to"),
        ("import lib_a", "import os; os.remove('shared')", "importing lib_a removes"),
        ("import lib_a", "import os; os.rename('shared', 'shared.1')", "importing lib_a removes"),
        ("import lib_a", "import os; open('new', 'w').close(); os.rename('new', 'shared')", "importing lib_a replaces"),
    ],
)
def test_a_spare_stops_before_it_changes_a_file(spare, line, library, reason):
    spare.write(line, lib_a=library)
    Path("shared").write_text("the job's")
    spare.stand_by(reason)
    assert Path("shared").read_text() == "the job's"
    assert spare.run(1)["warm"] == PARTLY


def test_a_spare_stops_before_it_contacts_a_server(spare):
    with socket.create_server(("127.0.0.1", 0)) as server:
        spare.write("import lib_a", lib_a=f"import socket; socket.socket().connect({server.getsockname()})")
        spare.stand_by("importing lib_a calls socket.connect")
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()


def test_an_import_may_use_temporary_files_and_helpers(spare):
    library = """
    import contextlib, subprocess, sys, tempfile
    with contextlib.suppress(FileExistsError):  # as the hooks of --auto-attach do
        open("err", "x")
    with tempfile.TemporaryDirectory() as directory:
        open(f"{directory}/file", "w").close()
    ANSWER = subprocess.check_output([sys.executable, "-c", "print(42)"], text=True)
    """
    spare.write("import lib_a; seen['answer'] = lib_a.ANSWER", lib_a=library)
    spare.stand_by()
    seen = spare.run(1)
    assert (seen["warm"], seen["answer"]) == (WARM, "42\n")


def test_a_spare_reports_even_if_its_ranks_exit_is_seen_before_their_last_message(spare, monkeypatch):
    greet = spare.pool._greet

    def greet_late(caller):
        if caller.recv(5, socket.MSG_PEEK) == b"ended":
            wait_until(lambda: spare.pool._maintain(0.0) or spare.pool._running is None, "the exit", timeout=TIMEOUT)
        greet(caller)

    monkeypatch.setattr(spare.pool, "_greet", greet_late)
    spare.write("open('shared', 'w')")
    spare.stand_by("train.py:3 uses open")


def test_a_spare_runs_code_that_was_edited_while_it_waited(spare):
    spare.write("import own_a; seen['code'] = own_a.CODE", own_a="CODE = 'old'")
    spare.stand_by()
    Path("own_a.py").write_text("CODE = 'newer'")
    seen = spare.run(1)
    assert (seen["warm"], seen["code"]) == (COLD, "newer")


def test_a_spare_that_is_needed_ends_its_rehearsal(spare):
    spare.write("import lib_a", lib_a="import os, time\nwhile not os.path.exists('needed'): time.sleep(0.01)")
    spare.stand_by(expected="")
    spare.begin(*configure(spare.command, {}, Assignment(1, 3, "host", 20000, "attempt")))
    Path("needed").touch()
    assert spare.result()["pid"] in [process.pid for process in spare.attempt.processes()]


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (["sh", "run.sh"], "not a Python program"),
        ([sys.executable, "-uE", "train.py"], "-I, -E"),
        (["./msrun", "--log_dir", ".", "python", "-I", "train.py"], "ready: msrun will skip"),
        (["./msrun", "--log_dir", ".", "pytest", "train.py"], "ready: msrun will skip"),
    ],
)
def test_a_spare_does_not_start_what_it_could_not_stop(spare, command, expected):
    spare.write("open('ran', 'w')")
    Path("run.sh").write_text("touch ran")
    use_launcher(spare)
    spare.command = command
    spare.stand_by(expected)
    assert not Path("ran").exists()
    assert not (spare.directory / "rehearsal").exists()
