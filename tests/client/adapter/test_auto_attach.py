"""Test how auto-attach tells trainings apart."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from baft_client.adapter.auto_attach.matching import TrainingRecord, can_resume, job_name, select_job
from baft_client.adapter.auto_attach.registry import Registry
from baft_client.adapter.auto_attach.signature import (
    Signature,
    digest_arguments,
    digest_contents,
    digest_values,
    make_signature,
)
from baftd.checkpoint.model.ids import is_job_name

SIGNATURE = Signature({"model": "m", "lr": "1"}, arguments="a", limit="l", data="d", weights="w", command="c")


def record(state: Any = "started", position: int | None = 0, run: str = "r", **changes: Any) -> TrainingRecord:
    return TrainingRecord(replace(SIGNATURE, **changes), position, run, ("attempt", 1, 1), state)


@pytest.mark.parametrize(
    ("training", "resumes_interrupted", "resumes_finished"),
    [
        (record(), True, True),
        (record(position=3, weights="unseeded"), True, True),
        (record(config={"model": "m", "lr": "1", "new_option": "x"}), True, True),
        (record(config={"model": "m", "lr": "2"}, run="later"), False, False),
        (record(data="other"), True, False),
        (record(data="other", position=1), False, False),
        (record(data="other", position=None), False, False),
        (record(limit="other"), False, False),
        (record(limit="other", run="later"), True, True),
        (record(arguments="other"), False, False),
        (record(arguments="other", run="later"), True, False),
    ],
)
def test_can_resume(training: TrainingRecord, resumes_interrupted: bool, resumes_finished: bool) -> None:
    training = replace(training, owner=("next attempt", 2, 2))
    assert can_resume(training, record("started")) == resumes_interrupted
    assert can_resume(training, record("finished")) == resumes_finished


def test_a_sweep_that_continues_after_a_failure_does_not_resume_the_failed_training() -> None:
    assert not can_resume(record(data="next dataset"), record("started"))


@pytest.mark.parametrize("name", ["output_dir", "default_root_dir"])
def test_another_output_directory_resumes_only_an_interrupted_job(name: str) -> None:
    def training(directory: str) -> TrainingRecord:
        signature = make_signature(model=[], hyperparameters={name: directory}, limit=1, data=[], weights=[], argv=[])
        return TrainingRecord(signature, 0, "r", (directory, 1, 1), "started")

    first, second = training("runs/brisk-river-7"), training("runs/calm-sun-8")
    assert can_resume(second, first)
    assert not can_resume(second, replace(first, state="finished"))


def test_select_job() -> None:
    stages = {1: record("finished"), 2: record(position=1, weights="trained")}
    assert select_job(record(weights="unseeded"), stages, set()) == 1
    assert select_job(record(weights="trained"), stages, set()) == 2
    assert select_job(record(command="b"), {1: record(), 2: record(command="b")}, set()) == 2
    assert select_job(record(position=2), stages, {1, 2}) == 3
    assert select_job(record(data="fold 2"), {1: record(), 2: record(position=1, data="fold 2")}, set()) == 2
    assert select_job(record(limit="other"), {1: record("new")}, set()) == 1
    assert select_job(record(limit="other"), {1: record("new")}, {1}) == 2


def test_select_job_after_an_operator_restart() -> None:
    other, edited = record(config={"lr": "2"}), record(config={"lr": "3"})
    assert select_job(edited, {1: record(), 2: other}, set(), awaited=2) == 2
    assert select_job(record(), {1: record(), 2: other}, set(), awaited=2) == 2, "job 1 was abandoned"
    assert select_job(record(), {1: record("finished"), 2: other}, set(), awaited=2) == 1
    assert select_job(edited, {1: record("finished")}, set(), awaited=1) == 2


def test_long_job_names_stay_valid_and_distinct() -> None:
    names = {job_name("x" * 63 + last, number) for last in "ab" for number in (1, 2, 100)}
    assert len(names) == 6
    assert all(map(is_job_name, names))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("out/2026-01-02_03-04-05", "out/2027-11-12_13-14-15"),
        ("out/2026-01-02/03-04-05/fold1", "out/2026-01-03/23-00-59/fold1"),
        ("out/2026-01-02T03:04:05.123456", "out/2026-01-03T13:14:15.000001"),
        ("run-20260102-030405", "run-20260103-131415"),
        ("run_20260102_0304", "run_20260103_1314"),
        ("runs/Jan02_03-04-05_host", "runs/Feb12_13-14-15_host"),
        ("/tmp/tmpab3_x9zq/model", "/tmp/tmp0k2jd8aa/model"),
        ("out/123456ab", "out/f00dbabe"),
        ("out/1b4e28ba-2fa1-11d2-883f-0016d3cca427", "out/6fa459ea-ee8a-3ca4-894e-db77e160355e"),
        ("slurm-1234567", "slurm-1234999"),
        (1767225600.25, 1767229999.5),
        ({"lr": 1, "num_workers": 2}, {"num_workers": 8, "lr": 1}),
    ],
)
def test_generated_and_operational_values_are_ignored(first: object, second: object) -> None:
    assert digest_values(first) == digest_values(second)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("out/fold1", "out/fold2"),
        ("out/2026-01-02_fold1", "out/2026-01-02_fold2"),
        ("out/20260102-1", "out/20260102-2"),
        ("lr_0.000123456", "lr_0.000123457"),
        (0.000123456789, 0.000123456788),
        (1234567890, 1234567891),
        (np.float32(0.1), np.float32(0.2)),
        (argparse.Namespace(beta=1), argparse.Namespace(beta=2)),
    ],
)
def test_meaningful_values_differ(first: object, second: object) -> None:
    assert digest_values(first) != digest_values(second)


def test_arguments() -> None:
    def digest(line: str) -> str:
        return digest_arguments(line.split())

    base = digest("a/train.py --fold 1 model.width=2")
    assert base == digest("b/train.py --resume_from_checkpoint c/5 --fold 1 --local-rank=0 model.width=2 --epochs 9")
    assert base == digest("train.py --fold 1 trainer.max_steps=5 model.width=2")
    assert base != digest("train.py --fold 2 model.width=2")
    assert base != digest("other.py --fold 1 model.width=2")
    assert digest("train.py --workers=2 first") != digest("train.py --workers=2 second")
    assert digest("train.py --do_train first.json") != digest("train.py --do_train second.json")


def test_signature_holds_no_values() -> None:
    hyperparameters = {"api_key": "hunter2"}
    signature = make_signature(model=[], hyperparameters=hyperparameters, limit=1, data=[], weights=[], argv=[])
    assert "api_key" in signature.config
    assert "hunter2" not in repr(signature)


class Dataset:
    def __init__(self, values: object) -> None:
        self.values, self.parent, self._reads = values, self, id(self)

    def __getitem__(self, index: int) -> None:
        raise AssertionError("sampling must not run the dataset's code")


@pytest.mark.parametrize("convert", [list, np.array, lambda rows: [{"x": np.array([row])} for row in rows]])
def test_contents_tell_folds_apart(convert: Any) -> None:
    folds = [Dataset(convert([row for row in range(5000) if row // 1000 != fold])) for fold in (0, 1, 2, 3, 4, 0)]
    digests = [digest_contents(fold) for fold in folds]
    assert len(set(digests)) == 5
    assert digests[0] == digests[-1]


def test_contents_after_a_dtype_are_sampled() -> None:
    first, second = (
        make_signature(model="m", hyperparameters={}, limit=1, data=[0, np.dtype("int32"), last], weights=[], argv=[])
        for last in (1, 2)
    )
    assert first.differences(second) == ["data"]
    written_by_0_3_0 = {
        "config": {"model": "187355b101e4"},
        "arguments": "e3b0c44298fc",
        "limit": "e79e418e4862",
        "data": "7cc82b0cf5fa",
        "weights": "e4f60d0aa6d7",
        "command": "e3b0c44298fc",
    }
    assert first.differences(type(first)(**written_by_0_3_0)) == []


@pytest.mark.parametrize("prefix", [[], [np.dtype("int32")]])
@pytest.mark.parametrize("is_readable", [True, False])
def test_a_signature_samples_the_data_once(prefix: list[object], is_readable: bool) -> None:
    class Value(int):
        reads = 0

        def __str__(self) -> str:
            self.reads += 1
            if not is_readable:
                raise ValueError("unresolved")
            return "value"

    data = [*prefix, value := Value(), 1]
    signature = make_signature(model="m", hyperparameters={}, limit=1, data=data, weights=[], argv=[])
    assert value.reads == 1
    assert signature.contents == digest_contents(data)


def test_contents_exclude_the_device_queue() -> None:
    sunk = Dataset([1, 2])
    vars(sunk)["__transfer_dataset__"] = Dataset(["a random name"])
    assert digest_contents(sunk) == digest_contents(Dataset([1, 2]))


def test_registry_skips_a_damaged_record(tmp_path: Path) -> None:
    registry = Registry(tmp_path / "state" / ".auto-attach" / "gpt")
    with registry.locked():
        registry.write(2, record())
    (registry.directory / "1.json").write_text('{"signature":')
    assert registry.read() == {2: record()}
