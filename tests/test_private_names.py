"""The private names that an exact resume needs: the real releases have them, and a release without one is refused."""

from __future__ import annotations

import sys
from types import ModuleType

import pytest

from baft_client.adapter._private_names import MEGATRON_RNG, PRIVATE_NAMES, SEVERAL_LOADERS
from baft_client.adapter.release_checks import check_features, check_objects, missing_names, names_in, package_of
from baftd.errors import UsageError
from tests.support.releases import DIRECTORIES, entries_of, installed_release, remove_name, stand_in

PACKAGES = sorted({package_of(entry.module) for entries in PRIVATE_NAMES.values() for entry in entries})


@pytest.mark.parametrize(
    "package", [pytest.param(name, marks=[pytest.mark.slow] if name in DIRECTORIES else []) for name in PACKAGES]
)
def test_the_installed_release_has_every_name(package):
    release = installed_release(package)
    missing = [
        f"{entry.module}: {name}"
        for entry in entries_of(package)
        for name in missing_names(entry, release.source(entry.module), release.version)
    ]
    assert missing == []
    # If a class were renamed, no job would be checked for its feature.
    for feature, entries in PRIVATE_NAMES.items():
        if feature.startswith(f"{package}."):
            assert feature.rpartition(".")[2] in names_in(release.source(entries[0].module)), feature


@pytest.mark.slow
def test_only_the_feature_that_needs_a_name_is_refused(monkeypatch, tmp_path):
    remove_name(monkeypatch, tmp_path, "trl", "_buffered_inputs")
    subclass = stand_in("train", "MyTrainer", stand_in("trl.trainer.grpo_trainer", "GRPOTrainer"))
    expected = (
        r"trl [\d.]+ is not supported: trl\.trainer\.grpo_trainer has no _buffered_inputs, which an exact resume with "
        r"GRPOTrainer needs\. Install a version from 1\.20 to"
    )
    with pytest.raises(UsageError, match=expected):
        check_objects(None, subclass())
    check_objects(stand_in("trl.trainer.sft_trainer", "SFTTrainer")(), stand_in("train", "GRPOTrainer")())


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.2.50", "unknown"])
def test_a_release_from_before_a_name_is_not_refused(version, monkeypatch, tmp_path):
    package = remove_name(monkeypatch, tmp_path, "litdata", "_elastic_drop_first")
    loader = stand_in("litdata.streaming.dataloader", "StreamingDataLoader")()
    with pytest.raises(UsageError, match="has no _elastic_drop_first"):
        check_objects(loader)
    monkeypatch.setattr(package, "__version__", version)
    check_objects(loader)


@pytest.mark.slow
def test_a_module_that_has_moved_is_refused_unless_no_source_is_readable(monkeypatch, tmp_path):
    package = remove_name(monkeypatch, tmp_path, "megatron.core", "unrelated")
    (tmp_path / "megatron/core/tensor_parallel/random.py").unlink()
    with pytest.raises(UsageError, match="has no _CUDA_RNG_STATE_TRACKER"):
        check_features(MEGATRON_RNG)
    monkeypatch.setattr(package, "__file__", str(tmp_path / "archive.zip/megatron/core/__init__.py"))
    check_features(MEGATRON_RNG)


def test_a_comment_or_a_docstring_is_not_a_name(tmp_path):
    source = tmp_path / "module.py"
    source.write_text('def f(x):\n    "Replaces _old."\n    x._new = {"_key": 1, "_other": 2}  # was _older\n')
    assert {name for name in names_in(source) if name.startswith("_")} == {"_new", "_key", "_other"}


def test_lightning_is_checked_under_its_other_name(monkeypatch, tmp_path):
    package = ModuleType("pytorch_lightning")
    vars(package).update(__version__="2.6.0", __file__=str(tmp_path / "__init__.py"))
    (tmp_path / "__init__.py").touch()
    monkeypatch.setitem(sys.modules, "pytorch_lightning", package)
    monkeypatch.delitem(sys.modules, "lightning.pytorch", raising=False)
    with pytest.raises(UsageError, match=r"lightning 2\.6\.0 .* pytorch_lightning\.utilities\.combined_loader has no"):
        check_features(SEVERAL_LOADERS)
