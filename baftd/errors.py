"""The exceptions that baftd raises, and their exit codes.

    BaftError                    1   base class
    ├── UsageError               2   invalid argument or call
    │   ├── SettingsError            unknown setting, or a value with the wrong unit or type
    │   ├── JobNameError             job name that is not a valid directory name
    │   ├── RankError                rank or world size is missing, inconsistent or claimed twice
    │   ├── LayoutError              shard ranges do not form a complete tensor
    │   ├── StateTreeError           auxiliary state contains a value that is not plain data
    │   ├── UnsupportedTensor        tensor that cannot be copied byte by byte
    │   └── NotResumable             the script has state that a restart would lose
    ├── NothingRestorable        3   the job has made progress, but no step can be restored
    ├── VerificationFailed       4   data does not match its digest
    │   ├── FormatError              malformed header, journal, manifest or shard
    │   └── ModelMismatch            the saved tensors do not match the model
    ├── Degraded                 5   baftd works, but not as configured
    │   ├── NoRoom                   not enough shared memory or disk space
    │   │   └── NoRoomYet            the same, until other jobs have released memory
    │   └── NotSavable               a new job was stopped, because it cannot be saved
    ├── Unreachable              6   the daemon or the coordinator does not respond
    ├── TryAgain                75   the previous run is still alive, or another process holds the lease
    ├── ProtocolError            1   invalid protocol message
    ├── Fenced                   1   a newer run of the job has taken over; this one may not write
    └── TornSnapshot             1   the state changed while a snapshot was being copied

A message states in one or two sentences what failed, where (rank, node, file, tensor), why, and what to do next.
Messages may be reworded, so branch on the class or its `code`.
"""

from __future__ import annotations

from typing import ClassVar

__all__ = [
    "BaftError",
    "Degraded",
    "Fenced",
    "FormatError",
    "JobNameError",
    "LayoutError",
    "ModelMismatch",
    "NoRoom",
    "NoRoomYet",
    "NotResumable",
    "NotSavable",
    "NothingRestorable",
    "ProtocolError",
    "RankError",
    "SettingsError",
    "StateTreeError",
    "TornSnapshot",
    "TryAgain",
    "Unreachable",
    "UnsupportedTensor",
    "UsageError",
    "VerificationFailed",
    "error_class",
]


class BaftError(Exception):
    """Base class of all errors that baftd raises.

    Attributes:
        message: What failed, where and why.
        hint: The next step, in one sentence. Empty if the message already gives it.
        code: The stable name of the class in protocol messages and `--json` output.
        exit_code: The exit code of a command that fails with this error.
    """

    exit_code: ClassVar[int] = 1
    code: ClassVar[str] = "error"

    def __init__(self, message: str, *, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint

    def __str__(self) -> str:
        separator = "" if self.hint.startswith("\n") else " "
        return f"{self.message}{separator}{self.hint}".rstrip()


class UsageError(BaftError):
    """An argument or a call is invalid."""

    exit_code = 2
    code = "usage"


class SettingsError(UsageError):
    """A setting is unknown, or its value has the wrong unit or type."""

    code = "settings"


class JobNameError(UsageError):
    """A job name is not a valid directory name."""

    code = "job_name"


class RankError(UsageError):
    """The rank or world size is missing, disagrees with the launcher, or is claimed twice.

    Attributes:
        is_timeout: Whether other ranks have not called `resume()` in time.
    """

    code = "rank"

    def __init__(self, message: str, *, hint: str = "", is_timeout: bool = False) -> None:
        super().__init__(message, hint=hint)
        self.is_timeout = is_timeout


class LayoutError(UsageError):
    """Index ranges, ranks or mesh coordinates do not form a valid layout, or a layout needs data that was not saved.

    Attributes:
        tensor: Name of the affected tensor, or "".
        rank: The affected rank, or None.
        ranges: The affected ranges as text, such as "[0:4, 2:8]", or "".
    """

    code = "layout"

    def __init__(
        self, message: str, *, hint: str = "", tensor: str = "", rank: int | None = None, ranges: str = ""
    ) -> None:
        super().__init__(message, hint=hint)
        self.tensor = tensor
        self.rank = rank
        self.ranges = ranges


class StateTreeError(UsageError):
    """The auxiliary state contains a value that is not plain data. The message gives its path."""

    code = "state_tree"


class UnsupportedTensor(UsageError):
    """A tensor cannot be copied byte by byte (sparse, quantized, meta, freed storage). The message names it."""

    code = "unsupported_tensor"


class NotResumable(UsageError):
    """A new job was stopped, because a restart would not continue it exactly. The message says what to change."""

    code = "not_resumable"


class NothingRestorable(BaftError):
    """The job has made progress, but none of its steps can be restored."""

    exit_code = 3
    code = "nothing_restorable"


class VerificationFailed(BaftError):
    """Data does not match its digest."""

    exit_code = 4
    code = "verification_failed"


class FormatError(VerificationFailed):
    """A header, journal, manifest or serialized shard is malformed."""

    code = "format"


class ModelMismatch(VerificationFailed):
    """The saved tensors do not match the model. The message lists all differences."""

    code = "model_mismatch"


class Degraded(BaftError):
    """baftd works, but not as configured."""

    exit_code = 5
    code = "degraded"


class NoRoom(Degraded):
    """There is not enough shared memory or disk space. The message gives the amounts and what to change.

    Attributes:
        missing: Bytes that must be freed, or 0 if unknown.
    """

    code = "no_room"

    def __init__(self, message: str, *, hint: str = "", missing: int = 0) -> None:
        super().__init__(message, hint=hint)
        self.missing = missing


class NoRoomYet(NoRoom):
    """Slots do not fit until other jobs have released memory that is waiting for a durable write or a replication."""

    code = "no_room_yet"


class NotSavable(Degraded):
    """A new job was stopped, because a lasting cause keeps it from being saved. The message says what to change."""

    code = "not_savable"


class Unreachable(BaftError):
    """The daemon or the coordinator did not respond before the timeout."""

    exit_code = 6
    code = "unreachable"


class TryAgain(BaftError):
    """The previous run of the job is still alive, or another process holds the lease."""

    exit_code = 75
    code = "try_again"


class ProtocolError(BaftError):
    """A message violates the protocol.

    Attributes:
        field: The path of the invalid field.
    """

    code = "protocol"

    def __init__(self, message: str, *, field: str = "", hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.field = field


class Fenced(BaftError):
    """A newer run of the job has taken over, so this process may no longer write."""

    code = "fenced"


class TornSnapshot(BaftError):
    """The training state changed between the step boundary and the staging barrier, so the snapshot was dropped."""

    code = "torn_snapshot"


def _classes_by_code(cls: type[BaftError]) -> dict[str, type[BaftError]]:
    found = {cls.code: cls} if "code" in vars(cls) else {}  # a subclass that inherits its code must not take it over
    for child in cls.__subclasses__():
        found.update(_classes_by_code(child))
    return found


def error_class(code: str) -> type[BaftError]:
    """Look up an exception class by its `code`.

    Args:
        code: The error code from a protocol message or `--json` output.

    Returns:
        The class, or `BaftError` for an unknown code, such as one from a newer daemon.
    """
    return _classes_by_code(BaftError).get(code, BaftError)
