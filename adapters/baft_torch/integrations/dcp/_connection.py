"""The state that a store shares with its readers and writers: the session, the open checkpoint and the current save."""

from __future__ import annotations

import copy
import hashlib
import threading
import time
from collections.abc import Mapping
from functools import partial
from typing import Any

import torch.distributed as dist
from torch.distributed.checkpoint import staging

from baft_client.adapter.release_checks import report_if_untested
from baft_client.explicit import ExplicitSession
from baft_client.session import SAVE_TIMEOUT
from baft_torch._dist.group import identify
from baft_torch.integrations.dcp._checkpoint import OpenCheckpoint
from baftd.checkpoint.model.framework_limit import FrameworkLimit
from baftd.errors import Degraded, RankError, UsageError
from baftd.settings import Settings

__all__ = ["Connection", "PendingSave"]

_DCP_THREAD = "AsyncCheckpointExecutor"
"""Name prefix of the thread that `async_save` starts for one save."""
_HAS_DEFAULT_STAGER = hasattr(staging, "DefaultStager")
"""False on older versions of torch, which also do not name that thread."""
_POLL_INTERVAL = 0.002


class PendingSave:
    """Tracks one save until DCP is done with it.

    DCP does not call the writer again after an error on another rank, so the end of the save's thread counts too.
    """

    def __init__(self, step: int) -> None:
        self.step = step
        self.thread: threading.Thread | None = None
        """The thread that runs `dcp.save`. None while a staged save waits for it."""
        self.done = False
        """Whether this rank has sealed or aborted the step."""
        self.staged = False
        """Whether the writer staged the state dict, as it does for `async_save`."""

    @property
    def is_running(self) -> bool:
        """Whether another thread may still use the session or the process group for this save."""
        thread = self.thread
        if thread is None:
            return not self.done
        if thread is threading.current_thread() or not thread.is_alive():
            return False
        prefix = "ThreadPoolExecutor" if self.staged and not _HAS_DEFAULT_STAGER else _DCP_THREAD
        return not self.done or thread.name.startswith((_DCP_THREAD, prefix))


class Connection:
    """One rank's connection to a job. It outlives sessions: reading a newer step or other ranks' shards starts one."""

    def __init__(
        self,
        job: str,
        group: Any,
        settings: Settings | None,
        *,
        fresh: bool,
        takeover: bool,
        timeout: float,
        session_type: type[ExplicitSession],
        initial_step: int = 0,
        framework_limit: FrameworkLimit | None = None,
    ) -> None:
        """Connect and open the newest checkpoint. All ranks of `group` must call this."""
        report_if_untested("torch")
        self.timeout = timeout
        self.checkpoint: OpenCheckpoint | None = None
        """The checkpoint that the session resumed from, until the first save."""
        self.metadata_parts: list[Mapping[str, Any]] = []
        self.last_step = 0
        """The step of the latest save that was started, or else of the checkpoint."""
        self.stage_in_slot = True
        """False once a planner has replaced the staged tensors, which makes staging them in a slot useless."""
        self._stager: staging.DefaultStager | None = None
        self._save: PendingSave | None = None
        self._closed = False
        self._lock = threading.Lock()
        self._group = group
        identity = identify(group)
        self._attach = partial(session_type.attach, job, framework="torch-dcp", framework_limit=framework_limit)
        self.session = self._attach(**identity._asdict(), settings=settings)
        try:
            if identity.incarnation is None and self.session.world > 1:
                raise RankError(
                    f"the launcher started {self.session.world} ranks, but torch.distributed is not initialized.",
                    hint="Call init_process_group() before creating the CheckpointStore.",
                )
            try:
                self._open(fresh=fresh, takeover=takeover, initial_step=initial_step)
            except UsageError as error:
                if error.code != UsageError.code or self.session.has_token:
                    raise
                # The daemon refuses another world size on all ranks. Any other cause makes the retry fail as well.
                self._replace_session()
                self._open(fresh=fresh, takeover=takeover, reshard=True, initial_step=initial_step)
            self._gather_metadata()
        except BaseException:
            self.session.close()
            raise

    # ------------------------------------------------------------ reading

    def _open(
        self, *, fresh: bool = False, takeover: bool = False, reshard: bool = False, initial_step: int = 0
    ) -> None:
        session = self.session
        session._own_checkpoint.step = initial_step
        if self.timeout != SAVE_TIMEOUT:
            session.use_fixed_timeouts()
        shards = session.open(fresh=fresh, takeover=takeover, reshard=reshard)
        self.checkpoint = None if shards is None else OpenCheckpoint(shards, session.job, session.rank, session.world)
        self.last_step = 0 if shards is None else shards.step

    def _replace_session(self) -> None:
        """Start a new attempt, with an ID that all ranks derive from the previous one."""
        old, self.checkpoint, self._save = self.session, None, None
        old.raise_if_fenced()
        old.close()
        incarnation = hashlib.sha256(old.incarnation.encode()).hexdigest()[:32]
        self.session = self._attach(rank=old.rank, world=old.world, settings=old.settings, incarnation=incarnation)

    def _gather_metadata(self) -> None:
        checkpoint = self.checkpoint
        self.metadata_parts = [] if checkpoint is None else checkpoint.metadata_parts
        if checkpoint is not None and not checkpoint.has_all_shards:
            gathered: list[Any] = [None] * self.session.world
            dist.all_gather_object(gathered, checkpoint.metadata_parts, group=self._group)
            self.metadata_parts = [part for parts in gathered for part in parts]

    def open_newest(self) -> None:
        """Open the newest checkpoint if a save has been started since the last one was opened. Collective if so."""
        self._check_open()
        if self._save is not None:
            self.wait()
            self._replace_session()
            self._open()
            self._gather_metadata()

    def open_all_shards(self) -> OpenCheckpoint:
        """Reopen the current checkpoint with the shards of all ranks. All ranks must call this."""
        step = self.last_step
        self._replace_session()
        self._open(reshard=True)
        if self.checkpoint is None or self.checkpoint.step != step:
            raise Degraded(
                f"step {step} of job {self.session.job} became unavailable while it was being loaded.",
                hint="Restart the job to resume from an older step.",
            )
        return self.checkpoint

    # ------------------------------------------------------------ saving

    def copy_to_host(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Copy a state dict that cannot be staged in a slot, into reusable buffers if torch provides them."""
        if not _HAS_DEFAULT_STAGER:  # This stager passes tensors through that are already on the CPU.
            return copy.deepcopy(staging.BlockingAsyncStager().stage(state_dict))
        if self._stager is None:
            self._stager = staging.DefaultStager(staging.StagingOptions(False, False, False, False))
        copied = self._stager.stage(state_dict)
        assert isinstance(copied, dict)
        return copied

    def check_step(self, step: int) -> None:
        """Raise `UsageError` unless `step` can be saved next."""
        self._check_open()
        if isinstance(step, bool) or not isinstance(step, int) or step < 1:
            raise UsageError(f"invalid step {step!r}: expected the number of completed steps, an int of at least 1.")
        if step <= self.last_step:
            raise UsageError(
                f"cannot save step {step} of job {self.session.job}: the job is already at step {self.last_step}.",
                hint="Save each step once, in increasing order. Continue from store.resume_step, or pass fresh=True to "
                "start over.",
            )

    def begin_save(self, step: int) -> PendingSave:
        """Wait for the previous save and start the next."""
        with self._lock:
            self.wait()
            self.check_step(step)
            self.checkpoint, self.last_step, self._save = None, step, PendingSave(step)
            return self._save

    def wait(self, timeout: float | None = None) -> None:
        """Wait until no save is running, and abort the last one if DCP abandoned it. Raises `Degraded` on a timeout."""
        save, limit = self._save, self.timeout if timeout is None else timeout
        if save is None:
            return
        since = time.monotonic()
        while save.is_running:
            if timeout is None:
                since = max(since, self.session.progress_at)
            if time.monotonic() >= since + limit:
                raise Degraded(
                    f"job {self.session.job}: the save of step {save.step} is still running after {limit:g} s.",
                    hint="Every rank must save the same steps.",
                )
            time.sleep(_POLL_INTERVAL)
        if not save.done:
            save.done = True
            self.session.abort(save.step, "torch.distributed.checkpoint did not complete the save")

    # ------------------------------------------------------------ shutdown

    def _check_open(self) -> None:
        if self._closed:
            raise UsageError(f"the CheckpointStore of job {self.session.job} is closed.")

    def close(self) -> None:
        """End the session, if it has not ended, and free the staging buffers."""
        self._closed, self.checkpoint = True, None
        self.session.close()
        if self._stager is not None:
            self._stager.close()
            self._stager = None
