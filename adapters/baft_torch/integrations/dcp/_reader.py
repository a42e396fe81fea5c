"""The DCP storage reader."""

from __future__ import annotations

import io
import os
from dataclasses import replace
from typing import Any

from torch.distributed.checkpoint.metadata import Metadata
from torch.distributed.checkpoint.planner import LoadPlan, LoadPlanner
from torch.distributed.checkpoint.storage import StorageReader
from torch.futures import Future

from baft_torch.integrations.dcp._checkpoint import OpenCheckpoint
from baft_torch.integrations.dcp._connection import Connection
from baft_torch.integrations.dcp._format import decode_metadata
from baftd.checkpoint.planning.reshard import to_layout_error
from baftd.errors import ModelMismatch, UsageError

__all__ = ["BaftStorageReader"]


class BaftStorageReader(StorageReader):
    """Reads one checkpoint of a job for `dcp.load`. Create it with `CheckpointStore.reader`.

    It serves any number of loads until the store's next save. A rank reads its own shard if that has all it needs.
    Otherwise the daemons first load the shards of all ranks on every node.
    """

    def __init__(self, connection: Connection) -> None:
        """Initialize the reader for the checkpoint that `connection` has open."""
        self.step = connection.last_step
        """The step that this reader loads."""
        self._connection = connection
        self._metadata_parts = connection.metadata_parts

    @property
    def _checkpoint(self) -> OpenCheckpoint:
        checkpoint = self._connection.checkpoint
        if checkpoint is None or checkpoint.step != self.step:
            raise UsageError(
                f"the reader of step {self.step} has expired, because the store has since been saved to or closed.",
                hint="Call store.reader() again.",
            )
        return checkpoint

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        """Return whether `checkpoint_id` is a step number."""
        return str(checkpoint_id).isdecimal()

    def reset(self, checkpoint_id: str | os.PathLike[str] | None = None) -> None:
        """Raise `UsageError` if `checkpoint_id` names anything but this reader's step."""
        if checkpoint_id is not None and str(checkpoint_id) != str(self.step):
            raise UsageError(
                f"cannot load checkpoint_id={checkpoint_id!r}: this reader loads step {self.step}.",
                hint="Omit checkpoint_id. To resume from an older step, run `baftd restore --job JOB --step N` first.",
            )

    def read_metadata(self, *args: Any, **kwargs: Any) -> Metadata:
        """Return the names, dtypes and global shapes of everything that any rank saved."""
        return decode_metadata(self._metadata_parts, self.step)

    def set_up_storage_reader(self, metadata: Metadata, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        """Raise `Fenced` if a newer run of the job has taken over."""
        self._connection.session.raise_if_fenced()

    def prepare_local_plan(self, plan: LoadPlan) -> LoadPlan:
        """Record in the plan whether this rank needs the shards of other ranks."""
        checkpoint = self._checkpoint
        return replace(plan, storage_data=not checkpoint.has_all_shards and bool(checkpoint.locate(plan.items)[1]))

    def prepare_global_plan(self, plans: list[LoadPlan]) -> list[LoadPlan]:
        """Tell all ranks to open all shards if one of them needs that."""
        reshard, world = any(plan.storage_data for plan in plans), self._connection.session.world
        if reshard and len(plans) != world:
            raise UsageError(
                f"this load needs data that other ranks saved, but only {len(plans)} of {world} ranks take part in it.",
                hint="Call dcp.load() on all ranks, without no_dist. A rank that needs nothing can pass an empty dict.",
            )
        return [replace(plan, storage_data=reshard) for plan in plans]

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Future[None]:
        """Copy the planned items out of shared memory, verifying them, and return a completed future."""
        checkpoint = self._connection.open_all_shards() if plan.storage_data else self._checkpoint
        sources, problems = checkpoint.locate(plan.items)
        if problems:
            raise to_layout_error(problems)
        checkpoint.prefetch(sources)
        for item, source in zip(plan.items, sources, strict=True):
            if isinstance(source, bytes):
                planner.load_bytes(item, io.BytesIO(source))
            elif source is not None:
                target = planner.resolve_tensor(item).detach()
                if target.shape != item.lengths:
                    raise ModelMismatch(
                        f"tensor {item.dest_index.fqn!r} has shape {tuple(target.shape)}, but the load plan reads "
                        f"{tuple(item.lengths)}."
                    )
                checkpoint.read(source, target)
                planner.commit_tensor(item, target)
        checkpoint.prefetch([])  # free the last chunks, because the checkpoint stays open until the next save
        self._connection.session.raise_if_fenced()
        future: Future[None] = Future()
        future.set_result(None)
        return future
