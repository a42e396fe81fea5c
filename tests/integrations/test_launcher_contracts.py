"""baftd's assumptions about launchers, checked against their own parsers and stores."""

from __future__ import annotations

import os
import pickle
from unittest import mock

import pytest
from torch.distributed import TCPStore, run
from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import C10dRendezvousBackend
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import _RendezvousState

from baftd.run.launchers import Assignment, configure
from baftd.run.torchrun_store import reopen_rendezvous


@pytest.mark.parametrize(("host", "endpoint"), [("node-a", "node-a:20001"), ("fd00::1", "[fd00::1]:20001")])
def test_torchrun_reads_the_assignment(host: str, endpoint: str) -> None:
    with mock.patch.dict(os.environ, configure(["./t.sh"], {}, Assignment(1, 3, host, 20001, "a" * 32))[1]):
        args = run.parse_args(["t.py"])
    assert (args.nnodes, args.node_rank, run.get_rdzv_endpoint(args)) == ("3", 1, endpoint)


def test_accelerate_passes_the_assignment_to_torchrun() -> None:
    launch = pytest.importorskip("accelerate.commands.launch")
    command = ["accelerate", "launch", "--multi_gpu", "--num_processes=24", "t.py"]
    command, _ = configure(command, {}, Assignment(1, 3, "node-a", 20001, "a" * 32))
    args = launch._validate_launch_command(launch.launch_command_parser().parse_args(command[2:]))[0]
    launch.prepare_multi_gpu_env(args)
    assert (args.nnodes, args.node_rank, args.nproc_per_node, args.rdzv_endpoint) == ("3", 1, "8", "node-a:20001")


@pytest.mark.leaks("libuv keeps its signal pipe")
def test_only_a_closed_rendezvous_is_changed() -> None:
    store = TCPStore("127.0.0.1", 0, is_master=True)
    command = ["torchrun", "--rdzv-backend", "c10d", f"--rdzv_endpoint=127.0.0.1:{store.port}", "t.py"]
    environment, keys = {"PET_RDZV_ID": "gpt"}, store.num_keys()
    assert not reopen_rendezvous(command, environment)
    assert store.num_keys() == keys

    backend, state = C10dRendezvousBackend(store, "gpt"), _RendezvousState()
    state.closed, state.complete, state.round = True, True, 7
    backend.set_state(pickle.dumps(state))
    assert reopen_rendezvous(command, environment)
    assert vars(pickle.loads(backend.get_state()[0])) == vars(state) | {"closed": False}
    assert not reopen_rendezvous(command, environment)

    del backend, store
    assert not reopen_rendezvous(command, environment)
