"""Read how far this rank's device has come in its collectives, from the flight recorder of NCCL or HCCL.

The backend's watchdog keeps these numbers up to date. A dump without the recorder's entries takes no lock and calls
no device function, so it also works while the device hangs. `DeviceWatch` decides when to take one.

Since PyTorch 2.15, `backend="nccl"` is the implementation "nccl2". It has a recorder of its own, which hooks on the
process group fill. They never record a start, and they count a `batch_isend_irecv` as completed once it is enqueued.
A process can use the old and the new implementation side by side.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple, TypeAlias

import torch

from baftd.supervision.rank_state import DeviceQueue

__all__ = ["read_queue", "should_be_readable"]

_NONE = -1
"""The sequence number before a group's first operation, and that of a start unless the backend records starts."""
_HOOKED_BACKENDS = ("nccl2", "nccl-lazy")
_ON_BY_DEFAULT_SINCE = "2.13"
_PRECEDENCE = (DeviceQueue.STARTED, DeviceQueue.PENDING, DeviceQueue.NOT_STARTED, DeviceQueue.EMPTY)
"""The first that any recorder shows is the device's state. A pending collective may have started."""

_Dump: TypeAlias = Callable[..., bytes]


class _Group(NamedTuple):
    """The sequence numbers of a process group's last operations. Sends and receives have a sequence of their own."""

    enqueued: int
    started: int
    completed: int


def read_queue() -> tuple[str, int]:
    """Return `Probe.queue` and `Probe.completed`."""
    recorders = [groups for dump in _find_dumps() if (groups := _read_used_groups(dump))]
    if not recorders:
        return DeviceQueue.UNKNOWN, 0
    queue = min(map(_describe, recorders), key=_PRECEDENCE.index)
    return queue, sum(max(0, group.completed) for groups in recorders for group in groups)


def should_be_readable(device_type: str) -> bool:
    """Return whether `read_queue` must know the queue after a collective on a cuda or npu device."""
    if device_type == "npu":
        return _has_buffer(["TORCH_HCCL_TRACE_BUFFER_SIZE"], is_on_by_default=False)
    if torch.version.hip:  # This depends on the backend of each process group.
        return False
    variables = ["TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE"]
    return _has_buffer(variables, is_on_by_default=torch.__version__ >= _ON_BY_DEFAULT_SINCE)


def _has_buffer(variables: Sequence[str], *, is_on_by_default: bool) -> bool:
    """Return whether the first of the variables that is set gives the recorder a buffer."""
    for name in variables:
        if size := os.environ.get(name, "").strip():
            return size.isdecimal() and int(size) > 0
    return is_on_by_default


def _describe(groups: list[_Group]) -> str:
    """Return the `DeviceQueue` that the groups of one recorder show."""
    pending = [group for group in groups if group.enqueued != group.completed]
    if not pending:
        return DeviceQueue.EMPTY
    if all(group.started == _NONE for group in groups):
        return DeviceQueue.PENDING
    if all(group.started == group.completed for group in pending):
        return DeviceQueue.NOT_STARTED
    return DeviceQueue.STARTED


def _read_used_groups(dump: _Dump) -> list[_Group]:
    try:
        statuses = json.loads(dump(includeCollectives=False))["pg_status"].values()
        groups = [_Group(*(int(status[f"last_{name}_collective"]) for name in _Group._fields)) for status in statuses]
    except (KeyError, RuntimeError, TypeError, ValueError):  # a private interface; the incident says what is missing
        return []
    return [group for group in groups if group.enqueued != _NONE]


def _find_dumps() -> list[_Dump]:
    """Return a function for each recorder that can hold the device's collectives and is safe to read."""
    if (torch_npu := sys.modules.get("torch_npu")) is not None:
        bindings = getattr(getattr(torch_npu, "_C", None), "_distributed_c10d", None)
        hccl_dump = getattr(bindings, "_dump_hccl_trace_json", None)
        return [] if hccl_dump is None else [hccl_dump]

    bindings = getattr(torch._C, "_distributed_c10d", None)
    dumps: list[_Dump] = []
    # On ROCm, this dump also queries RCCL's communicators, which can hang while it holds the GIL.
    if not torch.version.hip and (legacy_dump := getattr(bindings, "_dump_nccl_trace_json", None)):
        dumps.append(legacy_dump)
    if backend_dump := getattr(bindings, "_dump_fr_trace_json", None):  # Older releases refuse `backend`.
        dumps += [partial(backend_dump, backend=name) for name in _HOOKED_BACKENDS]
    return dumps
