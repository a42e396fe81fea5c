"""Commands need neither memory for a whole tensor or shard, nor a descriptor for every rank."""

import os
import resource
import tempfile
import threading
import tracemalloc
from contextlib import contextmanager

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.numpy import load_file

from baftd.checkpoint.model.ids import CheckpointId
from baftd.convert import strided, tensor_reader
from baftd.convert.dcp import reader
from baftd.convert.shard_files import durable_shards, open_export
from baftd.daemon.handlers import keepalive
from baftd.daemon.service import ServiceHooks
from baftd.errors import TryAgain
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.storage.io.file_ops import OsFiles
from baftd.wire.client import Connection
from baftd.wire.messages import GcRequest, ListRequest
from tests.support.own_daemon import own_daemon
from tests.support.torch_saved import WEIGHT, local, save_ranks


def run(cli, command):
    code, _, err = cli(*command.split(), "--durable-dir", str(cli.dirs.durable))
    assert code == 0, err


def peak_heap(cli, command):
    tracemalloc.start()
    try:
        run(cli, command)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@contextmanager
def spare_descriptors(count):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir("/proc/self/fd")) + count, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_export_and_import_of_more_ranks_than_descriptors(cli):
    save_ranks(cli.dirs, [[local("w", WEIGHT + rank)] for rank in range(40)])
    with spare_descriptors(30):
        run(cli, "export --job gpt --to ranks --format mindspore")
        run(cli, "import ranks --job new --step 8")
        run(cli, "verify --job new")
        run(cli, "show 8 --job new --tensors")
        run(cli, "export --job new --to out")
    tensors = load_file("out/model.safetensors")
    assert all(np.array_equal(tensors[f"rank{rank}.w"], WEIGHT + rank) for rank in range(40))


def test_shards_that_an_export_has_closed_are_protected(cli):
    save_ranks(cli.dirs, [[local("w", WEIGHT)]] * 20)
    tier, checkpoint = DirectoryTier(cli.dirs.durable, node="n0"), CheckpointId(1, 8)
    shards = durable_shards(tier, "gpt", checkpoint)
    with open_export(shards, "out") as export:
        with pytest.raises(TryAgain, match="is reading it"):
            tier.delete("gpt", checkpoint)
        os.unlink(shards[0].path)
        os.utime(shards[1].path, (1, 1))
        for shard in export.shards[:2]:
            with pytest.raises(TryAgain, match="deleted or replaced"):
                shard.aux_state()
    assert tier.delete("gpt", checkpoint)


def test_a_transposed_tensor_is_exported_and_imported_in_blocks(cli, monkeypatch):
    monkeypatch.setattr(tensor_reader, "_BLOCK", 2 << 20)
    monkeypatch.setattr(reader, "_BLOCK_BYTES", 1 << 20)
    monkeypatch.delattr(tempfile, "TemporaryFile")
    table = np.arange(6 << 20, dtype=np.float32).reshape(-1, 512)
    entry, _ = local("model.table", table, strides=(1, len(table)))
    save_ranks(cli.dirs, [[(entry, table.T.tobytes())]])
    assert peak_heap(cli, "export --job gpt --to saved --format dcp") < table.nbytes
    assert peak_heap(cli, "import saved --job new") < table.nbytes
    run(cli, "export --job new --to out")
    assert np.array_equal(load_file("out/model.safetensors")["model.table"], table)


def test_an_export_keeps_one_copy_of_replicated_auxiliary_state(cli):
    ranks, nbytes = 24, 1 << 20
    save_ranks(cli.dirs, [[local("model.w", WEIGHT)]] * ranks, {"extra": {"vocabulary": bytes(nbytes)}})
    assert peak_heap(cli, "export --job gpt --to out --format dcp") < ranks * nbytes


@settings(deadline=None)
@given(st.permutations(range(3)), st.integers(4, 400), st.integers(0, 3), st.integers(1, 2))
def test_a_box_is_read_in_bounded_pieces_with_any_strides(order, max_read, start, step):
    storage = np.arange(7 * 8 * 9, dtype=np.uint32)
    tensor = storage.reshape(7, 8, 9).transpose(order)[:, ::step]

    def read(offset, length):
        assert length <= max_read
        return storage.tobytes()[offset : offset + length]

    box = tuple((10, 10 + size) for size in tensor.shape)
    block = np.zeros((4 - start,) * 3, np.uint32)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(strided, "MAX_READ", max_read)
        patch.setattr(strided, "MAX_GAP", max(4, max_read // 4))
        stored = strided.StoredBox(box, read, 0, [stride // 4 for stride in tensor.strides])
        stored.copy_to(block, ((10 + start, 14),) * 3)
    assert np.array_equal(block, tensor[start:4, start:4, start:4])


@pytest.mark.parametrize("request_type", [ListRequest, GcRequest])
def test_a_command_keeps_waiting_while_the_daemon_reads_manifests(run_dirs, monkeypatch, request_type):
    monkeypatch.setattr(keepalive, "INTERVAL", 0.01)
    may_answer = threading.Event()
    may_answer.set()

    class SlowDisk(OsFiles):
        def listdir(self, path):
            assert may_answer.wait(60)
            return super().listdir(path)

    hooks = ServiceHooks(storage_ops=SlowDisk())
    with (
        own_daemon(run_dirs.settings(durable_dir=str(run_dirs.durable)), hooks, release=may_answer.set),
        Connection(run_dirs.socket) as connection,
    ):
        connection.request(request_type())  # The startup reads the tier too.
        may_answer.clear()
        reply = connection.request(request_type(), on_progress=lambda report: may_answer.set())
        assert (may_answer.is_set(), reply.durable_problem) == (True, "")
