"""Read how far this rank's device has come in its collectives, from the flight recorder of NCCL or HCCL.

The backend's watchdog keeps these numbers up to date. A dump without the recorder's entries takes no lock and calls
no device function, so it also works while the device hangs. `DeviceWatch` decides when to take one.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from typing import NamedTuple

import torch

from baftd.supervision.rank_state import DeviceQueue

__all__ = ["read_queue"]

_NONE = -1
"""The sequence number before a group's first operation, and that of a start unless the backend records starts."""


class _Group(NamedTuple):
    """The sequence numbers of a process group's last operations. Sends and receives have a sequence of their own."""

    enqueued: int
    started: int
    completed: int


def read_queue() -> tuple[str, int]:
    """Return `Probe.queue` and `Probe.completed`."""
    groups = [group for group in _read_groups() if group.enqueued != _NONE]
    if not groups:
        return DeviceQueue.UNKNOWN, 0
    return _describe(groups), sum(max(0, group.completed) for group in groups)


def _describe(groups: list[_Group]) -> str:
    pending = [group for group in groups if group.enqueued != group.completed]
    if not pending:
        return DeviceQueue.EMPTY
    if all(group.started == _NONE for group in groups):
        return DeviceQueue.PENDING
    if all(group.started == group.completed for group in pending):
        return DeviceQueue.NOT_STARTED
    return DeviceQueue.STARTED


def _read_groups() -> list[_Group]:
    dump = _find_dump()
    if dump is None:
        return []
    try:
        statuses = json.loads(dump(includeCollectives=False))["pg_status"].values()
        return [_Group(*(int(status[f"last_{name}_collective"]) for name in _Group._fields)) for status in statuses]
    except (KeyError, RuntimeError, TypeError, ValueError):  # a private interface; the incident says what is missing
        return []


def _find_dump() -> Callable[..., bytes] | None:
    if (torch_npu := sys.modules.get("torch_npu")) is not None:
        bindings = getattr(getattr(torch_npu, "_C", None), "_distributed_c10d", None)
        return getattr(bindings, "_dump_hccl_trace_json", None)
    if torch.version.hip:  # The dump also queries RCCL's communicators, which can hang while it holds the GIL.
        return None
    return getattr(getattr(torch._C, "_distributed_c10d", None), "_dump_nccl_trace_json", None)
