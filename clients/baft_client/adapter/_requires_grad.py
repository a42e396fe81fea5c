"""Save which parameters training has frozen or unfrozen.

A checkpoint records only the `requires_grad` flags that differ from those that the script set before `resume()`. A
restart therefore repeats what training did, and every other flag follows the script, which may have been edited.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from operator import attrgetter
from typing import Any

from baftd.checkpoint.serialization.state_tree import decode, encode
from baftd.errors import FormatError

__all__ = ["RequiresGrad", "decode_changes"]

VERSION = 1
"""Version of the saved record."""

_read_flag = attrgetter("requires_grad")


class RequiresGrad:
    """Tracks the `requires_grad` flags of named parameters of any framework."""

    def __init__(self, make_reader: Callable[[list[Any]], Callable[[], bytes] | None] = lambda _: None) -> None:
        """Initialize the tracker. `make_reader` may return a faster way to read the flags, as one byte each."""
        self._make_reader = make_reader
        self._reader: Callable[[], bytes] | None = None
        self._parameters: Mapping[str, Any] = {}
        self._configured: dict[str, bool] = {}
        self._recorded_flags: bytes | None = None
        self._record = b""

    def track(self, parameters: Mapping[str, Any]) -> None:
        """Replace the parameters. For a name that is new, the current flag counts as the script's."""
        self._parameters, self._recorded_flags = parameters, None
        self._reader = self._make_reader(list(parameters.values()))
        for name, parameter in parameters.items():
            self._configured.setdefault(name, parameter.requires_grad)

    def mark_configured(self) -> None:
        """Take the current flags as the script's. Call it before a checkpoint is loaded."""
        self._configured.clear()
        self.track(self._parameters)

    def changes(self) -> dict[str, bool]:
        """Return the flags that differ from the script's, by name."""
        flags = zip(self._parameters, map(_read_flag, self._parameters.values()), strict=True)
        return {name: flag for name, flag in flags if flag != self._configured[name]}

    def record(self, *, is_final: bool = False) -> bytes:
        """Return `changes()` for a snapshot. It is encoded again only after a flag has changed.

        Args:
            is_final: The loop has ended. If the script has frozen everything since, as for an export, the previous
                record is returned, so that the job can still be extended.
        """
        flags = self._reader() if self._reader else bytes(map(_read_flag, self._parameters.values()))
        if flags != self._recorded_flags and (not is_final or any(flags)):
            changes = self.changes()
            self._recorded_flags = flags
            self._record = encode({"version": VERSION, "changes": changes}) if changes else b""
        return self._record

    def restore(self, changes: Mapping[str, bool]) -> None:
        """Set the flags in `changes`, and give all others the script's value. Unknown names are ignored."""
        for name, parameter in self._parameters.items():
            flag = changes.get(name, self._configured[name])
            if parameter.requires_grad != flag:
                parameter.requires_grad = flag
        self.record()


def decode_changes(record: bytes | None) -> dict[str, bool]:
    """Return the changes in a checkpoint's record, if it has one. Raise FormatError for an unsupported version."""
    if not record:
        return {}
    saved = decode(record)
    if saved.get("version") != VERSION:
        raise FormatError(
            f"unsupported requires_grad record in the checkpoint: expected version {VERSION}, "
            f"got {saved.get('version')!r}.",
            hint="Resume with the baftd version that wrote the checkpoint.",
        )
    return dict(saved["changes"])
