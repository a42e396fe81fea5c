"""Run each check of the MindSpore programs in `tests.support` in its own process, with a daemon."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from scripts.harness.daemon import ROOT, Daemon
from tests.support.rank_launch import Launcher

pytestmark = pytest.mark.slow

PROGRAMS = (
    "mindspore_checks", "mindspore_train_checks", "mindspore_data_checks", "mindspore_state_checks",
    "mindspore_callback_checks", "mindspore_order_checks", "mindspore_stop_checks", "mindspore_spike_checks",
    "mindspore_position_checks", "mindspore_policy_checks", "mindspore_seed_checks",
)  # fmt: skip
MATRIX = (pytest.mark.full, pytest.mark.timeout(700))
"""The marks of a check that restarts dozens of times."""
FURTHER_CASES = {
    "newer_optimizers_have_other_names_for_the_same",
    "own_optimizers_need_no_particular_counter",
    "an_imported_checkpoint_may_have_weights_alone_and_more_than_the_job",
    "train_may_be_called_several_times",
    "what_other_callbacks_do_is_neither_lost_nor_done_twice",
    "random_operations_on_data_that_is_read_again_draw_the_same_numbers",
    "a_compiled_cell_may_use_all_that_its_optimizers_have",
    "sink_mode_resumes_the_data_and_checkpoint_interval_after_build",
    "model_train_restarts_after_every_batch",
    "an_early_stop_does_not_shift_later_calls",
    "batches_restart_after_every_step",
    "prefetched_batches_are_not_lost",
    "import_resumes_after_the_last_batch",
    "optimizer_state_in_plain_lists",
    "wrapped_optimizers",
    "schedulers_in_extra",
    "a_changed_learning_rate",
    "the_callback_keeps_a_longer_rate_table",
    "the_gate_passes_any_arguments",
    "lazy_parameters_train_and_resume_as_without_baftd",
    "shared_memory_is_restored",
    "generators_of_cells_continue",
    "a_script_that_asks_for_the_remaining_epochs_is_refused",
    "the_state_of_callbacks",
    "epochs_of_uneven_length",
    "an_indexed_source_rereads_only_three_batches",
    "repeat_is_not_read_again",
    "a_call_on_other_data_is_forgotten",
    "an_augmented_repeat_is_not_read_again",
    "one_call_per_epoch_reads_each_epoch_once",
    "a_slow_replay_is_predicted_and_shown",
    "a_stop_that_answers_a_signal_does_not_hold",
    "a_run_continues_exactly_after_its_own_handler",
    "a_skip_is_added_to_an_existing_job",
    "iterate_refuses_misuse",
    "a_replay_leaves_the_generator_of_the_loop_alone",
    "flaws",
    "a_seed_that_a_callback_sets_stays",
    "eager_transforms_leave_the_order_of_a_subset_alone",
    "a_filtered_split_keeps_its_length",
    "a_weighted_sampler_that_cannot_be_repeated_is_reported",
    "the_real_device_queue_gets_the_seed",
    "splits_of_all_sources_stay_the_same",
    "a_split_leaves_an_inner_dataset_reshuffling",
}
"""Checks that run only with --full, because a cheaper one covers their mechanism."""


def marks(name: str) -> tuple[pytest.MarkDecorator, ...]:
    if name.endswith("_matrix"):
        return MATRIX
    return (pytest.mark.full,) if name in FURTHER_CASES else ()


CHECKS = [
    pytest.param(program, name, id=name, marks=marks(name))
    for program in PROGRAMS
    for name in re.findall(
        r"^def check_(\w+)", (ROOT / f"tests/support/programs/{program}.py").read_text(), re.MULTILINE
    )
]


@pytest.mark.parametrize(("program", "name"), CHECKS)
def test_check(program: str, name: str, daemon: Daemon, launcher: Launcher, tmp_path: Path) -> None:
    timeout = 600 if name.endswith("_matrix") else 240
    launcher.run(name, 1, 1, tmp_path, env=daemon.environ(), program=program, timeout=timeout).check()
