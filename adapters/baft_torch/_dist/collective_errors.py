"""Detect aborted collectives on a device.

NCCL reports a failure to its watchdog thread, not to the caller. After the abort, the device runs the queued optimizer
update with incomplete gradients. The watchdog records the error before it aborts, so a step is correct if no error is
recorded after the device has finished it.
"""

from __future__ import annotations

from typing import Any

import torch

__all__ = ["CollectiveMonitor"]


class CollectiveMonitor:
    """Checks all process groups of this process."""

    def __init__(self) -> None:
        self._names: set[str] = set()

    def is_ok(self) -> bool:
        """Return False if a group has failed, cannot report failures, or was destroyed since the previous call."""
        if not torch.distributed.is_available():
            return True
        groups = tuple(torch.distributed.distributed_c10d._world.pg_map)
        try:
            known, self._names = self._names, {group.group_name for group in groups}
            return known <= self._names and all(map(_is_group_ok, groups))
        except (AttributeError, RuntimeError):  # the backend has no get_error()
            return False


def _is_group_ok(group: Any) -> bool:
    backends = [group._get_backend(device) for device in group._device_types]
    # Gloo raises in the thread that waits, before the update is launched.
    return bool(backends) and all(each.name() == "gloo" or each.get_error().name == "SUCCESS" for each in backends)
