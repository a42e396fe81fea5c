"""Run `baftd selftest` as a user does. Faults are injected into its trainers through `sitecustomize`."""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from baftd.cli.commands.selftest import add_arguments
from baftd.errors import UsageError
from baftd.settings import Settings, load_settings
from baftd.tools.selftest import runner
from baftd.tools.selftest.ranks import RanksResult, run_ranks
from baftd.tools.selftest.sandbox import child_environment
from scripts.harness.daemon import RunDirs
from tests.support.cuda_build import cuda_environment

pytestmark = pytest.mark.timeout(400)
needs_mindspore = pytest.mark.skipif(find_spec("mindspore") is None, reason="MindSpore is not installed")

SHORT = ("--size", "4MiB", "--steps", "4")
ROUNDS = ["audit", "overlap", "windows", "barrier"]

HANG = """
import subprocess, time
helper = subprocess.Popen(["sleep", "600"])
time.sleep(600)
"""

LATE_CPU_BARRIER = """
from baft_client.snapshot.controller import SnapshotController
from baft_client.snapshot.shard_writer import ShardWriter
from baft_client.windows.tracker import Windows
from baft_torch._observe.early_writes import EarlyWrites
from baft_torch._observe.hooks import UpdateHooks

# The barrier follows the update instead of preceding it, and the client's own checks miss that.
initialize, after = UpdateHooks.__init__, UpdateHooks._after
def without_barrier(self, optimizers, fence, *rest):
    initialize(self, optimizers, lambda: None, *rest)
    self.late_fence = fence
UpdateHooks.__init__ = without_barrier
UpdateHooks._after = lambda self, *args: (after(self, *args), self.late_fence())[0]
ShardWriter.find_mutation = ShardWriter._check_copy = lambda *args: None
EarlyWrites.begin_gap = lambda *args, **options: None
# The copy loses the race, because it does not start before the barrier.
SnapshotController._outside_rate = lambda self: 0
Windows.arm = lambda *args: None
"""

# The simulator is compiled into the temporary directory, which the command replaces with an empty one.
SHARED_BUILD_CACHE = f"import tempfile\ntempfile.tempdir = {tempfile.gettempdir()!r}\n"

SIMULATED_TORCH = """
import torch
from scripts.harness.device.torch_backend import install

backend = install({flavor!r}, **{options!r})
# Simulated operators take no device time, so replace the products with kernels that do.
torch.mm = lambda *matrices: backend.compute({kernel_seconds})
"""

IGNORED_WAIT = """
from baft_torch._device.cuda import TorchCudaRuntime

ignoring = True
wait = TorchCudaRuntime.wait
def wait_unless_ignored(self, stream, event):
    if not (ignoring and (stream == torch.cuda.default_stream().cuda_stream) == {on_compute_stream}):
        wait(self, stream, event)
TorchCudaRuntime.wait = wait_unless_ignored
"""

UNNOTICED_BY_THE_CLIENT = """
import baft_torch
from baft_client.device.copy import StreamCopy

attach = baft_torch.attach
def attach_and_break_unaudited(*args, audit, **kwargs):
    global ignoring
    ignoring = not audit
    return attach(*args, audit=audit, **kwargs)
baft_torch.attach = attach_and_break_unaudited
StreamCopy.find_changed = lambda self: None
"""

LOST_STAGING_COPY = """
from baft_client.device.copy import StreamCopy
from baft_client.device.runtime import Direction
from baft_torch._device.cuda import TorchCudaRuntime

enqueue = TorchCudaRuntime.enqueue
TorchCudaRuntime.enqueue = lambda self, *args: None if Direction.ON_DEVICE in args else enqueue(self, *args)
StreamCopy.find_changed = lambda self: None
"""

IN_RANKS = """
import sys
if "baft_torch._selftest_ranks" in sys.orig_argv:
    exec({code!r})
"""

# As if all streams shared one hardware queue. A copy takes 0.4 s, and so does an all-reduce.
ONE_QUEUE = """
from baft_client.device.streams import DeviceStreams

backend.simulator.configure(to_host_rate=1e7)
DeviceStreams.stream = lambda self, purpose: self.compute.stream()
all_reduce = torch.distributed.all_reduce
torch.distributed.all_reduce = lambda t, *a, **k: all_reduce(t, *a, **k) if t.numel() == 1 else backend.receive(0.4)
"""

CRASH_OF_RANK_1 = """
import json, sys
if json.loads(sys.orig_argv[3])["rank"] == 1:
    print("no link", flush=True)
    os.kill(os.getpid(), 9)
"""

ERROR_OF_RANK_1 = """
import json, pathlib, sys
if json.loads(sys.orig_argv[3])["rank"] == 1:
    pathlib.Path("partial").write_text(json.dumps({"error": ["usage", "no slot.", "Free memory."]}))
    os.rename("partial", sys.orig_argv[4])
"""

NO_COPIES_IN_WINDOWS = """
from baft_client.device.copy import StreamCopy

StreamCopy.anchor = lambda *args: None
"""

LOST_RESCUE_COPY = """
from baft_client.device.copy import StreamCopy
from baft_client.device.transfer import Transfer

copy = Transfer._copy
Transfer._copy = lambda self, key, *args: self._mark_tail(key, args[0]) if key == "rescue" else copy(self, key, *args)
StreamCopy.find_changed = lambda self: None
"""

NO_SEAL_AFTER_A_DEATH = """
from baft_client.on_demand import OnDemandSaver

OnDemandSaver.seal = lambda *args, **kwargs: None
"""

SIMULATED_MINDSPORE = """
from scripts.harness.device.mindspore_backend import install

install("Ascend", launch_blocking=True)
"""


def simulated_torch(flavor: str, *, kernel_seconds: float = 0.01, **options: object) -> str:
    return SHARED_BUILD_CACHE + SIMULATED_TORCH.format(flavor=flavor, kernel_seconds=kernel_seconds, options=options)


class Selftest:
    """Runs the command with its own temporary directory and `shm_dir`."""

    def __init__(self, dirs: RunDirs, root: Path) -> None:
        self.dirs, self.root = dirs, root
        self.temporary = root / "tmp"
        self.temporary.mkdir()
        self.environ = dirs.environ() | {"TMPDIR": str(self.temporary), "OMP_NUM_THREADS": "1"}
        self.environ["XDG_CACHE_HOME"] = str(root / "cache")  # for the recorded result

    def inject(self, code: str) -> None:
        """Run `code` at the start of every trainer process."""
        site = self.root / "site"
        site.mkdir()
        (site / "injected.py").write_text(f"import os\n{code}")
        (site / "sitecustomize.py").write_text(
            "import sys\nif any('._selftest' in word for word in sys.orig_argv):\n    import injected\n"
        )
        self.environ["PYTHONPATH"] += f"{os.pathsep}{site}"

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-m", "baftd.cli.main", "selftest", *SHORT, *arguments]
        return subprocess.Popen(
            command, env=self.environ, cwd=self.root, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )

    def __call__(self, *arguments: str) -> tuple[int, str, str]:
        with self.start(*arguments) as process:
            out, err = process.communicate()
        return process.returncode, out, err

    def json(self, *arguments: str) -> tuple[int, dict[str, Any]]:
        code, out, _ = self(*arguments, "--json")
        return code, json.loads(out)

    def processes(self) -> list[int]:
        """Return the live processes that the command started."""
        found = []
        for pid in filter(str.isdigit, os.listdir("/proc")):
            try:
                if os.readlink(f"/proc/{pid}/cwd").startswith(str(self.temporary)):
                    found.append(int(pid))
            except OSError:
                continue
        return found


def wait_until(condition: Any) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.fixture
def selftest(run_dirs: RunDirs, tmp_path: Path) -> Iterator[Selftest]:
    """Provide the command, and check that it leaves no process, file or shared memory behind."""
    command = Selftest(run_dirs, tmp_path)
    yield command
    wait_until(lambda: not command.processes())
    assert list(command.temporary.iterdir()) == []
    assert list(run_dirs.shm.iterdir()) == []
    assert not run_dirs.socket.exists()


def assert_passed(code: int, report: dict[str, Any], kinds: list[str]) -> None:
    assert (code, report.get("ok")) == (0, True), report
    assert [each["kind"] for each in report["rounds"]] == kinds
    assert report["rounds"][-1]["killed"]
    for each in report["rounds"]:
        assert each["snapshots"] == 4
        assert each["audits"] == (4 if each["kind"] == "audit" else 0)
        assert each["restore"]["step"] >= each["last_committed"] > 0


def assert_ranks_passed(report: dict[str, Any], ranks: int) -> None:
    assert [rank["rank"] for rank in report["ranks"]] == list(range(ranks))
    assert report["rescue"]["stuck"]
    assert report["rescue"]["seconds"] > 0
    for rank in report["ranks"]:
        collectives, pipeline, rescue = rank["rounds"]
        assert collectives["collectives"]["seconds_with_copy"] > 0
        assert collectives["measurements"]["bytes_per_second"] > 0
        assert pipeline["measurements"]["bytes_per_second"] > 0
        assert rescue["restore"] == {"step": report["rescue"]["step"], "mismatches": []}
        assert rescue["last_committed"] < report["rescue"]["step"]
        assert all(len(each["warnings"]) <= len(report["rounds"][0]["warnings"]) for each in rank["rounds"])


def findings_by_name(report: dict[str, Any], state: str) -> dict[str, str]:
    return {finding["name"]: finding["text"] for finding in report["findings"] if finding["state"] == state}


# ---------------------------------------------------------------- on the CPU


@pytest.mark.slow
def test_torch_passes_and_ignores_the_users_cluster_and_launcher(selftest: Selftest) -> None:
    durable = selftest.root / "durable"
    (selftest.root / "baftd.toml").write_text(f'redis = "unix://{selftest.root}/redis.sock"\ninterval = "1 h"\n')
    selftest.environ |= {"BAFTD_DURABLE_DIR": str(durable), "BAFTD_PARALLEL": "tp=8", "BAFTD_INCARNATION": "a" * 32}
    selftest.environ |= {"RANK": "3", "WORLD_SIZE": "8", "SLURM_PROCID": "5", "SLURM_NTASKS": "16"}
    code, out, err = selftest("--device", "cpu")
    assert code == 0, out + err
    assert "torch (detected)" in out
    assert out.count(" exact") == len(ROUNDS)
    assert all(word in out for word in ("GB/s", " ms", "exact after SIGKILL", "PASSED"))
    assert not durable.exists()


@pytest.mark.full
@needs_mindspore
def test_mindspore_passes_in_both_modes(selftest: Selftest) -> None:
    selftest.environ |= {"XDG_CACHE_HOME": str(selftest.root), "CXX": "missing-compiler"}
    code, report = selftest.json("--framework", "mindspore")
    assert_passed(code, report, [*ROUNDS, "audit", "overlap", "barrier"])
    comparison = report["launch_callback"]
    assert (comparison["use"], comparison["outcome"], len(comparison["trials"])) == (False, "unavailable", 1)
    assert "missing-compiler was not found" in comparison["text"]
    assert (report["kind"], report["device"]) == ("selftest", "cpu")
    assert [each["mode"] for each in report["rounds"]] == ["pynative"] * 4 + ["graph"] * 3


@pytest.mark.full
@needs_mindspore
def test_the_launch_callback_is_used_on_any_number_of_cores(selftest: Selftest) -> None:
    selftest.environ["BAFTD_LAUNCH_CALLBACK"] = "true"
    code, report = selftest.json("--framework", "mindspore", "--device", "cpu", "--trials", "2")
    assert_passed(code, report, [*ROUNDS, "audit", "overlap", "barrier"])
    assert [each["gate"] for each in report["rounds"]] == ["hook"] * 4 + ["launch_callback"] * 3
    trials = report["launch_callback"]["trials"]
    assert [each["gate"] for each in trials] == ["launch_callback", "custom_op", "custom_op", "launch_callback"]
    assert all(each["step_seconds"] > 0 and not each["problem"] for each in trials)
    assert "launch_callback" not in str(report["findings"])
    (record,) = (selftest.root / "cache/baftd").glob("selftest-*.json")
    expected = "unusable" if report["launch_callback"]["problem"] else "passed"  # noise can make snapshots slower
    assert json.loads(record.read_text())["outcome"] == expected


@pytest.mark.full
def test_a_broken_cpu_barrier_fails_and_names_the_tensor(selftest: Selftest) -> None:
    selftest.inject(LATE_CPU_BARRIER)
    code, out, _ = selftest("--framework", "torch", "--device", "cpu")
    assert code == 4
    assert "is wrong: layers.0.weight: " in out
    assert out.endswith("FAILED\n")


# ---------------------------------------------------------------- on the simulated device


@pytest.mark.full
@pytest.mark.parametrize(("flavor", "host_memory"), [("cuda", "pinned"), ("npu", "bounce")])
def test_torch_passes_on_the_simulated_device(selftest: Selftest, flavor: str, host_memory: str) -> None:
    selftest.inject(simulated_torch(flavor, refuse_pinning=host_memory == "bounce"))
    selftest.environ["BAFTD_DEVICE_STAGING"] = "3 MiB"
    selftest.environ |= {"CUDA_DEVICE_MAX_CONNECTIONS": "8", "NCCL_SOCKET_IFNAME": "absent0"}
    selftest.environ["GLOO_SOCKET_IFNAME"] = "absent0"  # the ranks must use the loopback interface instead
    code, report = selftest.json("--framework", "torch", "--ranks", "2")
    assert_passed(code, report, [*ROUNDS, "staging"])
    assert_ranks_passed(report, 2)
    assert report["environment"]["CUDA_DEVICE_MAX_CONNECTIONS"] == "8"
    assert ("NCCL" in report["versions"]) == (flavor == "cuda")
    assert {rank["rounds"][0]["recorder"] for rank in report["ranks"]} == {"readable" if flavor == "cuda" else "off"}
    assert report["rounds"][-1]["staged_bytes"] == 3 << 20
    assert report["device"] == flavor
    assert {each["host_memory"] for each in report["rounds"]} == {host_memory}
    assert any(finding["name"] == "pinning" for finding in report["findings"]) == (host_memory == "bounce")
    assert all(each["measurements"]["bytes_per_second"] > 0 for each in report["rounds"][1:])


@pytest.mark.full
def test_gaps_are_recommended_where_a_read_waits_for_the_copy(selftest):
    selftest.inject(simulated_torch("cuda", kernel_seconds=0.1, to_host_rate=2e7, map_time_per_gib=0.5))
    code, out, err = selftest("--framework", "torch")
    assert code == 0, out + err
    assert "read during the copy" in out
    assert "Use BAFTD_DEVICE_COPY_GAPS=true" in out
    assert float(out.partition("enqueuing")[2].partition("ms per GiB")[0]) > 450


@pytest.mark.full
def test_the_cuda_build_of_torch_passes(selftest: Selftest) -> None:
    selftest.inject(simulated_torch("cuda", kernel_seconds=0.1, to_host_rate=2e7))
    selftest.environ |= cuda_environment(selftest.environ) | {"BAFTD_DEVICE_STAGING": "3 MiB"}
    code, report = selftest.json("--framework", "torch")
    assert_passed(code, report, [*ROUNDS, "staging"])
    assert (report["device"], report["versions"]["CUDA"]) == ("cuda", "13.0")
    assert report["device_copy_gaps"]["use"] == "true"
    assert report["rounds"][-1]["staged_bytes"] == 3 << 20
    assert {each["host_memory"] for each in report["rounds"]} == {"pinned"}


@pytest.mark.full
@pytest.mark.parametrize("build", ["cpu", pytest.param("cuda", marks=pytest.mark.full)])
def test_an_update_that_does_not_wait_for_the_copy_fails(selftest: Selftest, build: str) -> None:
    if build == "cuda":
        selftest.environ |= cuda_environment(selftest.environ)
    # A copy takes two seconds, so the update overtakes it on any machine.
    selftest.inject(simulated_torch("cuda", to_host_rate=2e6) + IGNORED_WAIT.format(on_compute_stream=True))
    code, report = selftest.json("--framework", "torch", "--device", "cuda")
    assert (code, report["ok"]) == (4, False)
    assert "tensor 'model.weights." in report["findings"][0]["text"]


@pytest.mark.full
def test_wrong_bytes_in_the_staging_buffer_fail(selftest: Selftest) -> None:
    selftest.inject(simulated_torch("cuda") + LOST_STAGING_COPY)
    selftest.environ["BAFTD_DEVICE_STAGING"] = "1 GiB"
    code, out, _ = selftest("--framework", "torch", "--device", "cuda")
    assert code == 4
    assert " per snapshot" in out
    assert "fail: eager staging: restored step" in out


@pytest.mark.full
def test_a_copy_that_does_not_wait_for_the_update_fails(selftest: Selftest) -> None:
    # The host is ahead by a second or more, and only the comparison with the reference can find the fault.
    fault = IGNORED_WAIT.format(on_compute_stream=False) + UNNOTICED_BY_THE_CLIENT
    selftest.inject(simulated_torch("cuda", kernel_seconds=0.25) + fault)
    code, report = selftest.json("--framework", "torch", "--device", "cuda")
    assert (code, report["ok"]) == (4, False)
    assert report["findings"][0]["name"] == "eager overlap"
    assert "is wrong: layers.0.weight: " in report["findings"][0]["text"]


@pytest.mark.full
@needs_mindspore
def test_mindspore_passes_on_the_simulated_device(selftest: Selftest) -> None:
    selftest.inject(SHARED_BUILD_CACHE + SIMULATED_MINDSPORE)
    selftest.environ["BAFTD_DEVICE_STAGING"] = "3 MiB"
    code, report = selftest.json("--framework", "mindspore", "--trials", "0")
    assert "launch_callback" not in report
    assert_passed(code, report, [*ROUNDS, "staging", "audit", "overlap", "barrier", "staging"])
    assert [each["staged_bytes"] for each in report["rounds"] if each["kind"] == "staging"] == [3 << 20] * 2
    assert report["device"] == "npu"
    assert {each["host_memory"] for each in report["rounds"]} == {"pinned"}


# ---------------------------------------------------------------- on several ranks


@pytest.mark.full
def test_four_ranks_pass_on_the_cpu(selftest: Selftest) -> None:
    code, report = selftest.json("--framework", "torch", "--device", "cpu", "--ranks", "4")
    assert_passed(code, report, ROUNDS)
    assert_ranks_passed(report, 4)


@pytest.mark.full
def test_a_cpu_rank_that_does_not_save_after_its_peers_death_fails(selftest: Selftest) -> None:
    selftest.inject(IN_RANKS.format(code=NO_SEAL_AFTER_A_DEATH))
    code, out, _ = selftest("--framework", "torch", "--device", "cpu", "--ranks", "2")
    assert code == 4
    assert all(words in out for words in ("in bubbles", "with a snapshot", "fail: rescue: step"))


@pytest.mark.full
def test_streams_that_share_a_queue_delay_collectives_and_fail_the_rescue(selftest: Selftest) -> None:
    selftest.inject(simulated_torch("cuda") + IN_RANKS.format(code=ONE_QUEUE))
    code, report = selftest.json("--framework", "torch", "--ranks", "2")
    assert (code, report["ok"], report["rescue"]["seconds"]) == (4, False, None)
    assert list(findings_by_name(report, "fail")) == ["rescue"]
    assert "delays the all-reduces" in findings_by_name(report, "warn")["rank 0 collectives"]


@pytest.mark.full
def test_a_flight_recorder_that_shows_nothing_fails(selftest: Selftest) -> None:
    selftest.inject(
        simulated_torch("cuda") + IN_RANKS.format(code="del torch._C._distributed_c10d._dump_nccl_trace_json")
    )
    selftest.environ["TORCH_NCCL_TRACE_BUFFER_SIZE"] = "100"
    code, report = selftest.json("--framework", "torch", "--ranks", "2")
    assert (code, list(findings_by_name(report, "fail"))) == (4, ["flight recorder"])


@pytest.mark.full
def test_copies_that_miss_the_bubbles_are_reported(selftest: Selftest) -> None:
    selftest.inject(simulated_torch("cuda") + IN_RANKS.format(code=NO_COPIES_IN_WINDOWS))
    code, report = selftest.json("--framework", "torch", "--ranks", "2")
    warnings = findings_by_name(report, "warn")
    assert code == 0
    assert "of the bytes were copied" in warnings["rank 1 pipeline"]
    assert "not tested" in warnings["rescue"]


@pytest.mark.full
def test_wrong_bytes_in_a_rescued_step_fail(selftest: Selftest) -> None:
    selftest.inject(simulated_torch("npu") + IN_RANKS.format(code=LOST_RESCUE_COPY))
    code, report = selftest.json("--framework", "torch", "--ranks", "2")
    assert code == 4
    (name, text), *others = findings_by_name(report, "fail").items()
    assert (name, others) == ("rank 0 rescue", [])
    assert f"restored step {report['rescue']['step']} is wrong: layers.0.weight" in text


@pytest.mark.full
def test_more_ranks_than_devices_are_refused(selftest: Selftest) -> None:
    selftest.inject(simulated_torch("cuda"))
    code, _, err = selftest("--framework", "torch", "--ranks", "4")
    assert code == 2
    assert "needs 4 cuda devices, but torch finds 2" in err
    assert "--ranks 2" in err


@pytest.mark.full
@pytest.mark.parametrize("event", ["interrupt", "crash", "error", "hang"])
def test_no_rank_is_left_behind(selftest: Selftest, monkeypatch: pytest.MonkeyPatch, event: str) -> None:
    selftest.inject({"crash": CRASH_OF_RANK_1, "error": ERROR_OF_RANK_1}.get(event, "") + HANG)
    for name, value in selftest.environ.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(tempfile, "tempdir", str(selftest.temporary))

    def progress(phase: str) -> None:
        if event == "interrupt" and len(selftest.processes()) == 5:  # the daemon, and two ranks with their helpers
            signal.raise_signal(signal.SIGINT)

    def run(timeout: float) -> RanksResult:
        options = runner.RunOptions(
            settings=load_settings(), device="cpu", nbytes=1 << 20, steps=4, timeout=timeout, progress=progress
        )
        return run_ranks(options, 2)

    if event == "interrupt":
        with pytest.raises(KeyboardInterrupt):
            run(timeout=120)
    elif event == "crash":
        assert run(timeout=120).error.startswith(
            "rank 1 was killed by signal 9 (creating the process group). Its last output: no link"
        )
    elif event == "error":
        assert run(timeout=120).error == "rank 1 failed: no slot. Free memory."
    else:
        assert "rank 0 timed out (creating the process group)" in run(timeout=0.5).error


def test_mindspore_refuses_several_ranks() -> None:
    options = runner.RunOptions(settings=Settings(), device="auto", nbytes=1, steps=4, timeout=1, progress=print)
    with pytest.raises(UsageError, match="--ranks 2 is not supported with mindspore"):
        runner.run_selftest(options, framework="mindspore", ranks=2)


@pytest.mark.parametrize("ranks", ["0", "-2", "3", "18", "9" * 5000, "two"], ids=lambda text: text[:4])
def test_unusable_numbers_of_ranks(ranks: str, capsys: pytest.CaptureFixture[str]) -> None:
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    with pytest.raises(SystemExit):
        parser.parse_args([f"--ranks={ranks}"])
    assert "expected 1, or an even number up to 16" in capsys.readouterr().err


# ---------------------------------------------------------------- errors and cleanup


@pytest.mark.full
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=lambda number: number.name)
def test_a_signal_ends_everything(selftest: Selftest, number: signal.Signals) -> None:
    selftest.inject(HANG)
    with selftest.start() as process:
        wait_until(lambda: len(selftest.processes()) == 3)  # the daemon, the trainer and its helper
        process.send_signal(number)
        _, err = process.communicate()
    assert process.returncode == 130
    assert "interrupted" in err


@pytest.mark.full
def test_a_hung_trainer_times_out(selftest: Selftest) -> None:
    selftest.inject(HANG)
    code, report = selftest.json("--timeout", "1s")
    assert code == 1
    assert "timed out (starting torch)" in report["error"]["message"]


@pytest.mark.full
def test_a_crashed_trainer_is_reported_with_its_output(selftest: Selftest) -> None:
    selftest.inject("print('driver not loaded', flush=True)\nos.kill(os.getpid(), 9)")
    code, _, err = selftest()
    assert code == 1
    assert "killed by signal 9" in err
    assert "driver not loaded" in err


@pytest.mark.full
def test_a_missing_device_is_a_usage_error(selftest: Selftest) -> None:
    selftest.environ["CUDA_VISIBLE_DEVICES"] = ""
    code, report = selftest.json("--framework", "torch", "--device", "cuda")
    assert code == 2
    assert "finds no cuda device" in report["error"]["message"]
    assert "--device cpu" in report["error"]["hint"]


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        (("--size", "500TiB"), 5, "iB, or another --shm-dir"),
        (("--shm-dir", "/nonexistent"), 2, "--shm-dir"),
        (("--steps", "1"), 2, "from 4 to 64"),
    ],
)
def test_unusable_arguments(selftest: Selftest, arguments: tuple[str, ...], code: int, text: str) -> None:
    actual, _, err = selftest(*arguments)
    assert actual == code
    assert text in err


def test_the_framework_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    installed = {"torch", "mindspore"}
    monkeypatch.setattr(runner, "find_spec", lambda name: name if name in installed else None)
    assert runner.choose_framework(None, "cuda") == "torch"
    assert runner.choose_framework(None, "npu") == "mindspore"
    installed.add("torch_npu")
    assert runner.choose_framework(None, "npu") == "torch"
    installed.remove("mindspore")
    with pytest.raises(UsageError, match=r"mindspore is not installed.*pip install 'mindspore>="):
        runner.choose_framework("mindspore", None)
    installed.clear()
    with pytest.raises(UsageError, match="none of torch"):
        runner.choose_framework(None, None)


def test_children_inherit_only_the_settings_under_test(tmp_path: Path) -> None:
    system = tmp_path / "system.toml"
    system.write_text('redis = "unix:///run/redis.sock"\ndurable_dir = "/ckpt"\nclients = ["uid:7"]\nstrict = true\n')
    environ = {"BAFTD_ENGINE": "python", "BAFTD_DEVICE_STAGING": "1 GiB", "RANK_ID": "1", "CUDA_VISIBLE_DEVICES": "3"}
    child = child_environment(environ, load_settings(environ=environ, files=[system]), Path("/w"), Path("/s"))
    settings = load_settings(environ=child, files=[system])
    assert settings == Settings(
        engine="python", device_staging=1 << 30, shm_dir=Path("/s"), run_dir=Path("/s/run"),
        state_dir=Path("/w/state"), node="selftest", interval=settings.interval, slots=settings.slots,
        launch_callback=False,
    )  # fmt: skip
    assert "RANK_ID" not in child
    assert child["CUDA_VISIBLE_DEVICES"] == "3"
