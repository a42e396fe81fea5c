"""What a native abort has printed, and whose it is. The texts follow the libraries' sources and public reports."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from baftd.supervision.aborts import Line, Writers, find_abort
from scripts.harness.daemon import ROOT
from scripts.harness.redis_server import free_port
from tests.support.supervised import BAFTD_RUN, TIMEOUT, kill_background_daemon
from tests.support.terminal import on_terminal

ECC = "CUDA error: uncorrectable ECC error encountered"
TIMED_OUT = "[Rank 1] Watchdog caught collective operation timeout: WorkNCCL(SeqNum=4)"
ROCM = "HW Exception by GPU node-2 (Agent handle: 0x55d0) reason :ECC"
JAX = "Terminating process because the JAX distributed service detected fatal errors."
NCCL2_TIMEOUT = "timeout - timeout watchdog detected operation timeout"
NCCL2_ERROR = "error - timeout watchdog detected operation error"
NCCL2_REMOTE = "error - nccl hit async error: remote process exited or there was a network error"
DEATH = 1000.0
SCRIPT = str(ROOT / "tests/support/programs/aborting_job.py")


def thrown(message: str) -> str:
    return f"terminate called after throwing an instance of 'c10::Error'\n  what():  {message}\nframe #0: c10::Error\n"


def watchdog(rank: int, message: str) -> str:
    text = f"[PG ID 0 Rank 1] Process group watchdog thread terminated with exception: {message}"
    return f"[rank{rank}]:[E817 17:40:34.2275 ProcessGroupNCCL.cpp:1515] {text}\n{thrown(text)}"


def nccl2(rank: int, reason: str, cuda_error: str = "") -> str:
    """Return the output of PyTorch 2.15's backend, whose own numbers are ranks within the process group."""
    prefix = f"[rank{rank}]:[E1028 17:40:34.2275 ProcessGroupNCCL.cpp:641] [TC][rank=1][name=0] "
    lines = [f"CUDA error during end event query: {cuda_error}"] if cuda_error else []
    lines += ["Waiting 15000ms for health check and flight recorder dump before aborting"]
    lines += [f"Aborting process on rank 1 due to {reason}"]
    return "".join(f"{prefix}{line}\n" for line in lines)


def find(text: str, writers: Writers = Writers.RANK, age: float = 0.0) -> tuple[str, str] | None:
    abort = find_abort([Line(DEATH - age, line) for line in text.splitlines()], 3, writers, DEATH)
    return abort and (abort.source, abort.message)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (watchdog(3, ECC), ("hardware", ECC)),
        (watchdog(3, TIMED_OUT), ("peer", TIMED_OUT)),
        (watchdog(3, "NCCL error in: a.cpp:1\nncclRemoteError: failed"), ("peer", "ncclRemoteError: failed")),
        (nccl2(3, NCCL2_TIMEOUT), ("peer", NCCL2_TIMEOUT)),
        (nccl2(3, NCCL2_REMOTE), ("peer", NCCL2_REMOTE)),
        (nccl2(3, NCCL2_ERROR), ("", NCCL2_ERROR)),
        (nccl2(3, NCCL2_ERROR, "CUDA error: misaligned address"), ("own", "CUDA error: misaligned address")),
        (thrown(ECC), ("hardware", ECC)),
        (thrown("CUDA error: misaligned address"), ("own", "CUDA error: misaligned address")),
        (thrown("a new error"), ("", "a new error")),
        (f" 40%|####      | 4/10{ROCM}", ("hardware", ROCM)),
        (f"F0929 17:42:48.594200 1044529 client.h:77] {JAX}\n{ECC}", ("peer", JAX)),
        (f"{ECC}\n{thrown('a new error')}", ("", "a new error")),
        (ECC, ("hardware", ECC)),
        (f"Warning: {ECC}", None),
        ("CUDA out of memory, trying a smaller batch", None),
        (f"baftd: node b had a hardware error: rank 1 (pid 7) aborted: {ROCM}", None),
        (json.dumps({"kind": "hardware", "reason": ROCM}), None),
    ],
)
def test_the_report_decides(text: str, expected: tuple[str, str] | None) -> None:
    assert find(text) == expected


@pytest.mark.parametrize(("text", "age", "counts"), [(ECC, 1, False), (ROCM, 60, True), (ROCM, 600, False)])
def test_only_a_report_may_be_older_than_the_death(text: str, age: float, counts: bool) -> None:
    assert bool(find(text, age=age)) == counts


@pytest.mark.parametrize("event", ["start", "end"])
def test_a_device_error_is_found_although_the_watchdog_aborts_much_later(event: str) -> None:
    error, waiting, aborting = nccl2(3, NCCL2_ERROR, ECC).replace("end event", f"{event} event").splitlines()
    lines = [Line(DEATH - 30, error), Line(DEATH - 30, waiting), Line(DEATH - 15, aborting)]
    abort = find_abort(lines, 3, Writers.NODE, DEATH)
    assert abort is not None
    assert (abort.source, abort.message, abort.at) == ("hardware", ECC, DEATH - 30)


@pytest.mark.parametrize(
    ("text", "writers", "source"),
    [
        (nccl2(2, NCCL2_ERROR, ECC) + nccl2(3, NCCL2_TIMEOUT), Writers.NODE, "peer"),
        (nccl2(1, NCCL2_TIMEOUT), Writers.NODE, None),
        (watchdog(2, ECC), Writers.NODE, None),
        (watchdog(2, ECC) + watchdog(3, TIMED_OUT), Writers.NODE, "peer"),
        (watchdog(2, TIMED_OUT) + thrown(ECC), Writers.NODE, "hardware"),
        (thrown(TIMED_OUT), Writers.NODE, None),  # this rank may have been killed, and another has followed it
        (thrown(ECC), Writers.ANY_NODE, None),
        (watchdog(9, ECC) + watchdog(3, TIMED_OUT), Writers.ANY_NODE, "peer"),
        (watchdog(3, ECC), Writers.ANY_NODE, "hardware"),
    ],
)
def test_the_text_of_another_rank_is_left_out(text: str, writers: Writers, source: str | None) -> None:
    assert (find(text, writers) or [None])[0] == source


def job(**options: object) -> dict[str, str]:
    """Return the program's variables. msrun would not pass JSON on as an argument."""
    return {"ABORTING_JOB": json.dumps({"text": thrown(ECC), **options})}


def assert_is_diagnosed(output: str, run_dir: Path, rank: int = 0) -> None:
    [line] = [line for line in output.splitlines() if "had a hardware error" in line]
    assert f"rank {rank} (pid " in line
    assert f"aborted: {ECC}" in line
    assert "frame #0" in max((run_dir / "tracebacks").iterdir()).read_text()


def test_an_abort_is_read_from_a_file_that_another_node_shares(launch, run_dirs, tmp_path) -> None:
    shared = tmp_path / "slurm.out"
    env = job(other_node=f"{ROCM}\n", shared_file=str(shared))
    with shared.open("a") as file:
        assert launch([sys.executable, SCRIPT], "--max-restarts=0", env=env, stdout=file, stderr=file).wait() == 134
    assert_is_diagnosed(shared.read_text(), run_dirs.run)
    assert ROCM not in max((run_dirs.run / "tracebacks").iterdir()).read_text()


@pytest.mark.full
def test_an_error_that_the_rank_has_survived_is_not_the_cause(launch) -> None:
    run = launch([sys.executable, SCRIPT], "--max-restarts=0", env=job(survived=thrown(ECC), text=""))
    assert run.wait() == 134
    assert "hardware" not in run.output


@pytest.mark.full
def test_an_abort_is_read_from_a_pipe(launch, run_dirs) -> None:
    command = ["sh", "-c", '"$@" 2>&1 | cat; exit 1', "sh", sys.executable, SCRIPT]
    run = launch(command, "--max-restarts=0", env=job(), stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    assert_is_diagnosed(run.process.communicate(timeout=TIMEOUT)[0].decode(), run_dirs.run)


@pytest.mark.full
def test_an_abort_is_read_from_a_terminal(run_dirs) -> None:
    command = ["sh", "-c", '"$@" </dev/null', "sh", *BAFTD_RUN, "--max-restarts=0", "--", sys.executable, SCRIPT]
    try:
        with on_terminal(command, run_dirs.environ() | job(), run_dirs.base) as terminal:
            terminal.read_until()
    finally:
        kill_background_daemon(run_dirs)
    assert_is_diagnosed(terminal.output, run_dirs.run)


def torchrun(*flags: str) -> list[str]:
    pytest.importorskip("torch")
    return [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", *flags]


@pytest.mark.parametrize(
    "flags",
    [
        "--redirects=3 --log-dir=logs",
        pytest.param("--tee=3 --log-dir=logs", marks=pytest.mark.full),
        pytest.param("", marks=pytest.mark.full),
    ],
)
def test_an_abort_is_read_under_torchrun(launch, run_dirs, flags: str) -> None:
    run = launch([*torchrun(*flags.split()), SCRIPT], "--max-restarts=0", env=job(world=2))
    assert run.wait() == 1
    assert_is_diagnosed(run.output, run_dirs.run, rank=1)


@pytest.mark.full
@pytest.mark.parametrize("flags", ["", "--redirects=3 --log-dir=logs"])
def test_an_abort_is_read_after_a_warm_restart(launch, run_dirs, flags: str) -> None:
    env = job(world=2, last_attempt=1)
    run = launch([*torchrun(*flags.split()), SCRIPT], "--max-restarts=1", env=env)
    assert run.wait() == 1
    assert "aborting_job.py starts warm" in run.output
    assert_is_diagnosed(run.output, run_dirs.run, rank=1)


@pytest.mark.full
def test_an_abort_is_read_from_the_log_of_msrun(launch, run_dirs) -> None:
    pytest.importorskip("mindspore")
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    flags = ["--worker_num=2", "--local_worker_num=2", f"--master_port={free_port()}", "--join=True"]
    run = launch(
        [shutil.which("msrun", path=path), *flags, SCRIPT], "--max-restarts=0", env=job(world=2) | {"PATH": path}
    )
    assert run.wait()
    assert_is_diagnosed(run.output, run_dirs.run, rank=1)
