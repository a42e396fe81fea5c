"""Run `baftd check` on the examples, which resume exactly, and on PyTorch scripts that forget state."""

from __future__ import annotations

import os
import re
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from scripts.harness import auto_parallel
from scripts.harness.daemon import ROOT
from scripts.harness.redis_server import free_port
from tests.support.check import ONE_KILL, assert_exact, check_environment, run_check

pytestmark = pytest.mark.timeout(1500)
slow, full = pytest.mark.slow, pytest.mark.full
needs_mindspore = pytest.mark.skipif(find_spec("mindspore") is None, reason="MindSpore is not installed")

EXAMPLES = ROOT / "scripts/examples"
FORGETFUL = (sys.executable, ROOT / "tests/support/programs/forgetful_torch_job.py")
EPOCHS = (sys.executable, ROOT / "tests/support/programs/checked_epoch_job.py")
PYTHON = (sys.executable,)
TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
TWO_RANKS = ("sh", "-c", 'export WORLD_SIZE=2; RANK=0 "$@" & RANK=1 "$@"; wait', "sh", sys.executable)

RUNS = [
    pytest.param(PYTHON, "numpy_job.py", marks=full),
    pytest.param(PYTHON, "plain_torch.py", marks=full),
    pytest.param(PYTHON, "finetune_gpt2.py text --batch-size 1 --block-size 8", marks=full),
    pytest.param(TORCHRUN, "distributed_torch.py --kind ddp", marks=full),
    pytest.param(TORCHRUN, "distributed_torch.py --kind fsdp2", marks=full),
    pytest.param(TORCHRUN, "pipeline_gpt.py --width 32 --blocks 2", marks=full),
    pytest.param(TWO_RANKS, "cluster_job.py", marks=full),
]


@pytest.mark.parametrize(("launcher", "example"), RUNS, ids=lambda value: value if isinstance(value, str) else "")
def test_the_examples_resume_exactly(launcher: tuple[str, ...], example: str, tmp_path: Path) -> None:
    (tmp_path / "text").write_text("The quick brown fox jumps over the lazy dog. " * 4)
    env = check_environment()
    if launcher is TWO_RANKS:
        env |= {"MASTER_PORT": str(free_port()), "BAFTD_INCARNATION": "ab" * 16}
    script, *arguments = example.split()
    document = assert_exact([*launcher, EXAMPLES / script, *arguments], options=(), env=env, cwd=tmp_path)
    assert document["world"] == (1 if launcher is PYTHON else 2)


@slow
def test_the_numpy_example_resumes_exactly_after_one_kill(tmp_path: Path) -> None:
    assert_exact([*PYTHON, EXAMPLES / "numpy_job.py"], cwd=tmp_path)


def test_every_example_that_trains_is_checked() -> None:
    attaching = re.compile(r"\battach(_arrays)?\(|BaftCallback\(|\benable\(")
    training = {path.name for path in EXAMPLES.glob("*.py") if attaching.search(path.read_text())}
    assert training == {"pangu_ascend.py", *(str(run.values[1]).split()[0] for run in RUNS)}


@full
@needs_mindspore
def test_the_example_for_ascend_resumes_exactly(tmp_path: Path) -> None:
    launcher = f"msrun --worker_num 2 --local_worker_num 2 --master_port {free_port()}"
    options = "--tensor-parallel 1 --micro-batches 2 --width 16 --layers 2 --heads 2 --length 8"
    command = [*launcher.split(), EXAMPLES / "pangu_ascend.py", *options.split()]
    document = assert_exact(command, options=(), env=os.environ | auto_parallel.environment(tmp_path), cwd=tmp_path)
    assert document["world"] == 2


@full
def test_deduplicated_snapshots_are_compared() -> None:
    env = check_environment() | {"MASTER_PORT": str(free_port()), "BAFTD_INCARNATION": "ab" * 16}
    assert_exact([*TWO_RANKS, EXAMPLES / "cluster_job.py"], options=(*ONE_KILL, "--deduplicate", "always"), env=env)


@full
@needs_mindspore
def test_an_unmodified_script_under_msrun(tmp_path: Path) -> None:
    command = ["msrun", "--worker_num=2", "--local_worker_num=2", "--master_addr=127.0.0.1"]
    command += [f"--master_port={free_port()}", str(ROOT / "tests/support/programs/plain_mindspore_job.py")]
    document = assert_exact(command, options=("--auto-attach",), cwd=tmp_path)
    assert (document["job"], document["world"]) == ("check", 2)
    assert "later_epoch" not in [gap["kind"] for gap in document["not_tested"]]


@full
@needs_mindspore
@pytest.mark.parametrize(
    ("arguments", "result", "causes"),
    [
        ("train", "exact", []),
        ("sinks ema", "incomplete", [("unsaved_state", "ParameterTuple `shadow`")]),
        ("train dropout", "mismatch", [("rng", "random_operators: Dropout draws")]),
        ("loop scheduler", "mismatch", [("unsaved_state", "StepLR `scheduler`")]),
        ("loop augment", "exact", []),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_mindspore_scripts(arguments: str, result: str, causes: list[tuple[str, str]], tmp_path: Path) -> None:
    command = [sys.executable, ROOT / "tests/support/programs/forgetful_mindspore_job.py", *arguments.split()]
    # In the second epoch, the augmentation is the same only if the resume replays the first one too.
    kill = ("--steps", "12", "--kill-after", "7") if "loop" in arguments else ONE_KILL
    document = run_check(command, options=("--json", *kill), cwd=tmp_path).document
    assert (document["result"], [one["kind"] for one in document["causes"]]) == (result, [kind for kind, _ in causes])
    assert all(text in one["text"] for one, (_, text) in zip(document["causes"], causes, strict=True))


@full
def test_a_device_and_steps_without_a_snapshot() -> None:
    document = assert_exact([sys.executable, ROOT / "tests/support/programs/accumulating_device_job.py"])
    assert (document["steps"], document["killed_after"]) == ([2, 4, 6, 8, 10, 12], 6)
    assert document["not_compared_values"] == []


@full
def test_the_script_is_exact_if_it_forgets_nothing() -> None:
    assert_exact([*FORGETFUL, "nothing"])


@pytest.mark.parametrize(
    ("forgotten", "result", "kind", "words"),
    [
        pytest.param("batch", "mismatch", "rng", "fetches the next batch before the step ends", marks=slow),
        pytest.param("scheduler", "mismatch", "unsaved_state", "LambdaLR `scheduler`", marks=full),
        pytest.param("noise", "mismatch", "unsaved_state", "Generator `noise`", marks=full),
        pytest.param("average", "incomplete", "unsaved_state", "Sequential `average`", marks=full),
        pytest.param("loader", "mismatch", "data_position", "ckpt.iterate(loader)", marks=full),
        pytest.param("progress", "mismatch", "unsaved_state", "`progress['tokens']`", marks=full),
    ],
)
def test_forgotten_state_is_named(forgotten: str, result: str, kind: str, words: str) -> None:
    checked = run_check([*FORGETFUL, forgotten], options=("--json", *ONE_KILL))
    document = checked.document
    assert (document.get("result"), checked.code) == (result, 4 if result == "mismatch" else 5), checked.out
    assert document["causes"][0]["kind"] == kind, checked.out
    assert words in document["causes"][0]["text"]
    if result == "mismatch":
        assert document["difference"]["step"] == 4
        assert "model.0.weight" in document["tensor_difference"]["tensors"]


LOOP = """
import itertools, torch, baft_torch
torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
cycled = itertools.cycle(torch.utils.data.DataLoader(torch.arange(3.0), generator=torch.Generator()))
best, count = 9.0, 0
with baft_torch.attach(model, optimizer, job="loop") as ckpt:
    for step in range(ckpt.resume(), 20):
        inputs = torch.ones(1)
        {}
        model(inputs).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        ckpt.step()
"""


@full
@pytest.mark.parametrize(
    ("line", "result", "words"),
    [
        ("best = min(best, 1.0) if step > 10 else best", "incomplete", "`best`"),
        ("count += 1; optimizer.param_groups[0]['lr'] = 0.1 / count", "mismatch", "+= ckpt.steps"),
        ("inputs = next(cycled)", "incomplete", "feeds training"),
    ],
    ids=["best loss", "counter", "cycled loader"],
)
def test_a_loop_that_starts_over_is_not_exact(line: str, result: str, words: str, tmp_path: Path) -> None:
    """The best loss changes only after the checked steps, and the kill falls on the end of the loader's cycle."""
    (tmp_path / "train.py").write_text(LOOP.format(line))
    checked = run_check([sys.executable, tmp_path / "train.py"], options=("--json", *ONE_KILL))
    assert checked.document.get("result") == result, checked.out + checked.err
    assert any(words in cause["text"] for cause in checked.document["causes"]), checked.out


@full
@pytest.mark.parametrize("last_line", ["pass", "str(step)"])
def test_a_model_that_writes_its_weights_in_the_forward_pass_is_exact(last_line):
    script = f"""
import torch, baft_torch
torch.manual_seed(0)
model = torch.nn.Embedding(32, 8, max_norm=1.0)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with baft_torch.attach(model, optimizer, job="renorm") as ckpt:
    for step in range(ckpt.resume(), 20):
        model(torch.tensor([step])).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        ckpt.step()
        {last_line}
"""
    document = run_check([sys.executable, "-c", script], options=("--json", *ONE_KILL)).document
    assert (document["result"], document["causes"]) == ("exact", [])


@full
@pytest.mark.parametrize("is_in_time", [False, True])
def test_a_manual_update_must_precede_the_end_of_its_step(is_in_time):
    """The check seals each snapshot at once, which must not hide that a real run would drop it."""
    script = f"""
import torch, baft_torch
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
with baft_torch.attach(model, [], job="manual") as ckpt:
    for _ in range(ckpt.resume(), 20):
        model.zero_grad()
        model(torch.randn(4)).sum().backward()
        {"pass" if is_in_time else "ckpt.step()"}
        for parameter in model.parameters():
            parameter.data.add_(parameter.grad, alpha=-0.1)
        {"ckpt.step()" if is_in_time else "pass"}
"""
    document = run_check([sys.executable, "-c", script], options=("--json", *ONE_KILL)).document
    kinds = [cause["kind"] for cause in document["causes"]]
    assert (document["result"], "unfenced_update" in kinds) == (("exact", False) if is_in_time else ("mismatch", True))


@full
def test_an_unseeded_loop_with_workers_is_exact_in_all_epochs() -> None:
    document = assert_exact([*EPOCHS, "workers", "augments", "unseeded"], options=("--seed",))
    assert (document["kill_points"], document["compared_steps"]) == ([5, 7, 12], list(range(6, 19)))
    assert document["not_tested"] == document["warnings"] == document["not_compared_values"] == []


@full
@pytest.mark.parametrize("quirk", ["starts_over", "evaluates"])
def test_work_after_a_step_or_between_epochs_is_exact(quirk: str) -> None:
    assert_exact([*EPOCHS, quirk], options=())


@full
@pytest.mark.parametrize(
    ("quirks", "options", "result", "words"),
    [
        ("omits_average", ONE_KILL, "incomplete", "contents of the Average `holder.average`."),
        ("unseeded random_data", (*ONE_KILL, "--seed"), "mismatch", "set a seed in the script"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_faults_that_an_early_kill_hides(quirks: str, options: tuple[str, ...], result: str, words: str) -> None:
    checked = run_check([*EPOCHS, *quirks.split()], options=("--json", *options))
    assert checked.document.get("result") == result, checked.out + checked.err
    assert any(words in cause["text"] for cause in checked.document["causes"]), checked.out


@full
def test_a_manual_update_under_batches_is_exact():
    """baftd hooks the modules whose weights such a loop writes, which must not count as their state."""
    script = """
import torch, baft_torch
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 4))
with baft_torch.attach(model, [], job="manual") as ckpt:
    ckpt.resume()
    for _ in ckpt.batches(range(12), epochs=2):
        model.zero_grad()
        model(torch.randn(4)).square().sum().backward()
        for parameter in model.parameters():
            parameter.data.add_(parameter.grad, alpha=-0.1)
        ckpt.step()
"""
    assert_exact([sys.executable, "-c", script], options=ONE_KILL)
