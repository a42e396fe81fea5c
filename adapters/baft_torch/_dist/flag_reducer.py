"""Cross-rank checks made before resharding. Each check is one small all-reduce."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch

from baft_torch._device.devices import ASYNCHRONOUS_TYPES, wait_for_stream
from baft_torch._dist.group import collective_device
from baftd.errors import TryAgain

__all__ = ["FlagReducer"]


class FlagReducer:
    """Reduces Boolean flags over a process group.

    Without an initialized group, or in a group of one, each call returns this rank's own flags.
    """

    def __init__(
        self, group: Any = None, *, world: int = 1, timeout: float = 60.0, device: torch.device | None = None
    ) -> None:
        """Prepare the reductions.

        Args:
            group: The process group, or None for the default group, if there is one.
            world: World size of the job.
            timeout: Seconds to wait for the other ranks.
            device: This rank's accelerator, if it is known.
        """
        self._group = group
        self._device = device
        self._timeout = timedelta(seconds=timeout)
        dist = torch.distributed
        self.is_local = not dist.is_available() or not dist.is_initialized() or dist.get_world_size(group) == 1
        """True if there is no other rank to communicate with."""
        self.covers_all_ranks = world == 1 or not self.is_local
        """True if the results include every rank of the job."""

    def any(self, flags: Sequence[bool]) -> list[bool]:
        """Return, for each flag, whether any rank has set it. All ranks must pass the same number of flags.

        Raises:
            TryAgain: The reduction timed out or failed, which means that another rank has failed.
        """
        if self.is_local:
            return list(flags)
        dist = torch.distributed
        device = collective_device(self._group, self._device)
        reduced = torch.tensor([int(flag) for flag in flags], dtype=torch.int32, device=device)
        try:
            work = dist.all_reduce(reduced, op=dist.ReduceOp.MAX, group=self._group, async_op=True)
            assert work is not None
            self._wait(work, device)
            return [bool(flag) for flag in reduced.tolist()]  # on a device, a failure may surface only here
        except RuntimeError as error:
            raise TryAgain(
                f"the layout check with the other ranks did not complete within {self._timeout.total_seconds():g} s: "
                f"{error}",
                hint="Another rank has failed; see its log for the cause.",
            ) from error

    def _wait(self, work: Any, device: torch.device) -> None:
        if device.type == "cpu":
            work.wait(self._timeout)
            return
        work.wait()  # blocks only the stream, and not every backend honors a timeout
        if device.type in ASYNCHRONOUS_TYPES and not wait_for_stream(device, self._timeout.total_seconds()):
            raise RuntimeError(f"the all-reduce is still running on {device}.")

    def all(self, flag: bool) -> bool:
        """Return True if every rank has set its flag. Raises the same errors as `any`."""
        return not self.any([not flag])[0]
