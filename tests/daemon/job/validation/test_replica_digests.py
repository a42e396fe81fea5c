"""When two ranks differ, every node of the job asks their daemons for the tensors."""

from types import SimpleNamespace

from baftd.daemon.job.validation import replica_digests
from baftd.daemon.job.validation.replica_digests import ReplicaDigests
from baftd.wire.messages import WireToken
from baftd.wire.messages.equality import DigestQuery


def test_a_shard_is_described_once_for_all_nodes(monkeypatch):
    described = []

    def tensors_of(layout, shard):
        described.append((shard.rank, shard.step))
        return {b"id": ("w", f"{shard.rank} {shard.step}".encode())}

    monkeypatch.setattr(replica_digests, "tensors_of", tensors_of)
    digests = ReplicaDigests(None, "job", SimpleNamespace(layouts={b"tree": object()}))
    shards = [(rank, step) for step in (5, 6) for rank in (0, 1)]
    for rank, step in shards:
        digests.add(SimpleNamespace(rank=rank, step=step, tree_digest=b"tree", replicas=()), None)
    for _ in range(100):
        for rank, step in shards:
            report = digests.report(DigestQuery(WireToken(1, "0" * 32), step, rank), [])
            assert report.tensors == {b"id": ("w", f"{rank} {step}".encode())}
    assert described == shards
