"""Test that Transformers, PEFT and DCP load what baftd exports, and that a job resumes from what DCP saved."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from safetensors import safe_open

from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.zygote import Zygote
from tests.support.cli import Cli
from tests.support.framework_jobs import Jobs

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

PROGRAM = "tests.support.programs.export_job"


@pytest.fixture(scope="module")
def zygote(make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    with make_torch_zygote(PROGRAM) as running:
        yield running


@pytest.fixture
def jobs(zygote: Zygote, daemon: Daemon) -> Jobs:
    return Jobs(zygote, PROGRAM, daemon.dirs)


@pytest.fixture
def cli(daemon: Daemon, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Cli:
    return Cli(daemon.dirs, capsys, monkeypatch)


def run(jobs: Jobs, action: str, **options: Any) -> Any:
    return jobs.run(action=action, env={"HF_HUB_OFFLINE": "1"}, **options).check().reports[0]


def succeed(cli: Cli, *arguments: str) -> dict[str, Any]:
    code, document = cli.json(*arguments)
    assert code == 0, document
    return document


def export(cli: Cli, format_name: str, *arguments: str) -> dict[str, Any]:
    return succeed(cli, "restore", "--job", "gpt", "--to", "out", "--format", format_name, *arguments)


def keys_of(path: str) -> set[str]:
    with safe_open(path, "numpy") as file:
        return set(file.keys())


@pytest.mark.parametrize(
    ("kind", "wrap", "world"),
    [("gpt2", "ddp", 2), ("gpt2", "fsdp", 2), ("llama", "nested", 1), ("gpt2_tied_by_hand", "", 1)],
)
@pytest.mark.sample(1)
def test_from_pretrained_loads_every_weight(jobs: Jobs, cli: Cli, kind: str, wrap: str, world: int) -> None:
    trained = run(jobs, "train", kind=kind, wrap=wrap, world=world)
    assert trained["serialized"] == 1, "the config must not be serialized for each of the three snapshots"
    notes = export(cli, "huggingface", "--max-shard-size", "4 KB")["notes"]
    assert notes == (["1 tensors outside net are not exported: temperature."] if wrap == "nested" else [])
    loaded = run(jobs, "from_pretrained", path="out")
    assert loaded == {"weights": trained["weights"], "problems": [], "tied": kind == "gpt2", "max_new_tokens": 7}
    index = json.loads(Path("out/model.safetensors.index.json").read_text())["weight_map"]
    assert len(set(index.values())) > 1
    assert ("lm_head.weight" in index) == (kind != "gpt2")
    architectures = json.loads(Path("out/config.json").read_text())["architectures"]
    assert architectures == ["LlamaForCausalLM" if kind == "llama" else "GPT2LMHeadModel"]


@pytest.mark.full
def test_from_pretrained_loads_rounded_weights_in_their_dtype(jobs: Jobs, cli: Cli) -> None:
    run(jobs, "train", wrap="fsdp", world=2)
    export(cli, "huggingface")
    for dtype in ("bfloat16", "float16"):
        succeed(cli, "export", "--job", "gpt", "--to", dtype, "--format", "huggingface", "--dtype", dtype)
        assert run(jobs, "compare_rounded", exact="out", rounded=dtype) == {"dtype": f"torch.{dtype}", "equal": True}


@pytest.mark.full
def test_module_selects_one_of_several_models(jobs: Jobs, cli: Cli) -> None:
    trained = run(jobs, "train", wrap="distillation")
    code, _, error = cli("restore", "--job", "gpt", "--to", "out", "--format", "huggingface")
    assert (code, "2 Hugging Face models: 'net', 'teacher'" in error) == (2, True)
    export(cli, "huggingface", "--module", "net")
    assert run(jobs, "from_pretrained", path="out")["weights"] == trained["weights"]


@pytest.mark.parametrize(("lora", "wrap"), [("plain", "nested"), ("injected", "")])
@pytest.mark.sample(1)
def test_peft_loads_a_lora_adapter(jobs: Jobs, cli: Cli, lora: str, wrap: str) -> None:
    trained = run(jobs, "train", lora=lora, wrap=wrap)
    files = export(cli, "huggingface")["files"]
    assert [Path(file).name for file in files] == ["adapter_model.safetensors", "adapter_config.json"]
    assert run(jobs, "load_adapter", path="out")["logits"] == trained["logits"]
    assert keys_of("out/adapter_model.safetensors") == keys_of("resaved/adapter_model.safetensors")


@pytest.mark.full
def test_an_adapter_includes_everything_that_differs_from_the_base_model(jobs: Jobs, cli: Cli) -> None:
    """Use DoRA, `modules_to_save`, a resized vocabulary, an unfrozen base weight and a second adapter."""
    trained = run(jobs, "train", lora="extended")
    export(cli, "huggingface")
    assert run(jobs, "load_adapter", path="out", vocabulary=40)["logits"] == trained["logits"]
    assert not any("magnitude" in key for key in keys_of("out/second/adapter_model.safetensors"))


@pytest.mark.full
def test_an_adapter_includes_a_base_weight_that_was_unfrozen_during_training(jobs: Jobs, cli: Cli) -> None:
    trained = run(jobs, "train", lora="unfreezing")
    export(cli, "huggingface")
    assert run(jobs, "load_adapter", path="out")["logits"] == trained["logits"]


@pytest.mark.full
def test_a_merged_adapter_exports_as_a_full_model(jobs: Jobs, cli: Cli) -> None:
    trained = run(jobs, "train", lora="merged")
    export(cli, "huggingface")
    assert run(jobs, "from_pretrained", path="out")["weights"] == trained["weights"]


@pytest.mark.full
def test_an_adapter_inside_a_transformers_model_can_be_selected(jobs: Jobs, cli: Cli) -> None:
    run(jobs, "train", lora="inner")
    assert "--module model.layers.0.mlp" in cli("restore", "--job", "gpt", "--to", "out", "--format", "huggingface")[2]
    export(cli, "huggingface", "--module", "model.layers.0.mlp")
    assert keys_of("out/adapter_model.safetensors") == {f"base_model.model.up_proj.lora_{x}.weight" for x in "AB"}


@pytest.mark.full
def test_an_fsdp_job_exports_its_adapter(jobs: Jobs, cli: Cli) -> None:
    trained = run(jobs, "train", lora="plain", wrap="fsdp", world=2)
    export(cli, "huggingface")
    assert run(jobs, "load_adapter", path="out")["logits"] == trained["logits"]


@pytest.mark.parametrize(("saved_with", "loaded_with"), [("ddp", "fsdp"), ("fsdp", "ddp")])
@pytest.mark.sample(1)
def test_dcp_load_continues_training(
    jobs: Jobs, cli: Cli, monkeypatch: pytest.MonkeyPatch, saved_with: str, loaded_with: str
) -> None:
    trained = run(jobs, "train", wrap=saved_with, world=2)
    monkeypatch.setattr("baftd.convert.dcp.exporter._CHUNK_BYTES", 1500)
    export(cli, "dcp", "--max-shard-size", "20 KB")
    loaded = run(jobs, "dcp_load", path="out", wrap=loaded_with, world=2)
    assert loaded == {"step": 3, "weights": trained["weights"], "final": trained["final"], "other_keys": []}


@pytest.fixture(scope="module")
def saved(zygote: Zygote, tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, str]]:
    """Return the directories that two FSDP2 ranks saved with `dcp.save`, and the digests of their weights."""
    path, dirs = tmp_path_factory.mktemp("dcp"), RunDirs()
    try:
        return path, run(Jobs(zygote, PROGRAM, dirs), "dcp_save", path=str(path), world=2)
    finally:
        dirs.close()


@pytest.mark.parametrize(("layout", "wrap", "world"), [("nested", "fsdp", 2), ("flat", "ddp", 2), ("nested", "", 1)])
@pytest.mark.sample(1)
def test_a_job_resumes_from_dcp_save(
    jobs: Jobs, cli: Cli, saved: tuple[Path, dict[str, str]], layout: str, wrap: str, world: int
) -> None:
    path, reference = saved
    imported = succeed(cli, "import", str(path / layout), "--job", "gpt", "--extra", "lr=scheduler")
    assert any(note.startswith("Not imported: loader.") for note in imported["notes"]) == (layout == "nested")
    if wrap != "fsdp":
        assert "resume(reshard=True)" in jobs.run(action="resume", wrap=wrap, world=world, reshard=False).output
    resumed = run(jobs, "resume", wrap=wrap, world=world)
    assert (resumed["step"], resumed["weights"]) == (3, reference["weights"])
    if world == 2:  # one rank trains on other batches
        assert resumed["final"] == reference["final"]


@pytest.mark.full
def test_an_import_loads_through_the_storage_reader_and_its_successor_exports(
    jobs: Jobs, cli: Cli, saved: tuple[Path, dict[str, str]]
) -> None:
    path, reference = saved
    succeed(cli, "import", str(path / "nested"), "--job", "gpt", "--for", "dcp", "--step", "3")
    assert run(jobs, "resume_through_dcp", world=2) == {"step": 3, "loader": [0, 1, 2], "final": reference["final"]}
    export(cli, "dcp")
    assert run(jobs, "read_dcp", path="out") == {"weights": reference["final"], "last_epoch": 6}
    shutil.rmtree("out")
    assert export(cli, "huggingface")["notes"][0].startswith("The config is missing")
    shutil.copy("config/config.json", "out")
    loaded = run(jobs, "from_pretrained", path="out")
    assert (loaded["weights"], loaded["problems"], loaded["tied"]) == (reference["final"], [], True)


@pytest.mark.full
def test_unusual_tensors_survive_import_and_export(jobs: Jobs, cli: Cli) -> None:
    run(jobs, "save_unusual", path="saved")
    succeed(cli, "import", "saved-no-crc", "--job", "other")
    succeed(cli, "import", "saved", "--job", "gpt")
    export(cli, "dcp", "--weights-only")
    assert run(jobs, "load_unusual", path="out") == {"equal": True}
