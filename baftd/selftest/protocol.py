"""The JSON documents that the runner exchanges with a trainer process."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

__all__ = ["JOB", "Measurements", "Platform", "Restore", "Round", "RoundKind", "Task", "TrainerReport", "Trial"]

JOB = "selftest"

RoundKind = Literal["audit", "overlap", "windows", "barrier", "staging"]
"""The kinds of training rounds:

- audit: every snapshot is compared with a blocking copy. The other kinds never synchronize with the device.
- overlap: the forward pass is long enough to hide the copy, and the host runs ahead of the device.
- windows: as overlap, with `ckpt.window()` gaps.
- barrier: the update directly follows the step boundary, so it is launched while the copy is in flight.
- staging: as barrier, with a copy plan that uses all of `device_staging`.
"""


class Task(Struct, kw_only=True):
    """The work of one trainer process."""

    device: str
    """One of "cpu", "cuda" and "npu", or "auto" for the best available."""
    mode: str
    """The framework's execution mode: "eager", "pynative" or "graph"."""
    nbytes: int
    steps: int
    """Snapshots per round."""
    rounds: list[RoundKind]
    """Each round restores the previous one's checkpoint into a new model. If empty, the process only restores."""
    fresh: bool
    """Whether this is the job's first process."""
    commit_timeout: float
    trial: bool = False
    """Run a `Trial` instead of rounds."""
    workload: tuple[int, int] | None = None
    """The `Workload` of an earlier process, so that their times can be compared. If None, one is calibrated."""


class Platform(Struct, kw_only=True):
    """The device and software that a trainer uses."""

    device: str
    device_name: str
    versions: dict[str, str]


class Restore(Struct, kw_only=True):
    """The result of restoring a checkpoint and comparing it with the reference."""

    step: int
    mismatches: list[str]


class Measurements(Struct, kw_only=True):
    """The cost of a round's snapshots."""

    bytes_per_second: float
    overlap: float
    """Share of the bytes that were copied without holding back the update."""
    in_windows: float
    """Share of the bytes that were copied in windows."""
    stall_seconds: float
    """Training time lost per snapshot."""


class Round(Struct, kw_only=True):
    """The result of one training round."""

    kind: RoundKind
    mode: str
    steps: int = 0
    snapshots: int = 0
    """Number of snapshots that the daemon committed."""
    audits: int = 0
    last_committed: int = 0
    host_ahead: int | None = None
    """Number of step boundaries at which the device was still busy, or None if the framework cannot tell."""
    host_memory: str = ""
    """See `DeviceCounters.host_memory`."""
    gate: str = ""
    """See `Timings.gate`."""
    staged_bytes: int = 0
    """Bytes per snapshot that went through device memory. Only the staging round reports them."""
    measurements: Measurements | None = None
    failures: list[str] = []
    warnings: list[str] = []
    """Warnings that the client logged."""
    restore: Restore | None = None
    """The restore of this round's last checkpoint."""
    killed: bool = False
    """Whether the round ended with SIGKILL, so that a new process restored it."""


class Trial(Struct, kw_only=True):
    """The median times of one process that trains in MindSpore's GRAPH mode, with or without the launch callback."""

    launch_callback: bool
    gate: str = ""
    step_seconds: float = 0.0
    """A step without a snapshot."""
    snapshot_seconds: float = 0.0
    """What a snapshot adds to a step."""
    problem: str = ""
    """Why the times could not be measured."""


class TrainerReport(Struct, kw_only=True):
    """The results of one trainer process."""

    platform: Platform | None = None
    restore: Restore | None = None
    """The restore of the previous process's last checkpoint."""
    rounds: list[Round] = []
    trial: Trial | None = None
    workload: tuple[int, int] | None = None
    error: tuple[str, str, str] | None = None
    """Code, message and hint of the `BaftError` that ended the process."""
