"""Decide what a trainer's warning means for the verdict. Warnings that are not listed here do not affect it."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

__all__ = ["RESUME_WARNINGS", "Effect", "Meaning"]


class Effect(Enum):
    """What a warning says about a resume."""

    DIFFERS = auto()
    """A resume would differ, possibly at a step or in an object that the check does not compare."""
    DIFFERS_UNLESS_COMPARED = auto()
    """From a restart, it concerns the steps that follow, and the comparison settles it. Otherwise it is `DIFFERS`."""
    DIFFERS_UNLESS_LOADED = auto()
    """The state has a new structure. A restart after the warning shows whether the script rebuilds it."""
    UNKNOWN = auto()
    """baftd cannot tell whether there is further state. The verdict lists this as not tested."""


class Meaning(NamedTuple):
    """The effect of a warning, and the `Cause.kind` under which it is reported."""

    effect: Effect
    kind: str


RESUME_WARNINGS = {
    "unsaved_state": Meaning(Effect.DIFFERS, "unsaved_state"),
    "scheduler_not_saved": Meaning(Effect.DIFFERS, "unsaved_state"),
    "schedule_starts_over": Meaning(Effect.DIFFERS, "schedule"),
    "state_not_loaded": Meaning(Effect.DIFFERS, "unsaved_state"),
    "begins_anew": Meaning(Effect.DIFFERS, "unsaved_state"),
    "extra_not_restorable": Meaning(Effect.DIFFERS, "saved_value"),
    "changed_after_save": Meaning(Effect.DIFFERS, "saved_value"),
    "late_write": Meaning(Effect.DIFFERS, "saved_value"),
    "rng_used_after_step": Meaning(Effect.DIFFERS, "rng"),
    "loader_not_saved": Meaning(Effect.DIFFERS, "data_position"),
    "unseeded_split": Meaning(Effect.DIFFERS, "data_position"),
    "other_samples": Meaning(Effect.DIFFERS, "data_position"),
    "dataloader_not_resumable": Meaning(Effect.DIFFERS, "data_position"),
    "dataset_started": Meaning(Effect.DIFFERS, "data_position"),
    "epoch_not_finished": Meaning(Effect.DIFFERS, "epoch_loop"),
    "epoch_loop_not_resumable": Meaning(Effect.DIFFERS, "epoch_loop"),
    "epoch_start_repeated": Meaning(Effect.DIFFERS, "epoch_loop"),
    "empty_epoch": Meaning(Effect.DIFFERS, "epoch_loop"),
    "template_differs": Meaning(Effect.DIFFERS, "structure_changed"),
    "cannot_resume": Meaning(Effect.DIFFERS, "restart_failed"),
    "dataloader_inexact": Meaning(Effect.DIFFERS_UNLESS_COMPARED, "data_position"),
    "resumed_at_epoch_end": Meaning(Effect.DIFFERS_UNLESS_COMPARED, "data_position"),
    "other_batches": Meaning(Effect.DIFFERS_UNLESS_COMPARED, "data_position"),
    "other_data": Meaning(Effect.DIFFERS_UNLESS_COMPARED, "data_position"),
    "batches_skipped": Meaning(Effect.DIFFERS_UNLESS_COMPARED, "data_position"),
    "other_draws": Meaning(Effect.DIFFERS_UNLESS_COMPARED, "rng"),
    "random_numbers": Meaning(Effect.DIFFERS_UNLESS_COMPARED, "rng"),
    "random_operators": Meaning(Effect.DIFFERS_UNLESS_COMPARED, "rng"),
    "structure_changed": Meaning(Effect.DIFFERS_UNLESS_LOADED, "structure_changed"),
    "parameters_changed": Meaning(Effect.DIFFERS_UNLESS_LOADED, "structure_changed"),
    "dataloader_unverified": Meaning(Effect.UNKNOWN, "data_position"),
    "state_not_saved": Meaning(Effect.UNKNOWN, "unsaved_state"),
    "state_not_checked": Meaning(Effect.UNKNOWN, "unsaved_state"),
}
