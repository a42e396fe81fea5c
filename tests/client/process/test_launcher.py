"""Test detection of the rank, world size and attempt ID from launcher variables."""

from __future__ import annotations

import pytest

from baft_client.process.launcher import INCARNATION_VARIABLE, find_attempt_id, find_rank, new_attempt_id
from baftd.errors import RankError, UsageError


def variables(text: str | dict[str, str]) -> dict[str, str]:
    """`A=1 B=2` as an environment."""
    return text if isinstance(text, dict) else dict(pair.split("=", 1) for pair in text.split())


@pytest.mark.parametrize(
    ("environ", "rank", "world", "launcher"),
    [
        ("RANK=3 WORLD_SIZE=8", 3, 8, "torchrun"),
        ("RANK=3 WORLD_SIZE=8 LOCAL_RANK=1 TORCHELASTIC_RUN_ID=x", 3, 8, "torchrun"),
        ("OMPI_COMM_WORLD_RANK=1 OMPI_COMM_WORLD_SIZE=2", 1, 2, "Open MPI"),
        ("MV2_COMM_WORLD_RANK=1 MV2_COMM_WORLD_SIZE=2", 1, 2, "MVAPICH"),
        ("PMI_RANK=1 PMI_SIZE=2", 1, 2, "MPICH"),
        ("HOROVOD_RANK=1 HOROVOD_SIZE=2", 1, 2, "Horovod"),
        ("RANK_ID=5 RANK_SIZE=8", 5, 8, "MindSpore"),
        ("MS_NODE_ID=5 MS_WORKER_NUM=8 MS_ROLE=MS_WORKER", 5, 8, "MindSpore"),
        ("RANK_ID=5 MS_WORKER_NUM=8", 5, 8, "MindSpore"),
        ("SLURM_PROCID=2 SLURM_NTASKS=4", 2, 4, "Slurm"),
        ("SLURM_PROCID=2 SLURM_NPROCS=4", 2, 4, "Slurm"),
        # torchrun under srun: one task a node, which starts the ranks
        ("RANK=9 WORLD_SIZE=16 TORCHELASTIC_RUN_ID=x SLURM_PROCID=1 SLURM_NTASKS=2", 9, 16, "torchrun"),
        # mpirun in an allocation: Slurm's variables are those of the batch script
        ("OMPI_COMM_WORLD_RANK=3 OMPI_COMM_WORLD_SIZE=4 SLURM_PROCID=0 SLURM_NTASKS=1", 3, 4, "Open MPI"),
        # torchrun started by mpirun, one a node
        ("RANK=5 WORLD_SIZE=8 TORCHELASTIC_RUN_ID=x OMPI_COMM_WORLD_RANK=1 OMPI_COMM_WORLD_SIZE=2", 5, 8, "torchrun"),
        # exported by hand, and agreeing
        ("RANK=1 WORLD_SIZE=2 SLURM_PROCID=1 SLURM_NTASKS=2", 1, 2, "torchrun"),
        # an allocation says how many tasks there may be, not which one this is
        ("SLURM_NTASKS=4 RANK=0 WORLD_SIZE=1", 0, 1, "torchrun"),
        ({"RANK": " 1 ", "WORLD_SIZE": "2\n"}, 1, 2, "torchrun"),
    ],
)  # fmt: skip
def test_rank_is_what_the_launcher_says(environ: str | dict[str, str], rank: int, world: int, launcher: str) -> None:
    info = find_rank(variables(environ))
    assert (info.rank, info.world, info.launched) == (rank, world, True)
    assert info.source.startswith(launcher)


@pytest.mark.parametrize(
    "environ", [{}, {"PATH": "/bin"}, {"RANK": "", "WORLD_SIZE": ""}, {"SLURM_NTASKS": "4"}, {"MASTER_PORT": "1"}]
)
def test_a_process_without_a_launcher_is_rank_0_of_1(environ: str | dict[str, str]) -> None:
    info = find_rank(variables(environ))
    assert (info.rank, info.world, info.launched) == (0, 1, False)


@pytest.mark.parametrize(
    ("environ", "words"),
    [
        ("WORLD_SIZE=8", ["WORLD_SIZE=8", "RANK is missing", "does not default to 0"]),
        ("RANK=3", ["RANK=3", "WORLD_SIZE is missing"]),
        ("OMPI_COMM_WORLD_RANK=3", ["Open MPI", "OMPI_COMM_WORLD_SIZE is missing"]),
        ("RANK_ID=3", ["RANK_SIZE or MS_WORKER_NUM is missing"]),
        ("MS_WORKER_NUM=8", ["RANK_ID or MS_NODE_ID is missing"]),
        ("MS_WORKER_NUM=8 MS_NODE_ID=worker-a", ["RANK_ID or MS_NODE_ID is missing"]),
        ("MS_WORKER_NUM=8 MS_ROLE=MS_SCHED", ["MS_ROLE is MS_SCHED"]),
        ("SLURM_PROCID=1", ["SLURM_NTASKS or SLURM_NPROCS is missing"]),
        ("RANK=three WORLD_SIZE=8", ["RANK='three' is not a non-negative integer"]),
        ("RANK=-1 WORLD_SIZE=8", ["RANK='-1'"]),
        ("RANK=1.0 WORLD_SIZE=8", ["RANK='1.0'"]),
        ({"RANK": "٣", "WORLD_SIZE": "8"}, ["not a non-negative integer"]),
        ("RANK=8 WORLD_SIZE=8", ["rank 8 is outside the range 0 to 7"]),
        ("RANK=0 WORLD_SIZE=0", ["invalid world size 0"]),
        ("RANK=0 WORLD_SIZE=2097152", ["invalid world size 2097152"]),
        ("RANK=1 WORLD_SIZE=2 SLURM_PROCID=0 SLURM_STEP_NUM_TASKS=2", ["conflicting", "Slurm", "rank 0 of 2"]),
        ("RANK=1 WORLD_SIZE=2 OMPI_COMM_WORLD_RANK=1 OMPI_COMM_WORLD_SIZE=4", ["conflicting", "of 2", "of 4"]),
    ],
)  # fmt: skip
def test_incomplete_or_disagreeing_is_an_error(environ: str | dict[str, str], words: list[str]) -> None:
    with pytest.raises(RankError) as caught:
        find_rank(variables(environ))
    for word in words:
        assert word in str(caught.value)


def test_arguments_override_the_environment() -> None:
    info = find_rank({"RANK": "3", "WORLD_SIZE": "8"}, rank=1, world=4)
    assert (info.rank, info.world) == (1, 4)
    assert find_rank({"RANK": "nonsense"}, rank=0, world=1).launched
    with pytest.raises(RankError, match="no world"):
        find_rank({}, rank=1)
    with pytest.raises(RankError, match="no rank"):
        find_rank({}, world=2)
    with pytest.raises(RankError, match="rank 4 is outside the range 0 to 3"):
        find_rank({}, rank=4, world=4)
    with pytest.raises(RankError):
        find_rank({}, rank=-1, world=4)


def test_incarnation_is_drawn_for_one_rank_and_needed_for_several() -> None:
    drawn = find_attempt_id({}, 1)
    assert len(drawn) == 32
    assert drawn != find_attempt_id({}, 1), "each start draws anew"
    assert find_attempt_id({}, 1, random_bytes=lambda n: b"\x0f" * n) == "0f" * 16
    assert find_attempt_id({}, 2, given="ab" * 16) == "ab" * 16
    assert find_attempt_id({INCARNATION_VARIABLE: "cd" * 16}, 2) == "cd" * 16
    assert find_attempt_id({INCARNATION_VARIABLE: "cd" * 16}, 2, given="ab" * 16) == "cd" * 16, "the variable overrides"
    with pytest.raises(RankError, match=r"2 ranks need a shared attempt ID .*BAFTD_INCARNATION"):
        find_attempt_id({}, 2)
    for bad in ("xyz", "AB" * 16, "ab" * 15, "ab" * 17):
        with pytest.raises(UsageError, match="32 lowercase hexadecimal"):
            find_attempt_id({INCARNATION_VARIABLE: bad}, 1)
        with pytest.raises(UsageError):
            find_attempt_id({}, 2, given=bad)
    assert new_attempt_id(lambda n: bytes(range(n))) == bytes(range(16)).hex()


BATCH = "SLURM_PROCID=0 SLURM_TASK_PID=77"
SALLOC = f"{BATCH} SLURM_NTASKS=4 SLURM_STEP_NUM_TASKS=1 SLURM_STEP_ID=4294967290"
SHARED = f"{INCARNATION_VARIABLE}={'a' * 32}"


@pytest.mark.parametrize(
    ("environ", "rank", "world"),
    [
        pytest.param(BATCH, 0, 1, id="sbatch"),
        pytest.param(f"{BATCH} SLURM_NTASKS=8", 0, 1, id="sbatch -n8"),
        pytest.param(f"{BATCH} SLURM_NTASKS=8 {SHARED}", 0, 1, id="sbatch -n8 with an incarnation"),
        pytest.param(f"{BATCH} RANK=1 WORLD_SIZE=2 TORCHELASTIC_RUN_ID=x", 1, 2, id="torchrun in sbatch"),
        pytest.param(f"{BATCH} SLURM_NTASKS=8 RANK=1 WORLD_SIZE=2", 1, 2, id="own launcher in sbatch"),
        pytest.param("SLURM_PROCID=1 RANK=3 WORLD_SIZE=4 TORCHELASTIC_RUN_ID=x", 3, 4, id="torchrun in srun"),
        pytest.param(f"{BATCH} SLURM_NTASKS=2 SLURM_STEP_NUM_TASKS=2", 0, 2, id="srun -n2"),
        pytest.param(f"{BATCH} SLURM_NTASKS=8 SLURM_STEP_NUM_TASKS=2", 0, 2, id="srun --preserve-env -n2"),
        pytest.param(f"{BATCH} SLURM_NTASKS=1 SLURM_STEP_NUM_TASKS=2", 0, 1, id="sbatch -n1 from a task"),
        pytest.param(SALLOC, 0, 1, id="salloc"),
        pytest.param(f"{SALLOC} RANK=1 WORLD_SIZE=2", 1, 2, id="own launcher in salloc"),
        pytest.param(f"SLURM_PROCID=0 SLURM_NTASKS=4 {SHARED}", 0, 4, id="forwarded into a container"),
    ],
)
def test_only_srun_tasks_take_their_rank_from_slurm(environ: str, rank: int, world: int) -> None:
    info = find_rank(variables(environ))
    assert (info.rank, info.world) == (rank, world)


def test_forwarded_slurm_variables_with_an_incarnation_argument() -> None:
    assert find_rank(variables("SLURM_PROCID=0 SLURM_NTASKS=4"), incarnation="a" * 32).world == 4
