"""What launchers and trainers get from `baftd run --nnodes`."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from baft_client.process import _nodes
from baft_client.process.launcher import find_rank
from baftd.errors import RankError, UsageError
from baftd.run.launchers import Assignment, check_conflicts, configure, shorter_waits

SECOND = Assignment(1, 3, "node-a", 20001, "ab" * 16)


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("torchrun --nnodes 2 --node_rank=1 t.py", "--nnodes of torchrun and the option --node_rank"),
        ("/bin/torchrun --no-python -r 3 --stand t", "--stand"),
        ("env A=1 python3 -u -X dev -m torch.distributed.run -m --max-r 3 t", "--max-r"),
        ("numactl -m 0 torchrun --rdzv-backend c10d t.py", "--rdzv-backend"),
        ("msrun --sim_level -1 --worker_n 8 t.py", "--worker_n"),
        ("msrun --local_worker_num many t.py", "'many'"),
        ("accelerate launch --multi_gpu --num-machines 2 t.py", "--num-machines"),
        ("deepspeed t.py", "torchrun --nproc-per-node"),
    ],
)
def test_conflicts_are_named(command: str, cause: str) -> None:
    with pytest.raises(UsageError, match=cause):
        check_conflicts(command.split(), {})


def test_variables_conflict_even_behind_a_wrapper() -> None:
    with pytest.raises(UsageError, match="with the variable PET_MAX_RESTARTS"):
        check_conflicts(["./train.sh"], {"PET_MAX_RESTARTS": "3", "PET_STANDALONE": "0", "PET_NPROC_PER_NODE": "8"})


@pytest.mark.parametrize(
    "command",
    [
        "torchrun --max-restarts 0 --rdzv-conf timeout=60 t.py --nnodes 2",
        "torchrun --module t --standalone",
        "python -m t --launcher msrun --node_rank 1",
        "bash t.sh torchrun --nnodes 2",
        "conda run -n deepspeed python t.py",
    ],
)
def test_other_arguments_are_left_alone(command: str) -> None:
    check_conflicts(command.split(), {})
    assert configure(command.split(), {}, SECOND)[0] == command.split()


@pytest.mark.parametrize(("options", "workers"), [([], 24), (["--local_w", "2"], 6)])
def test_msrun_gets_arguments(options: list[str], workers: int) -> None:
    rest = [*options, "t.py", "--local_worker_num=5"]
    added = [f"--worker_num={workers}", "--node_rank=1", "--master_addr=node-a", "--master_port=20001"]
    assert configure(["msrun", *rest], {}, SECOND)[0] == ["msrun", *added, *rest]


@pytest.mark.parametrize(
    ("inner", "expected"),
    [
        ({}, (1, 3)),
        ({"MS_NODE_ID": "3", "MS_WORKER_NUM": "6"}, (3, 6)),
        ({"TORCHELASTIC_RUN_ID": "none", "RANK": "1", "WORLD_SIZE": "3"}, (1, 3)),
    ],
)
def test_ranks_do_not_count_spares(inner: dict[str, str], expected: tuple[int, int]) -> None:
    outer = {"SLURM_PROCID": "3", "SLURM_STEP_NUM_TASKS": "4", "PMI_RANK": "3", "PMI_SIZE": "4", "RANK": "3"}
    found = find_rank(configure(["./t.sh"], outer, SECOND)[1] | inner)
    assert (found.rank, found.world) == expected


def test_a_separate_job_on_each_node_is_refused() -> None:
    with pytest.raises(RankError, match="rank 0 on node rank 1"):
        find_rank(configure(["./t.sh"], {}, SECOND)[1] | {"MS_NODE_ID": "0", "MS_WORKER_NUM": "8"})


def test_ranks_derive_a_new_id_for_each_session(monkeypatch: pytest.MonkeyPatch) -> None:
    environment, ranks = configure(["./t.sh"], {}, SECOND)[1], []
    for jobs in ("aa", "baa"):
        monkeypatch.setattr(_nodes, "_sessions", Counter())
        ranks.append([_nodes.next_attempt_id(environment, job) for job in jobs][-2:])
    assert ranks[0] == ranks[1]
    assert len(set(ranks[0])) == 2
    assert "BAFTD_INCARNATION" not in environment
    assert configure(["./t.sh"], {"BAFTD_INCARNATION": "0" * 32}, SECOND)[1]["BAFTD_INCARNATION"] == SECOND.attempt_id


@pytest.mark.parametrize("command", [["torchrun", "t.py"], ["./t.sh"]])
def test_kubeflow_variables_are_replaced(command: list[str]) -> None:
    names = [f"PET_{name}" for name in ("NNODES", "NODE_RANK", "MASTER_ADDR", "MASTER_PORT", "NPROC_PER_NODE")]
    injected = dict(zip(names, ["4", "3", "pod-0", "29500", "8"], strict=True))
    check_conflicts(command, injected)
    assert [configure(command, injected, SECOND)[1][name] for name in names] == ["3", "1", "node-a", "20001", "8"]


@pytest.mark.parametrize(
    ("arguments", "nnodes", "warns"),
    [("t.py --num_processes 8", 3, True), ("--multi_gpu --num-processes 24 t.py", 3, False), ("t.py", 1, False)],
)
def test_accelerate_warns_about_idle_devices(arguments: str, nnodes: int, warns: bool) -> None:
    command, reports = ["accelerate", "launch", *arguments.split()], []
    check_conflicts(command, {})
    configure(command, {}, replace(SECOND, nnodes=nnodes), reports.append)
    assert ["devices may stay idle" in text for text in reports] == [True] * warns


@pytest.mark.parametrize(
    ("field", "servers", "problem"),
    [
        ("pod_ip", "10.0.0.1 10.0.0.2 10.0.0.3", ""),
        ("server_id", "a b c", ""),
        ("server_id", "10.9.0.3 10.9.0.2 10.9.0.1", ""),
        ("pod_ip", "10.0.0.1 10.0.0.2 10.0.0.3 10.0.0.4", "4, not 3"),
        ("container_ip", "10.0.0.1 10.0.0.3 10.0.0.2", "b at node rank 1"),
        ("server_id", "a b replaced", "c at node rank 2"),
    ],
)
@pytest.mark.parametrize("variable", ["RANK_TABLE_FILE", "MINDSPORE_HCCL_CONFIG_PATH"])
def test_all_nodes_drop_a_rank_table_that_disagrees(
    variable: str, field: str, servers: str, problem: str, tmp_path: Path
) -> None:
    listed = [
        {field: name, "device": [{"rank_id": str(8 * index + device)} for device in range(8)]}
        for index, name in enumerate(servers.split())
    ]
    (table := tmp_path / "table.json").write_text(json.dumps({"server_list": listed[::-1]}))
    members = replace(SECOND, hosts=["10.0.0.1", "10.0.0.2", "10.0.0.3"], nodes=["a", "b", "c"])
    for rank, program in enumerate(["msrun", "torchrun", "./t.sh"]):
        reports: list[str] = []
        _, variables = configure([program], {variable: str(table)}, replace(members, node_rank=rank), reports.append)
        assert (variable in variables) == (not problem)
        assert [problem in text for text in reports] == [True] * bool(problem)


@pytest.mark.parametrize("text", [None, "", "[]", "{}", '{"server_list": []}', '{"server_list": [{"device": [1]}]}'])
def test_an_unreadable_rank_table_is_kept(text: str | None, tmp_path: Path) -> None:
    table, reports = tmp_path / "table.json", []
    if text is not None:
        table.write_text(text)
    assert "RANK_TABLE_FILE" in configure(["msrun"], {"RANK_TABLE_FILE": str(table)}, SECOND, reports.append)[1]
    assert "cannot check" in reports[0]


@pytest.mark.parametrize(
    ("command", "environment", "is_shortened"),
    [
        ("msrun train.py --worker_num 512", {}, True),
        ("msrun --worker_num=64 train.py", {}, True),
        ("msrun --worker_num 72 train.py", {}, False),
        ("msrun train.py", {"MS_RETRY_INTERVAL_UPPER": "9"}, False),
        ("torchrun train.py", {}, False),
    ],
)
def test_only_a_small_msrun_job_gets_faster_heartbeats(command, environment, is_shortened):
    expected = {"MS_RETRY_INTERVAL_LOWER": "1", "MS_RETRY_INTERVAL_UPPER": "1"} if is_shortened else {}
    assert shorter_waits(command.split(), environment) == expected
