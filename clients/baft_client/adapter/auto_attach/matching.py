"""Decide which job a training resumes. This module has no I/O."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping
from itertools import count
from typing import Literal

import msgspec

from baft_client.adapter.auto_attach.signature import Signature

__all__ = ["TrainingRecord", "can_resume", "job_name", "select_job"]

_MAX_JOB_LENGTH = 64


class TrainingRecord(msgspec.Struct, frozen=True):
    """A training that has claimed a job. Records are stored as JSON, so do not rename the fields.

    Attributes:
        signature: What the training looked like when it started.
        position: Number of trainings that its process started before it. None in a pool, where the order is arbitrary.
        run: ID of the `baftd run` that started it.
        owner: The attempt of that run, and the PID and start time of its process.
        state: "new" until it has trained a step.
        edited: Whether an operator has restarted the job, so that its checkpoints may have other signatures.
    """

    signature: Signature
    position: int | None
    run: str
    owner: tuple[str, int, int]
    state: Literal["new", "started", "finished"] = "new"
    edited: bool = False


def job_name(base: str, number: int) -> str:
    """Return the name of job `number`, counting from 1. A long name is shortened and stays unique."""
    if number == 1:
        return base
    suffix = f"-train{number}"
    if len(base + suffix) > _MAX_JOB_LENGTH:
        suffix = f"-{hashlib.sha256(base.encode()).hexdigest()[:8]}{suffix}"
    return base[: _MAX_JOB_LENGTH - len(suffix)] + suffix


def can_resume(training: TrainingRecord, saved: TrainingRecord) -> bool:
    """Return True if `training` is a restart of `saved`."""
    differences = training.signature.differences(saved.signature)
    if not differences:
        return True
    if training.signature.config_differences(saved.signature):
        return False
    if training.position is None or training.position != saved.position:
        return False
    allowed = set()
    # After a finished training, or a failed one in the same attempt, other data may be the next fold.
    if saved.state != "finished" and training.owner[0] != saved.owner[0]:
        allowed.add("data")
    if training.run != saved.run:  # someone may have edited the command
        allowed |= {"limit"} if saved.state == "finished" else {"limit", "arguments"}
    return allowed.issuperset(differences)


def _is_same_call(training: TrainingRecord, saved: TrainingRecord, number: int) -> bool:
    """Return True if `training` is where the command had `saved`, the training of job `number`, before an edit."""
    is_same_script = number == 1 or training.signature.arguments == saved.signature.arguments
    return training.position is not None and training.position == saved.position and is_same_script


def select_job(
    training: TrainingRecord, records: Mapping[int, TrainingRecord], in_use: Collection[int], awaited: int = 0
) -> int:
    """Return the number of the job that `training` resumes, or else the lowest number that holds no progress.

    Args:
        training: The training that is about to start.
        records: The earlier trainings, by job number.
        in_use: The jobs that other trainings of this attempt have claimed.
        awaited: The job that an operator's restart has interrupted. No new job starts ahead of it: a training that
            matches none gets this one, whose checkpoint refuses it unless it is the same call.
    """

    def distance(number: int) -> tuple[int, bool, bool, bool, int]:
        saved = records[number]
        return (
            len(training.signature.differences(saved.signature)),
            training.signature.command != saved.signature.command,
            training.signature.weights != saved.signature.weights,
            training.position != saved.position,
            number,
        )

    trained = {number for number, saved in records.items() if saved.state != "new"}
    matches = [number for number in trained if number not in in_use and can_resume(training, records[number])]
    if awaited in trained and awaited not in in_use and records[awaited].state == "started":
        is_earlier = any(records[one].state == "finished" for one in matches)  # each process has a position 0
        if not matches or (_is_same_call(training, records[awaited], awaited) and not is_earlier):
            return awaited
    if matches:
        return min(matches, key=distance)
    return next(number for number in count(1) if number not in trained and number not in in_use)
