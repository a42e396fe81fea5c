"""Tell a deliberate launch of a job from an automatic restart. This module has no I/O.

A restart repeats the command, so it repeats `fresh=True` too, and it sees every edit that was made to the script in the
meantime. Neither should take effect. A restart count cannot decide that alone, because the first attempt may have
failed before it reached `resume()`. Each rank therefore reports the launchers that could restart it, and the job's
history records them. An attempt is a restart if one of those launchers has started an earlier attempt of the job.

The daemon that leads the restore decides, so all ranks act alike.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import Meta, Struct

__all__ = ["Launch", "LaunchRecord", "Launcher", "Origin", "find_origin", "next_record"]

Origin: TypeAlias = Literal["launch", "operator", "restart"]
"""Who has started an attempt: the user's command, `baftd restart` or a rollback, or a launcher after a failure."""

_Count: TypeAlias = Annotated[int, Meta(ge=0, le=2**63 - 1)]
_Id: TypeAlias = Annotated[str, Meta(pattern=r"^[0-9a-f]{0,32}\Z")]

_MAX_RECORDED = 6
"""The most launchers in a record. Where each node has its own, one surviving node among the first few is enough."""
_PREFIX = "v1 "


class Launcher(Struct, frozen=True, omit_defaults=True):
    """A program that restarts its command, such as one `baftd run` or one job of Slurm.

    Attributes:
        attempt: The number of its earlier attempts, or None if it does not count them all.
        revision: Changes when an operator makes it restart.
    """

    id: _Id
    attempt: _Count | None = None
    revision: _Id = ""


class Launch(Struct, frozen=True, omit_defaults=True):
    """How a rank was started.

    Attributes:
        launchers: The innermost comes first.
        stage: How often this process has resumed the job before, as a script that trains in stages does.
        may_repeat: False if the launchers show that this is their first attempt.
    """

    launchers: Annotated[tuple[Launcher, ...], Meta(max_length=8)] = ()
    stage: _Count = 0
    may_repeat: bool = False


class LaunchRecord(Struct, frozen=True, array_like=True):
    """How an attempt was started. It is stored, so a new field goes last and needs a default.

    Attributes:
        launch_epoch: The first fencing epoch of its launch.
        edit_epoch: The last fencing epoch that a user or an operator started. From it on, checkpoints have their edits.
        fresh_stage: The stage of the launch's last fresh start, or 0.
    """

    launchers: tuple[Launcher, ...]
    stage: _Count
    launch_epoch: _Count
    edit_epoch: _Count
    fresh_stage: _Count

    def to_text(self) -> str:
        """Encode as one line."""
        return _PREFIX + msgspec.json.encode(self).decode()

    @staticmethod
    def from_text(text: str) -> LaunchRecord | None:
        """Decode the result of `to_text`. Return None for anything else, which leaves the launch unknown."""
        if not text.startswith(_PREFIX):
            return None
        try:
            return msgspec.json.decode(text.removeprefix(_PREFIX), type=LaunchRecord)
        except msgspec.DecodeError:
            return None


def find_origin(launches: Iterable[Launch], previous: LaunchRecord | None, *, was_rolled_back: bool = False) -> Origin:
    """Return who has started an attempt, from its ranks' reports and the record of the attempt before it."""
    origins = {_find_rank_origin(launch, previous) for launch in launches} if previous is not None else set()
    if origins <= {"launch"}:
        return "launch"
    return "operator" if was_rolled_back or "operator" in origins else "restart"


def _find_rank_origin(launch: Launch, previous: LaunchRecord) -> Origin:
    if launch.stage > previous.stage:
        return "launch"
    recorded = {launcher.id: launcher for launcher in previous.launchers}
    for launcher in launch.launchers:
        if (earlier := recorded.get(launcher.id)) is None:
            continue
        if launcher.revision != earlier.revision:
            return "operator"
        if launcher.attempt is None or earlier.attempt is None or launcher.attempt > earlier.attempt:
            return "restart"
        return "launch"  # a further command in the same attempt, or in one allocation of Slurm
    return "launch"


def next_record(
    launches: Collection[Launch], previous: LaunchRecord | None, origin: Origin, epoch: int, *, is_fresh: bool
) -> LaunchRecord | None:
    """Return the record of the attempt that opens `epoch`, or None if nothing can restart it."""
    launchers = {launcher.id: launcher for launch in launches for launcher in launch.launchers}
    if not launchers:
        return None
    stage = max(launch.stage for launch in launches)
    launch_epoch = edit_epoch = epoch
    fresh_stage = 0
    if previous is not None and origin != "launch":
        launch_epoch, fresh_stage = previous.launch_epoch, previous.fresh_stage
        edit_epoch = previous.edit_epoch if origin == "restart" else epoch
    recorded = tuple(launchers.values())[:_MAX_RECORDED]
    return LaunchRecord(recorded, stage, launch_epoch, edit_epoch, stage if is_fresh else fresh_stage)
