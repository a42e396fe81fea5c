"""Test the forecast of `baftd plan`. `tests/site/test_real_size.py` compares it with simulated jobs."""

import pytest

SIZE = ("--rank-bytes", "48GB", "--world", "32")
JOB = (*SIZE, "--step-ms", "3000", "--accelerator", "--copy-rate", "25GB", "--interval=auto")
STATE = 8 * 48e9


def forecast(cli, *flags):
    code, found = cli.json("plan", *flags)
    assert code == 0, found
    return found["forecast"]


@pytest.mark.parametrize(
    ("flags", "steps", "limit", "copies"),
    [
        ([], 3, "commit", 6),
        (["--cores=16"], 5, "commit", 6),
        (["--interval=1 steps"], 3, "commit", 6),
        (["--interval=20 steps"], 20, "setting", 6),
        (["--overhead-budget=0.05%"], 5, "budget", 6),
        (["--memory-limit=2000GB"], 5, "memory", 5),
        (["--memory-limit=1600GB"], 10, "memory", 4),
        (["--memory-limit=2000GB", "--bounce-buffers"], 11, "memory", 5),
        (["--node-memory=2000GB", "--bounce-buffers"], 5, "memory", 6),
    ],
)
def test_interval_and_memory(cli, monkeypatch, flags, steps, limit, copies):
    monkeypatch.setenv("BAFTD_BULK_TLS", "false")
    found = forecast(cli, *JOB, *flags)
    assert (found["interval_steps"], found["limited_by"]) == (steps, limit)
    assert found["peak_memory_bytes"] == pytest.approx(copies * STATE, rel=1e-3)


@pytest.mark.parametrize(("step_ms", "steps"), [(60_000, 1), (30_000, 2)])
def test_four_slots_keep_up_if_few_steps_commit_during_a_replication(cli, step_ms, steps):
    found = forecast(cli, *SIZE, f"--step-ms={step_ms}", "--accelerator", "--interval=auto")
    assert (round(found["replication_seconds"]), found["interval_steps"]) == (64, steps)


def test_tls_limits_the_rate_of_replication_by_default(cli):
    assert forecast(cli, *JOB)["replication_seconds"] == pytest.approx(STATE / (4 * 1.5e9), rel=1e-3)


def test_bounce_buffers_can_exceed_the_limit(cli):
    code, found = cli.json("plan", *JOB, "--memory-limit=1000GB", "--bounce-buffers")
    assert (code, "forecast" in found) == (5, False)


def test_bounce_buffers_shrink_with_deduplication(cli):
    job = ("--preset=llama-2-7b", "--dp=8", "--step-ms=3000", "--accelerator", "--bounce-buffers")
    assert forecast(cli, *job, "--memory-limit=400GB")["bounce_bytes"] == pytest.approx(14 * 6.74e9, rel=0.01)


def test_a_short_exit_wait_is_reported(cli):
    found = forecast(cli, *JOB, "--durable", "--disk-rate=4GB/s")
    assert found["delayed_save_seconds"] == pytest.approx(3 + 48 / 25 + 384 / 100 + 384 / 4)
    assert "exit_wait is 20 s" in found["warnings"][0]
    assert forecast(cli, *JOB, "--durable", "--disk-rate=4GB/s", "--exit-wait=2min")["warnings"] == []


def test_the_bytes_per_step_also_limit_replication(cli):
    assert forecast(cli, *JOB, "--network-bytes=3GB")["replication_seconds"] == pytest.approx(384)
    assert forecast(cli, *JOB, "--network-bytes=0")["replication_seconds"] is None


def test_without_replicas_the_durable_tier_bounds_the_loss(cli):
    found = forecast(cli, *JOB, "--redundancy=none", "--no-durable")
    assert found["at_risk_seconds"] is found["final_save_seconds"] is found["replication_seconds"] is None
    assert 300 < forecast(cli, *JOB, "--redundancy=none", "--durable")["at_risk_seconds"] < 900


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (SIZE[:2], "requires --world"),
        ((*SIZE, "--tp=2"), "--tp cannot be used with --rank-bytes"),
        ((*SIZE, "--disk-rate=1GB"), "--disk-rate also requires"),
        ((*SIZE, "--bounce-buffers"), "requires --accelerator"),
        ((*JOB, "--network-rate=0"), "greater than 0"),
    ],
)
def test_invalid_flags(cli, flags, message):
    code, found = cli.json("plan", *flags)
    assert code == 2
    assert message in str(found)
