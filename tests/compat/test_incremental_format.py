"""Read and extend stored incremental checkpoints (shard manifest version 2). Do not regenerate the archive.

It holds steps 2 and 3 of job "gpt": `table_at` as a full copy and two patches, and the unchanged tensor "frozen".
"""

from __future__ import annotations

from pathlib import Path

from safetensors.numpy import load

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.serialization.framing import read_manifest
from baftd.storage.filesystem.tier import DirectoryTier
from scripts.harness.daemon import RunDirs
from tests.compat.archive import unpack
from tests.support.incremental import Model, read_back

ARCHIVE = Path(__file__).parent / "golden" / "incremental-2" / "sparse.tar.xz"
FROZEN = b"frozen" * 100


def table_at(step: int) -> bytearray:
    table = bytearray(number % 251 for number in range(70_001))
    for number in range(1, step + 1):
        table[1000 * number] = table[-number] = 255
    return table


def test_stored_checkpoints_read_back_and_serve_as_a_base(run_dirs: RunDirs) -> None:
    unpack(ARCHIVE, run_dirs, None)
    tier = DirectoryTier(run_dirs.durable, node="n0")
    for step in (2, 3):
        tensors = load(read_back(tier, CheckpointId(1, step)))
        assert (tensors["table"].tobytes(), tensors["frozen"].tobytes()) == (table_at(step), FROZEN)
    model = Model(run_dirs.shm)
    model.step, model.tensors = 3, {"table": table_at(4), "frozen": bytearray(FROZEN)}
    assert model.save(tier) < 7000  # only if the block digests are computed as they were
    assert model.warnings == []
    model.check(tier)


def test_only_incremental_shards_have_the_version_that_the_release_rejects(run_dirs: RunDirs) -> None:
    tier, model = DirectoryTier(run_dirs.durable, node="n0"), Model(run_dirs.shm, table=100)
    for incremental, version in ((False, 1), (True, 2)):
        model.save(tier, incremental=incremental)
        (record,) = read_manifest((run_dirs.durable / f"gpt/step-{model.step}.e1/rank-00000.manifest").read_bytes(), "")
        assert (record["version"], "incremental" in record) == (version, incremental)
