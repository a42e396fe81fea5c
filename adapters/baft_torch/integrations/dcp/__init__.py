"""A storage backend for torch.distributed.checkpoint (DCP) that uses baftd's memory, peer and durable tiers.

Example:
    with CheckpointStore("gpt") as store:
        if store.resume_step:
            dcp.load(state, storage_reader=store.reader())
        for step in range(store.resume_step + 1, 1001):
            train_step()
            if step % 10 == 0:
                dcp.save(state, storage_writer=store.writer(step))
"""

from baftd.releases import explain_missing_names

with explain_missing_names("torch"):
    from baft_torch.integrations.dcp._reader import BaftStorageReader
    from baft_torch.integrations.dcp._store import CheckpointStore
    from baft_torch.integrations.dcp._writer import BaftStorageWriter

__all__ = ["BaftStorageReader", "BaftStorageWriter", "CheckpointStore"]
