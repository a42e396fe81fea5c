"""The JSON documents that the runner exchanges with a trainer process."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

from msgspec import Struct, json

__all__ = [
    "JOB",
    "NOT_COMMITTED",
    "Collectives",
    "Measurements",
    "Platform",
    "Reads",
    "RecorderState",
    "Rescue",
    "Restore",
    "Round",
    "RoundKind",
    "Task",
    "TrainerReport",
    "Trial",
    "read_report",
]  # fmt: skip

NOT_COMMITTED = "was not committed within"
"""Part of the failure of a round that has timed out."""
JOB = "selftest"

RoundKind = Literal["audit", "overlap", "windows", "barrier", "staging", "collectives", "pipeline", "rescue"]
"""The kinds of training rounds:

- audit: every snapshot is compared with a blocking copy. The other kinds never synchronize with the device.
- overlap: the forward pass is long enough to hide the copy, and the host runs ahead of the device.
- windows: as overlap, with `ckpt.window()` gaps.
- barrier: the update directly follows the step boundary, so it is launched while the copy is in flight.
- staging: as barrier, with a copy plan that uses all of `device_staging`.

These need several ranks:

- collectives: all-reduces take the place of the forward pass.
- pipeline: pairs of ranks run a 1F1B schedule.
- rescue: as pipeline. The last rank is then killed while the others wait for it, with their copies behind that wait.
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
    ranks: int = 1
    """The number of ranks under test. A single trainer only checks that it finds as many devices."""
    rank: int = 0
    store: str = ""
    """The file through which the ranks meet. Empty for a single trainer."""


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
    copy_seconds: float = 0.0
    """Time spent copying per snapshot."""
    enqueue_seconds_per_gib: float | None = None
    """The training thread's time for enqueuing the copies of a device."""


RecorderState = Literal["", "readable", "off", "unreadable"]
"""What the flight recorder has shown after the collectives round. It is empty for other rounds, and on a CPU."""


class Collectives(Struct, kw_only=True):
    """The median time of `count` all-reduces of `nbytes` each."""

    count: int
    nbytes: int
    seconds_with_copy: float
    """From the step boundary that starts a snapshot."""
    seconds_without_copy: float


class Reads(Struct, kw_only=True):
    """The median time of a small read from the device: alone, and during a copy without and with gaps."""

    idle_read_seconds: float
    read_seconds: float
    read_seconds_with_gaps: float
    copy_seconds: float
    copy_seconds_with_gaps: float
    use: Literal["auto", "true", "false"]
    """The recommended value of `device_copy_gaps`."""
    text: str


class Rescue(Struct, kw_only=True):
    """What became of the last finished step after a rank was killed."""

    step: int
    stuck: bool
    """Whether the step was still uncommitted at the kill, so that it had to be rescued."""
    seconds: float | None
    """From the kill to the commit, or None if there was none."""
    output: str = ""
    """The last output of a survivor, if there was no commit."""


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
    collectives: Collectives | None = None
    recorder: RecorderState = ""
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
    phase: Literal["running", "receiving", "launched", "done"] = "running"
    """The progress of one of several ranks. "launched" follows the receive and the update that are to get stuck."""
    step: int = 0
    """The step to be rescued."""
    reads: Reads | None = None


def read_report(path: Path) -> TrainerReport:
    """Return the report in a file, or an empty one if the trainer has not written it yet."""
    return json.decode(path.read_bytes(), type=TrainerReport) if path.exists() else TrainerReport()
