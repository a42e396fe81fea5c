"""Test `baftd plan` where replicas do not fit. tests/site/scenarios/fallback.py compares it with the daemons."""

import pytest

from baftd.checkpoint.sharding.layout import LayoutBuilder
from baftd.memory import journal
from baftd.tools.plan.modes import compare_modes

JOB = ("--rank-bytes=10GB", "--world=4", "--ranks-per-node=1", "--step-ms=6000", "--accelerator", "--durable")


@pytest.mark.parametrize(
    ("flags", "slots", "falls_back", "needed_gb"),
    [
        (["--node-memory=21GB"], 2, True, 40),
        (["--node-memory=34GB"], 3, True, 40),
        (["--node-memory=41GB"], 2, False, 0),
        (["--node-memory=41GB", "--copies=2"], 2, False, 60),
        (["--node-memory=26GB", "--redundancy=parity"], 2, True, 36.7),
        (["--node-memory=37GB", "--redundancy=parity"], 3, False, 0),
    ],
)
def test_the_plan_gives_up_the_replicas_that_do_not_fit(cli, flags, slots, falls_back, needed_gb):
    code, found = cli.json("plan", *JOB, *flags)
    memory = found["memory"]
    assert (code, memory["fits"]) == ((5, False) if needed_gb else (0, True))
    assert (memory["falls_back"], found["survival"]["any"]["1"]) == (falls_back, not falls_back)
    assert memory["nodes"]["node-0"]["slots_per_rank"] == slots
    assert (memory["needed_for_replicas"] or 0) == pytest.approx(needed_gb * 1e9, rel=0.01)
    assert (found["forecast"]["replication_cores"] == 0) == falls_back


def test_the_memory_named_for_replicas_includes_the_journal(cli):
    job = ("plan", "--rank-bytes=12MiB", "--world=2", "--ranks-per-node=1")
    needed = cli.json(*job, "--node-memory=34MiB")[1]["memory"]["needed_for_replicas"]
    files = cli.json(*job, f"--node-memory={needed}B")[1]["memory"]["nodes"]["node-0"]["total"]
    assert needed > files + journal.REWRITE_BYTES


def test_a_job_needs_two_slots(cli):
    code, found = cli.json("plan", *JOB, "--node-memory=19GB")
    assert (code, "forecast" in found) == (5, False)
    assert found["memory"]["missing"] == pytest.approx(40.2e9 - 19e9, rel=0.01)  # with 0.5% for metadata


def test_a_node_with_a_small_stage_stands_in_for_a_full_one():
    builder = LayoutBuilder(3)
    for rank, gib in enumerate([10, 2, 2]):
        builder.add(f"w{rank}", "U8", (gib << 30,), {rank: [((0, gib << 30),)]})
    plan = compare_modes(builder.build(), dict(enumerate("abc")), memory=31 << 30, slots=3).selected
    assert plan.survives_one_failure
    assert plan.memory["a"].received == 0


@pytest.mark.parametrize(("tls", "cpu_seconds"), [("false", 11), ("true", 33), (None, 33)])
def test_replication_takes_cores(cli, monkeypatch, tls, cpu_seconds):
    if tls is not None:
        monkeypatch.setenv("BAFTD_BULK_TLS", tls)
    forecast = cli.json("plan", *JOB, "--interval=10 steps", "--cores=2")[1]["forecast"]
    assert forecast["replication_cores"] == pytest.approx(cpu_seconds / 60)
    assert forecast["replication_seconds"] == pytest.approx(cpu_seconds / 2)
