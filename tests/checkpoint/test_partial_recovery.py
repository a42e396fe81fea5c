"""Plan partial recoveries. tests/integrations/test_torchrec_dlrm.py carries them out."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import EpochMetadata, ShardAddress, ShardMetadata, StoredShard
from baftd.checkpoint.serialization.header import parse_shard_header, plan_shard
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.serialization.state_tree import TreeTensor, decode
from baftd.convert.partial import PartialPlan, SavedRank, select_steps
from baftd.errors import NothingRestorable, UsageError

TOKEN = FencingToken(1, "0" * 32)


def held(rank: int, step: int) -> StoredShard:
    return StoredShard(ShardMetadata(TOKEN, rank, 3, step, step, b"", b"", 0), ShardAddress("memory", f"n{rank}", {}))


def matrix(name: str, start: int = 0, stop: int = 6) -> TensorEntry:
    rows = stop - start
    return TensorEntry(name, "U8", (rows, 4), 4 * rows, global_shape=(6, 4), ranges=((start, stop), (0, 4)))


def plan(state: Callable[[int, int], Any] = lambda *_: {}, tensors: Callable[[int, int], Any] = lambda *_: ()) -> Any:
    """Lose rank 2 between steps 10 and 15. The arguments return additions for a rank and a step."""

    def saved(rank: int, step: int) -> SavedRank:
        entries = [matrix("model.dense"), matrix("model.t", 2 * rank, 2 * rank + 2), *tensors(rank, step)]
        layout = plan_shard(entries, 0, job="j", rank=rank, world=3)
        header = parse_shard_header(layout.render_header(TOKEN, step=step, updates=step, aux_length=0))
        aux_state = {"modules": {"optim.fused.t": {"iter": step}}, **state(rank, step)}
        return SavedRank(held(rank, step), header, aux_state, bytes([step]) * 160)

    return PartialPlan({rank: saved(rank, 10) for rank in range(3)}, {rank: saved(rank, 15) for rank in range(2)})


def test_selects_the_newest_usable_step_of_all_survivors() -> None:
    history = History()
    history.merge([EpochMetadata(TOKEN, 3, None)])
    history.quarantine(CheckpointId(1, 16), "replicas differ")
    shards = [held(r, step) for step, ranks in {5: 3, 10: 3, 14: 2, 15: 2, 16: 2, 17: 1}.items() for r in range(ranks)]
    assert [found[0].shard.step for found in select_steps("j", shards, history)] == [10, 15]
    with pytest.raises(UsageError, match="no step after the complete step 10"):
        select_steps("j", shards[:6], history)
    with pytest.raises(NothingRestorable):
        select_steps("j", shards[6:], history)


def test_only_table_rows_and_rank_specific_values_are_stale() -> None:
    found = plan(lambda rank, step: {"extra": {"rates": [1 / step] * (rank + 1), "seed": rank, "sum": rank + step}})
    steps = {entry.name: saved.header.step for entry, saved in found.lost[2].sources.items()}
    assert steps == {"model.dense": 15, "model.t": 10}
    assert (found.stale_rows, found.rows) == (2, 6)
    assert decode(found.lost[2].aux_state)["extra"] == {"rates": [1 / 15] * 3, "seed": 2, "sum": 12}
    assert found.notes[-1].endswith("from step 10: extra.sum.")


def test_the_batch_position_advances_but_opaque_loader_state_stays_stale() -> None:
    found = plan(lambda rank, step: {"batches": {"epoch": 0, "index": step, "epoch_rng": rank, "loader": [rank, step]}})
    assert decode(found.lost[2].aux_state)["batches"] == {"epoch": 0, "index": 15, "epoch_rng": 2}
    found = plan(lambda rank, step: {"loader": {"index": step, "offset": rank + step}})
    assert decode(found.lost[2].aux_state)["loader"] == {"index": 10, "offset": 12}
    assert "They repeat batches" in found.notes[1]


@pytest.mark.parametrize(
    ("additions", "message"),
    [
        ({"tensors": lambda r, s: [matrix("model.sharded", r, r + 1)]}, "stale: model.sharded"),
        ({"tensors": lambda r, s: [TensorEntry("model.mean", "U8", (1,), 1)]}, "stale: model.mean"),
        ({"tensors": lambda r, s: [matrix("model.late")] * (s > 10)}, "have changed since step 10"),
        ({"state": lambda r, s: {"extra": {"x": TreeTensor("U8", (2,), bytes([r, s]))}}}, "stale: extra.x"),
        ({"state": lambda r, s: {"optimizers": [{"lr": r + s}]}}, "stale: optimizers.lr"),
        ({"state": lambda r, s: {"modules": {}}}, "no TorchRec table"),
    ],
)
def test_refuses_other_stale_state(additions: dict[str, Any], message: str) -> None:
    with pytest.raises(UsageError, match=message):
        plan(**additions)
