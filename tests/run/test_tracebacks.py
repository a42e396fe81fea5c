"""How the traceback of a failed attempt is kept."""

from __future__ import annotations

import sys
from dataclasses import replace

import pytest

from baftd.run.tracebacks import MAX_FILES, keep_traceback
from baftd.supervision.rank_state import MAX_TRACEBACK, RankError

OWN = RankError(1.5, "rank 0 raised ValueError: bad", "the traceback")


def test_storage_is_bounded(tmp_path) -> None:
    lines: list[str] = []
    for _ in range(MAX_FILES + 2):
        keep_traceback(tmp_path, [replace(OWN, traceback="é" * MAX_TRACEBACK + "\udc80")], "", lines.append)
    sizes = {str(path): path.stat().st_size for path in (tmp_path / "tracebacks").iterdir()}
    assert list(sizes.values()) == [MAX_TRACEBACK] * MAX_FILES
    assert lines[-1].split()[-1] in sizes


def test_a_traceback_that_cannot_be_stored_is_printed(tmp_path) -> None:
    lines: list[str] = []
    keep_traceback(tmp_path / "missing", [OWN], "", lines.append)
    assert lines[0].endswith(":\nthe traceback")


SCRIPT = """
import os, time, numpy, baft_client
def read_shard():
    raise ValueError("bad record " + os.environ["BAFT_RESTART_COUNT"])
attach = lambda: baft_client.attach_arrays("demo", {"w": numpy.zeros(4)})
"""


@pytest.mark.parametrize(
    "ending",
    [
        "with attach(): read_shard()",
        pytest.param("ckpt = attach(); read_shard()", marks=pytest.mark.full),
        pytest.param("attach().close(); read_shard()", marks=pytest.mark.full),
    ],
)
def test_each_traceback_is_kept_and_not_printed_again(launch, run_dirs, ending) -> None:
    run = launch([sys.executable, "-c", SCRIPT + ending], "--max-restarts=1")
    assert run.wait() == 1
    assert run.output.count("in read_shard") == 2
    paths = sorted((run_dirs.run / "tracebacks").iterdir())
    assert len(paths) == 2
    for attempt, path in enumerate(paths):
        assert f"rank 0 raised ValueError: bad record {attempt}. Its traceback is kept in {path}" in run.output
        assert "in read_shard" in path.read_text()


@pytest.mark.full
def test_the_log_of_a_worker_that_never_attached_is_kept(launch, run_dirs, tmp_path) -> None:
    worker = [sys.executable, "-c", SCRIPT + "time.sleep(1); read_shard()"]
    run = launch(["sh", "-c", 'exec 2>"$0"; "$@" &', str(tmp_path / "worker.log"), *worker], "--max-restarts=0")
    assert run.wait() == 1
    [path] = (run_dirs.run / "tracebacks").iterdir()
    assert "in read_shard" in path.read_text()
    assert f"worker.log is kept in {path}" in run.output


GLOO = """
import sys, torch.distributed as dist
dist.init_process_group("gloo", f"file://{sys.argv[1]}", rank=int(os.environ["RANK"]), world_size=2)
ckpt = attach()
ckpt.resume()
dist.barrier()
try:
    read_shard() if dist.get_rank() else dist.barrier()
finally:
    dist.destroy_process_group()
    time.sleep(float(os.environ["RANK"]))
"""


@pytest.mark.full
def test_a_real_connection_error_does_not_hide_a_cause_that_is_reported_later(launch, tmp_path) -> None:
    pytest.importorskip("torch")
    (script := tmp_path / "train.py").write_text(SCRIPT + GLOO)
    command = ["sh", "-c", 'RANK=0 "$@" & RANK=1 "$@"', "sh", sys.executable, str(script), str(tmp_path / "store")]
    run = launch(command, "--max-restarts=0", env={"WORLD_SIZE": "2", "BAFTD_INCARNATION": "0" * 32})
    assert run.wait() == 1
    assert "by peer" in run.output
    assert "rank 1 raised ValueError: bad record 0. Its traceback is kept" in run.output


def test_tracebacks_of_one_second_sort_by_age(tmp_path) -> None:
    for number in range(10):
        keep_traceback(tmp_path, [RankError(0.0, "failed", str(number))], "", lambda _: None)
    assert "".join(path.read_text() for path in sorted((tmp_path / "tracebacks").iterdir())) == "0123456789"
