"""The entry point of the DCP backend."""

from __future__ import annotations

from contextlib import AbstractContextManager
from types import TracebackType
from typing import Any

from baft_client._counts import to_count
from baft_client.explicit import ExplicitSession
from baft_client.process._pauses import pause
from baft_client.session import SAVE_TIMEOUT
from baft_torch.integrations.dcp._connection import Connection
from baft_torch.integrations.dcp._reader import BaftStorageReader
from baft_torch.integrations.dcp._writer import BaftStorageWriter
from baftd.checkpoint.model.framework_limit import FrameworkLimit
from baftd.errors import Degraded, NothingRestorable, UsageError
from baftd.settings import Settings
from baftd.telemetry import get_logger

__all__ = ["CheckpointStore"]


class CheckpointStore:
    """The checkpoints of one job, as storage for torch.distributed.checkpoint.

    Create one on every rank, after `init_process_group`, and keep it for the whole run. As a context manager it calls
    `finish` on a normal exit and `close` after an exception.
    """

    _session_type = ExplicitSession
    _framework_limit: FrameworkLimit | None = None

    def __init__(
        self,
        job: str,
        *,
        group: Any = None,
        fresh: bool = False,
        takeover: bool = False,
        timeout: float = SAVE_TIMEOUT,
        settings: Settings | None = None,
        initial_step: int = 0,
    ) -> None:
        """Rendezvous with all ranks and open the job's newest checkpoint, from the fastest tier that has it.

        Args:
            job: Name of the training job.
            group: Process group of the ranks that save together. Defaults to all ranks.
            fresh: Ignore existing checkpoints.
            takeover: Fence a previous run of the job that is still alive instead of waiting for it.
            timeout: Seconds that a save waits for the previous save, for a free slot, and for its commit. The
                default counts from the last progress of a durable write, and any other value from the start.
            settings: Settings to use. By default they are loaded the same way as for the CLI.
            initial_step: The step of the newest checkpoint that the script keeps elsewhere. See `should_load`.

        Raises:
            Unreachable: No daemon was found within `connect_timeout`.
            TryAgain: A previous run of the job is still training.
            NothingRestorable: The job had made progress, but none of its checkpoints can be restored.
            UsageError: An argument is invalid, the job's checkpoint was not saved through DCP, or the job has none and
                a rollback has abandoned `initial_step`.
        """
        self._connection = Connection(
            job,
            group,
            settings,
            fresh=fresh,
            takeover=takeover,
            timeout=timeout,
            session_type=self._session_type,
            initial_step=to_count(initial_step, "CheckpointStore(initial_step=)"),
            framework_limit=self._framework_limit,
        )
        self.job = job
        self.resume_step = self._connection.last_step
        """The step of the checkpoint that this run found at its start, or 0 if there is none. Equal on all ranks."""
        self.should_load = self.resume_step > 0 and self._connection.session._own_checkpoint.choice != "own"
        """Whether the job continues from `resume_step`, rather than from `initial_step` or from the beginning."""
        self.has_durable_tier = self._connection.session.has_durable_tier
        """Whether the daemon is configured with a durable tier."""

    def reader(self) -> BaftStorageReader:
        """Return a `storage_reader` for the newest checkpoint. Its `step` attribute tells which step that is.

        After a save, all ranks must call this together: it waits for that save and starts a new attempt of the job.

        Raises:
            NothingRestorable: The job has no checkpoint.
            Fenced: A newer run of the job has taken over.
            UsageError: The store is closed.
        """
        self._connection.open_newest()
        if self._connection.checkpoint is None:
            raise NothingRestorable(
                f"job {self.job} has no checkpoint.", hint="Load only if store.resume_step is not 0."
            )
        return BaftStorageReader(self._connection)

    def writer(self, step: int, *, durable: bool = False) -> BaftStorageWriter:
        """Return a `storage_writer` for one save, once the previous save has ended.

        All ranks must save the same steps. A save completes when the step is committed in memory, and raises
        otherwise. The daemons then replicate it to peers, and write it to the durable tier every `durable_every`.

        Args:
            step: Number of completed steps. It must exceed that of the previous save, even a failed one, or load.
            durable: Write the step to the durable tier now, and complete the save only after that.

        Raises:
            UsageError: `step` is invalid, `durable` is set without a durable tier, or the store is closed.
            Degraded: The previous save is still running after `timeout`.
        """
        self._connection.wait()
        self._connection.check_step(step)
        if durable and not self.has_durable_tier:
            raise UsageError("no durable tier is configured.", hint="Set durable_dir in baftd.toml.")
        return BaftStorageWriter(self._connection, step, durable=durable)

    def paused(self) -> AbstractContextManager[None]:
        """Return a context manager for long work between saves, such as an evaluation, which is then not a hang."""
        return pause()

    def finish(self) -> None:
        """Wait for a running save and for all ranks, make the newest checkpoint durable, and free the memory.

        Raises:
            Degraded: A save is still running after `timeout`.
            BaftError: With the `strict` setting, finishing failed. Otherwise that is logged as an error.
        """
        connection = self._connection
        try:
            connection.wait()
            connection.session.finish(connection.timeout)
        finally:
            connection.close()

    def close(self) -> None:
        """Disconnect and keep the in-memory checkpoints. Waits up to `exit_wait` for a running save."""
        connection = self._connection
        try:
            connection.wait(connection.session.exit_wait)
        except Degraded as error:
            get_logger("torch").bind(job=self.job, rank=connection.session.rank).warning("not_safe", why=str(error))
        finally:
            connection.close()

    def __enter__(self) -> CheckpointStore:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None:
            self.finish()
        else:
            self.close()
