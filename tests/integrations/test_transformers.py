"""Kill and resume the Hugging Face Trainer, and compare the result with an uninterrupted run without baftd."""

from __future__ import annotations

import errno
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, ClassVar

import pytest

from baftd.daemon.recovery import retry
from baftd.daemon.service import ServiceHooks
from baftd.run.auto_attach import AutoAttach
from scripts.harness.daemon import Daemon
from scripts.harness.zygote import Zygote
from tests.support.check import assert_exact
from tests.support.fakes.faulty_files import FaultyFiles
from tests.support.framework_jobs import Jobs
from tests.support.logs import unexpected_warnings
from tests.support.own_daemon import own_daemon
from tests.support.programs.unmodified_job import SCRIPTS
from tests.support.rollback import ABANDONED, roll_back
from tests.support.transformers_jobs import RESUME, VERSIONS, Trainers, parts_read, version_path

pytestmark = pytest.mark.slow

PROGRAM = "tests.support.programs.transformers_loads_job"
EVERY_STEPS = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2}
EVERY_EPOCH = {"eval_strategy": "epoch", "save_strategy": "epoch", "logging_strategy": "epoch"}
FULL = pytest.mark.full
RARELY = {"BAFTD_INTERVAL": "1000 steps"}
FSDP2 = {  # Trainer cannot save a full state dict on a CPU
    "fsdp": True,
    "fsdp_config": {"version": 2, "state_dict_type": "SHARDED_STATE_DICT", "sync_module_states": False},
}


@pytest.fixture(scope="module", params=VERSIONS)
def version(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def zygote(version: str, make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    with make_torch_zygote(PROGRAM, path=version_path(version)) as server:
        yield server


@pytest.fixture
def trainers(zygote: Zygote, daemon: Daemon, version: str) -> Trainers:
    return Trainers(Jobs(zygote, PROGRAM, daemon.dirs), version)


def test_resumes_in_the_middle_and_at_the_end_of_an_epoch(trainers: Trainers) -> None:
    run = trainers.check_resume([1, 4, 7])
    assert unexpected_warnings(run.output) == []


@pytest.mark.full
def test_resumes_on_two_ranks(trainers: Trainers) -> None:
    trainers.check_resume([4, 7], world=2, samples=56, args={"eval_strategy": "epoch"})


@pytest.mark.full
def test_resumes_with_fsdp2(trainers: Trainers) -> None:
    args = EVERY_EPOCH | FSDP2 | {"eval_strategy": "steps", "eval_steps": 2}
    trainers.check_resume([4, 6], "evaluate", world=2, samples=56, args=args, enable={"strict": True}, env=RARELY)


@pytest.mark.full
def test_refuses_fsdp1(trainers: Trainers) -> None:
    args = {"fsdp": True, "fsdp_config": {"version": 1, "sync_module_states": False}}
    assert "FSDP version 1" in trainers.finish(world=2, args=args)["error"]


@pytest.mark.full
def test_resumes_with_the_default_interval(trainers: Trainers) -> None:
    trainers.check_resume([6], env={"BAFTD_INTERVAL": "auto"})


def test_an_exception_saves_the_last_step(trainers: Trainers) -> None:
    assert "OutOfMemoryError" in trainers.run(fail_after=3, env=RARELY).output
    report = trainers.finish()
    assert (report["starts"], report["result"]) == ([3], trainers.reference())


@pytest.mark.full
def test_resumes_after_a_kill_that_does_not_wait_for_the_commit(trainers: Trainers) -> None:
    trainers.run(kill=2).check_killed()
    trainers.run(kill=10, commit=False).check_killed()
    report = trainers.finish()
    assert 2 <= report["starts"][0] <= 9
    assert report["result"] == trainers.reference()


@pytest.mark.full
@pytest.mark.parametrize(
    ("kills", "config"),
    [
        pytest.param([2, 4, 6], {"stream": True, "args": {"max_steps": 10}}, id="stream"),
        pytest.param(
            [7], {"args": {"train_sampling_strategy": "group_by_length"}}, id="global-rng-sampler", marks=FULL
        ),
        pytest.param([7], {"args": {"dataloader_num_workers": 1}}, id="workers"),
        pytest.param(
            [7],
            {"collator": "plain", "enable": {"replay_data": False}, "args": {"dataloader_num_workers": 1}},
            id="workers-without-replay",
            marks=FULL,
        ),
        pytest.param(
            [4, 6],
            {
                "collator": "plain",
                "args": {"dataloader_num_workers": 1, "dataloader_persistent_workers": True, "eval_strategy": "epoch"},
            },
            id="persistent-workers",
            marks=FULL,
        ),
        pytest.param(
            [3, 7], {"collator": "seeded", "model_init": True}, id="seeded-collator-and-model-init", marks=FULL
        ),
        pytest.param([2, 5], {"end_epoch": 2}, id="epoch-ended-by-callback"),
        pytest.param([2, 4, 6], {"annealing": True}, id="attributes-of-the-model"),
        pytest.param([5], {"scaler": True}, id="grad-scaler", marks=FULL),
        pytest.param(
            [6],
            {"trainer": "small_memory", "args": {"auto_find_batch_size": True, "per_device_train_batch_size": 5}},
            id="auto-find-batch-size",
        ),
    ],
)
def test_resumes_exactly(trainers: Trainers, kills: list[int], config: dict[str, Any]) -> None:
    run = trainers.check_resume(kills, **config)
    assert "not reproduce" not in run.output


@pytest.mark.full
@pytest.mark.parametrize("kill_in", [pytest.param("step", marks=FULL), "evaluate", pytest.param("save", marks=FULL)])
def test_completes_the_evaluation_and_save_of_the_resumed_step(trainers: Trainers, kill_in: str) -> None:
    # With a long interval, the only snapshot is the one forced at the kill, after part of the step's work.
    args = EVERY_STEPS | {
        "save_total_limit": 2, "load_best_model_at_end": True, "eval_on_start": True,
        "lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": {"patience": 0, "threshold": 0.5},
    }  # fmt: skip
    run = trainers.check_resume([6], kill_in, env=RARELY, args=args, patience=4)
    assert run.reports[0]["result"]["step"] == 10  # stopped early


@pytest.mark.full
def test_resumes_a_subclass_with_peft_whose_optimizer_swaps_weights(trainers: Trainers) -> None:
    config: Any = {"trainer": "custom", "lora": True, "args": EVERY_STEPS}
    run = trainers.check_resume([4, 7], **config, env={"BAFTD_INTERVAL": "5 steps"})
    assert "torn" not in run.output  # `strict` would also raise when a loaded machine has no free slot
    again = trainers.run(**config).check()
    assert "no steps remain" in again.output
    assert "fresh=True" not in again.output, "an auto-attached script cannot pass it"
    assert again.reports[0]["result"] == trainers.reference(**config)


@pytest.mark.full
@pytest.mark.parametrize("world", [1, pytest.param(2, marks=FULL)])
def test_saves_what_a_subclass_adds_and_only_the_models_that_change(trainers: Trainers, world: int) -> None:
    run = trainers.check_resume([1, 6], trainer="distilling", world=world, samples=28 * world)
    assert run.reports[0]["models"] == ["trainer.average"]
    assert not any(event in run.output for event in ("unsaved_state", "state_not_loaded", "torn"))


@pytest.mark.full
def test_a_model_that_the_trainer_restores_may_change_before_the_update(trainers: Trainers) -> None:
    """Its first change may cost the snapshot that is being copied, but no later one."""
    run = trainers.check_resume([1, 6], trainer="restoring")
    assert run.reports[0]["models"] == ["trainer.average"]


@pytest.mark.full
def test_warns_if_the_checkpoint_lacks_a_model_that_the_trainer_restores(trainers: Trainers) -> None:
    trainers.run(trainer="distilling", kill=1).check_killed()
    assert "the resumed checkpoint lacks trainer.average" in trainers.run(trainer="restoring").check().output


@pytest.mark.full
def test_saves_a_model_in_extra(trainers: Trainers) -> None:
    run = trainers.check_resume([6], trainer="distilling", enable={"teacher": True})
    assert run.reports[0]["models"] == ["teacher", "trainer.average"]


@pytest.mark.full
def test_completes_the_end_of_an_epoch(trainers: Trainers) -> None:
    trainers.check_resume([4, 12], args=EVERY_EPOCH)


@pytest.mark.full
def test_a_finished_job_is_not_trained_again_and_can_be_extended(trainers: Trainers) -> None:
    args = EVERY_STEPS | {"lr_scheduler_type": "constant", "load_best_model_at_end": True}
    first = trainers.finish(args=args | {"max_steps": 6}, env=RARELY)
    again = trainers.finish(args=args | {"max_steps": 6})
    assert first["result"]["best"] != "checkpoint-6"
    assert (again["steps"], again["result"]) == ([], first["result"])
    assert trainers.finish(args=args | {"max_steps": 2})["steps"] == []
    extended = trainers.finish(args=args | {"max_steps": 10})
    assert extended["steps"] == [7, 8, 9, 10]
    assert extended["result"] == trainers.reference(args=args | {"max_steps": 10})


@pytest.mark.full
def test_each_completed_train_call_is_a_job_of_its_own(trainers: Trainers) -> None:
    trainers.run(calls=2, kill=5, kill_call=2).check_killed()
    report = trainers.finish(calls=2)
    assert report["starts"] == [12, 5]
    assert report["result"] == trainers.reference(calls=2)


@pytest.mark.full
def test_train_continues_after_a_keyboard_interrupt(trainers: Trainers) -> None:
    report = trainers.finish(interrupt=6, enable={"fresh": True})
    assert report["starts"] == [0, 6]
    assert report["result"] == trainers.reference()


@pytest.mark.full
@pytest.mark.timeout(900)
def test_baftd_check_says_exact(tmp_path: Path) -> None:
    command = [sys.executable, SCRIPTS / "transformers_script.py"]
    assert_exact(command, options=("--steps", "8", "--auto-attach"), cwd=tmp_path)


@pytest.mark.full
def test_pins_a_checkpoint_from_a_callback(trainers: Trainers) -> None:
    assert Path(trainers.finish(args=EVERY_EPOCH, pin=8)["pinned"]).is_dir()


class TestTrainerCheckpoints:
    CONFIG: ClassVar[Any] = {"collator": "plain", "args": {"save_strategy": "steps", "save_steps": 3}}

    @pytest.mark.full
    def test_a_new_job_continues_from_one(self, trainers: Trainers) -> None:
        trainers.run(**self.CONFIG, job=None, kill=7, commit=False).check_killed()
        request = {"resume_from_checkpoint": str(trainers.output / "checkpoint-6")}
        trainers.run(**self.CONFIG, train=request, kill=7).check_killed()
        run = trainers.run(**self.CONFIG, train=request).check()
        assert run.reports[0]["starts"] == [7]
        assert "trainer_checkpoint_ignored" in run.output
        assert run.reports[0]["result"]["weights"] == trainers.reference(**self.CONFIG)["weights"]

    def test_a_newer_one_wins(self, trainers: Trainers) -> None:
        trainers.run(**self.CONFIG, kill=2).check_killed()
        trainers.run(**self.CONFIG, job=None, kill=7, commit=False).check_killed()
        (trainers.output / "checkpoint-9").mkdir()
        run = trainers.run(**self.CONFIG, train={"resume_from_checkpoint": True}).check()
        assert "which is newer than baftd's step 2" in run.output
        assert "`extra`" not in run.output, "the script has none"
        report = run.reports[0]
        assert report["starts"] == [6]
        assert report["result"]["weights"] == trainers.reference(**self.CONFIG)["weights"]

    @pytest.mark.full
    def test_an_incomplete_one_needs_a_snapshot(self, trainers: Trainers) -> None:
        (trainers.output / "checkpoint-3").mkdir(parents=True)
        request = {"resume_from_checkpoint": str(trainers.output / "checkpoint-3")}
        assert "missing or incomplete" in trainers.finish(**self.CONFIG, train=request)["error"]
        trainers.run(**self.CONFIG, kill=3).check_killed()
        assert trainers.finish(**self.CONFIG, train=request)["result"] == trainers.reference(**self.CONFIG)

    @pytest.mark.parametrize(
        "end", [pytest.param({"kill": 7, "commit": False}, marks=FULL), {}], ids=["killed", "finished"]
    )
    def test_a_rollback_holds_against_a_newer_one(self, trainers: Trainers, daemon: Daemon, end: Any) -> None:
        trainers.run(**self.CONFIG, kill=2).check_killed()
        trainers.run(**self.CONFIG, job=None, **end)
        roll_back(daemon, "gpt", 2)
        run = trainers.run(**self.CONFIG, train={"resume_from_checkpoint": True}).check()
        assert run.reports[0]["starts"] == [2]
        assert run.reports[0]["result"] == trainers.reference(**self.CONFIG)
        assert ABANDONED in run.output
        assert not parts_read(run)


class TestDeferredLoads:
    """Trainer saves every third step, so its newest checkpoint is that of step 6."""

    CONFIG: ClassVar[Any] = TestTrainerCheckpoints.CONFIG
    DDP: ClassVar[Any] = {"world": 2, "samples": 56}
    FSDP: ClassVar[Any] = DDP | {"args": CONFIG["args"] | FSDP2}
    ALL: ClassVar[set[str]] = {"weights", "optimizer"}

    @pytest.mark.sample("newest-frozen", "newest-overrides-load")
    @pytest.mark.parametrize(
        ("changes", "reads"),
        [
            pytest.param({"variant": "frozen"}, set(), id="frozen"),
            pytest.param({"model_init": True, "scaler": True}, set(), id="model-init-and-scaler"),
            pytest.param(DDP, set(), id="ddp"),
            pytest.param(DDP | {"variant": "unshared_directory"}, set(), id="unshared-directory"),
            pytest.param(FSDP, set(), id="fsdp"),
            pytest.param(FSDP | {"variant": "module_hook"}, {"weights"}, id="fsdp-hook-on-one-rank"),
            pytest.param({"lora": True}, {"weights"}, id="lora"),
            pytest.param({"variant": "overrides_set_up"}, {"weights"}, id="overrides-set-up"),
            pytest.param({"variant": "loads_by_itself"}, {"weights"}, id="loads-by-itself"),
            pytest.param({"variant": "optimizer_hook"}, ALL, id="optimizer-hook"),
            pytest.param({"variant": "overrides_load"}, ALL, id="overrides-load"),
            pytest.param({"variant": "patched_class"}, ALL, id="patched-class"),
            pytest.param({"variant": "patched_instance"}, ALL, id="patched-instance"),
            pytest.param({"missing_name": ["transformers", "_wrap_model"]}, ALL, id="renamed-method"),
        ],
    )
    def test_reads_only_what_may_not_be_covered(self, trainers: Trainers, changes: Any, reads: set[str]) -> None:
        config = self.CONFIG | changes
        trainers.run(**config, kill=7).check_killed()
        run = trainers.check_restart(7, reads, **config)
        assert run.reports[0]["result"] == trainers.reference(**config)

    @pytest.mark.parametrize(("intact", "start", "reads"), [(7, 7, set()), (2, 6, ALL)], ids=["newer", "older"])
    @pytest.mark.parametrize(
        "changes",
        [
            pytest.param({}, id="plain"),
            pytest.param({"scaler": True}, id="scaler", marks=FULL),
            pytest.param(FSDP, id="fsdp", marks=FULL),
        ],
    )
    def test_chooses_by_the_intact_step(
        self, trainers: Trainers, daemon: Daemon, changes: Any, intact: int, start: int, reads: set[str]
    ) -> None:
        trainers.fall_back(daemon, intact, **self.CONFIG | changes)
        assert "passed_over" in trainers.check_restart(start, reads, **self.CONFIG | changes).output

    @pytest.mark.full
    @pytest.mark.parametrize("changes", [{"lora": True}, DDP, FSDP], ids=["lora", "ddp", "fsdp"])
    def test_a_new_job_saves_what_it_has_loaded_late(self, trainers: Trainers, version: str, changes: Any) -> None:
        if version != "newest" and changes is self.DDP:
            pytest.skip("this release cannot load its optimizer on several CPU ranks")
        config = self.CONFIG | changes
        trainers.run(**config, job=None, kill=7, commit=False).check_killed()
        assert parts_read(trainers.run(**config, train=RESUME, kill=7).check_killed()) == self.ALL
        trainers.check_restart(7, {"weights"} if "lora" in changes else set(), **config)

    @pytest.mark.full
    @pytest.mark.parametrize("variant", ["plain", "cannot_attach"])
    def test_auto_attach_loads_only_if_it_cannot_attach(self, trainers: Trainers, daemon: Daemon, variant: str) -> None:
        auto = AutoAttach("gpt", daemon.dirs.base / "records")
        config = self.CONFIG | {"job": None, "variant": variant}
        accepted = {"BAFTD_ACCEPT": "not_attached"} if variant == "cannot_attach" else {}
        assert "OutOfMemoryError" in trainers.run(**config, env=auto.environment(accepted), fail_after=7).output
        run = trainers.run(**config, env=auto.environment(accepted), train=RESUME).check()
        expected = ([7], set()) if variant == "plain" else ([6], self.ALL)
        assert (run.reports[0]["starts"], parts_read(run)) == expected
        assert run.reports[0]["result"]["weights"] == trainers.reference(**self.CONFIG)["weights"]

    @pytest.mark.full
    def test_an_unavailable_step_is_not_replaced(self, trainers: Trainers, daemon: Daemon, monkeypatch: Any) -> None:
        class UnreadableShards(FaultyFiles):
            def open(self, path: str, flags: int, mode: int = 0o666) -> int:
                if path.endswith(".safetensors"):
                    raise OSError(errno.EIO, "Input/output error", path)
                return super().open(path, flags, mode)

        trainers.finish(**self.CONFIG, stop=7)
        daemon.terminate()
        monkeypatch.setattr(retry, "RETRY_TIMEOUT", 0.1)
        settings = daemon.dirs.settings(durable_dir=str(daemon.dirs.durable))
        with own_daemon(settings, ServiceHooks(storage_ops=UnreadableShards())):
            run = trainers.run(**self.CONFIG, train=RESUME)
        assert "TryAgain" in run.output
        assert (run.reports, parts_read(run)) == ([None], set())

    @pytest.mark.full
    def test_a_distributed_load_is_not_an_update(self, trainers: Trainers) -> None:
        config = self.CONFIG | self.FSDP
        trainers.finish(**config, job=None)
        trainers.check_restart(12, self.ALL, **config, enable={"strict": True})

    @pytest.mark.full
    def test_refuses_ranks_that_would_choose_differently(self, trainers: Trainers, daemon: Daemon) -> None:
        config = self.CONFIG | self.DDP
        trainers.fall_back(daemon, 2, **config)
        for report in trainers.run(**config, variant="unshared_directory", train=RESUME).check().reports:
            assert report["steps"] == []
            assert "initial_step" in report["error"]

    @pytest.mark.full
    def test_does_not_read_newer_weights_without_an_optimizer(self, trainers: Trainers, daemon: Daemon) -> None:
        config = self.CONFIG | {"args": self.CONFIG["args"] | {"save_only_model": True}}
        trainers.fall_back(daemon, 2, **config)
        trainers.check_restart(2, set(), **config)

    @pytest.mark.full
    @pytest.mark.parametrize("fresh", [False, True])
    def test_a_failed_load_trains_and_loses_nothing(self, trainers: Trainers, daemon: Daemon, fresh: bool) -> None:
        trainers.fall_back(daemon, 2, **self.CONFIG)
        (trainers.output / "checkpoint-6" / "model.safetensors").write_bytes(b"")
        run = trainers.run(**self.CONFIG, train=RESUME, enable={"fresh": fresh})
        assert run.codes == [1]
        assert "SafetensorError" in run.output
        report = trainers.finish(**self.CONFIG)
        assert (report["starts"], report["result"]) == ([2], trainers.reference(**self.CONFIG))

    @pytest.mark.full
    @pytest.mark.parametrize("intact", [2, 7])
    def test_keeps_an_edited_rate_with_either_checkpoint(self, trainers: Trainers, daemon: Daemon, intact: int) -> None:
        args = self.CONFIG["args"] | {"lr_scheduler_type": "constant"}
        trainers.fall_back(daemon, intact, args=args)
        report = trainers.finish(args=args | {"learning_rate": 0.002}, train=RESUME)
        assert report["result"]["history"][-2]["learning_rate"] == 0.002


@pytest.mark.full
def test_an_edited_schedule_needs_a_step_to_apply_to(trainers: Trainers) -> None:
    edited = {"max_steps": 8, "learning_rate": 0.002, "logging_steps": 1}
    trainers.finish(args={"max_steps": 4})
    assert "another job name" in trainers.finish(args=edited | {"max_steps": 4})["error"]
    history = trainers.finish(args=edited)["result"]["history"]
    expected = trainers.reference(args=edited)["history"]
    assert [each["learning_rate"] for each in history[-5:-1]] == [each["learning_rate"] for each in expected[-5:-1]]


@pytest.mark.full
def test_a_changed_batch_size_needs_ignore_data_skip(trainers: Trainers) -> None:
    trainers.run(kill=6).check_killed()
    args = {"per_device_train_batch_size": 2}
    assert "global_batch_size was 8 and is now 4" in trainers.finish(args=args)["error"]
    assert trainers.finish(args=args | {"ignore_data_skip": True})["steps"] == list(range(7, 22))


@pytest.mark.full
def test_keeps_the_newest_entries_of_a_long_log_history(trainers: Trainers) -> None:
    trainers.run(log_entries=8000, kill=6).check_killed()
    run = trainers.run(log_entries=8000).check()
    history, expected = run.reports[0]["result"]["history"], trainers.reference(log_entries=8000)["history"]
    assert 4000 < len(history) < 8000
    assert history == expected[-len(history) :]
    assert "[log_history_truncated]" in run.output


@pytest.mark.full
def test_warns_if_the_data_has_changed(trainers: Trainers) -> None:
    trainers.run(kill=6).check_killed()
    assert "did not reproduce" in trainers.run(data_seed=5).check().output


@pytest.mark.full
def test_reshards_with_the_same_global_batch_size(trainers: Trainers) -> None:
    args = {"eval_strategy": "epoch", "logging_steps": 1}
    trainers.run(world=2, samples=56, args=args, kill=6).check_killed()
    report = trainers.finish(samples=56, args=args | {"gradient_accumulation_steps": 4}, enable={"reshard": True})
    assert report["steps"] == list(range(7, 13))
    assert [entry["step"] for entry in report["result"]["history"] if "eval_loss" in entry] == [4, 8, 12]


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"train": {"trial": {"learning_rate": 0.1}}}, "hyperparameter search"),
        ({"args": {"optim": "galore_adamw_layerwise"}}, "during the backward pass"),
        ({"trainer": "custom_loop"}, "replaces Trainer's training loop"),
        ({"enable": {"extra": {"trainer.state": {}}}}, "reserved names"),
        (
            {
                "args": {"dataloader_persistent_workers": True, "dataloader_num_workers": 1},
                "missing_name": ["transformers", "_eval_dataloaders"],
            },
            "has no _eval_dataloaders",
        ),
        ({"trainer": "custom_loop", "missing_name": ["transformers", "_save_rng_state"]}, "has no _save_rng_state"),
    ],
)
def test_refuses_before_the_first_step(trainers: Trainers, config: dict[str, Any], message: str) -> None:
    report = trainers.finish(**config)
    assert message in report["error"]
    assert report["steps"] == []
