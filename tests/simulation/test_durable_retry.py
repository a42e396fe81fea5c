"""A step whose durable write was aborted can be selected again. No node may mistake that for the first write."""

from tests.simulation.script import run_script


def play(commands):
    return run_script(commands.replace("; ", "\n"))


def test_a_write_that_fails_after_the_next_one_is_due_does_not_block_the_tier():
    output = play(
        "cluster ranks=0/1 seconds=10; start; wait 10; step 1; wait 10; persist fail=n1; wait 10; step 2; persist"
    )
    assert "is committed (durable)" in output


def test_a_node_that_missed_the_abort_reports_its_shard_again():
    output = play(
        "cluster ranks=0/1 durable=1; start; step 1; hold n1; persist fail=n1; drop n0; release n1; deliver n0; "
        "save 1; persist"
    )
    assert "step-1.e1 is committed (durable)" in output


def test_a_canceled_write_starts_again_if_a_new_coordinator_selects_its_step_before_it_has_stopped():
    output = play(
        "cluster ranks=0/1 durable=9; start; step 1; drop n0; save 1; stop; deliver n0; back; save 1; "
        "persist fail=n1; persist"
    )
    assert output.count("n1: writes rank 1 step 1") == 2
    assert "step-1.e1 is committed (durable)" in output
