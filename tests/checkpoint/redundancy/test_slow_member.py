"""Which member leaves a parity group whose transfers are slow."""

from baftd.checkpoint.redundancy.slow_member import EncoderProgress, SlowMemberSearch
from baftd.checkpoint.redundancy.transfer_pace import WINDOW_SECONDS

GB = 10**9


def first_windows(sources, step=1, retrying=""):
    """Return the window after which each suspect would leave, if every member with a source receives slowly."""
    found = {}
    for node in sources:
        search = SlowMemberSearch(node, sources, step, 100 * GB, 0.0, is_retry=node == retrying)
        for window in range(1, 9):
            progress = {member: EncoderProgress(window * GB, source) for member, source in sources.items()}
            if search.is_suspect(progress, window * WINDOW_SECONDS):
                found.setdefault(node, window)
    return found


def test_the_node_at_one_end_of_all_slow_transfers_leaves_at_once():
    assert first_windows({"a": "slow", "b": "slow", "slow": "a"}) == {"slow": 1}
    assert first_windows({"a": "", "b": "slow", "slow": "a"}) == {"slow": 1}


def test_no_node_leaves_while_buffers_are_allocated():
    assert first_windows({"a": "", "b": ""}) == {}


def test_equal_suspects_leave_in_turn_and_the_order_changes():
    turns = [first_windows({"a": "b", "b": "a"}, step) for step in range(0, 256, 32)]
    assert all(turn["a"] != turn["b"] for turn in turns)
    assert {min(turn, key=turn.get) for turn in turns} == {"a", "b"}


def test_a_node_that_was_left_out_leaves_before_its_partner():
    for step in range(8):
        turn = first_windows({"a": "b", "b": "a"}, step, retrying="b")
        assert turn["b"] < turn["a"]
