"""A new coordinator continues the durable write and the replication that all nodes name, and no others."""

import pytest

from tests.simulation.test_durable_retry import play

RESTARTS = ["wipe", "stop; back", "wipe; wipe"]


@pytest.mark.parametrize("restart", RESTARTS)
def test_the_write_of_a_superseded_step_continues(restart):
    output = play(f"cluster ranks=0/1 durable=9; start; step 1; save 1; step 2; {restart}; step 3; persist")
    assert "stops the durable write" not in output
    assert "step-1.e1 is committed (durable)" in output


@pytest.mark.parametrize("restart", RESTARTS)
def test_the_replication_of_a_superseded_step_continues(restart):
    output = play(f"cluster ranks=0/1 slots=4 copies=1; start; step 1; step 2; {restart}; copy")
    assert "step-1.e1 is committed (peer)" in output


def test_a_write_that_a_later_node_has_not_seen_begin_is_selected_again():
    output = play("cluster ranks=0/1 durable=9; start; step 1; drop n1; save 1; stop; deliver n1; back; persist")
    assert "n0: stops the durable write" in output
    assert "step-1.e1 is committed (durable)" in output


@pytest.mark.parametrize(("stale", "failing"), [("n0", "n1"), ("n1", "n0")])
def test_a_round_that_one_node_has_seen_fail_does_not_continue(stale, failing):
    output = play(
        f"cluster ranks=0/1 slots=4 copies=1; start; step 1; step 2; drop {stale}; copy fail={failing}; "
        f"stop; deliver {stale}; back; copy"
    )
    assert output.count("is not replicated") == 1
    assert "step-1.e1 is committed (peer)" not in output
    assert "step-2.e1 is committed (peer)" in output
