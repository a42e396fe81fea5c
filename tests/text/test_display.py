"""Formatting of sizes and lists."""

import pytest

from baftd.text.display import format_bytes, join_limited


@pytest.mark.parametrize(
    ("count", "text"),
    [
        (0, "0 B"),
        (999, "999 B"),
        (1000, "0.98 KiB"),
        (3 << 29, "1.50 GiB"),
        (25 << 20, "25.0 MiB"),
        (1 << 50, "1024 TiB"),
    ],
)
def test_sizes_have_three_digits(count, text):
    assert format_bytes(count) == text


def test_required_and_available_sizes_never_look_equal():
    assert format_bytes((2 << 30) + 1, rounding="up") == "2.01 GiB"
    assert format_bytes(2 << 30, rounding="up") == format_bytes(2 << 30, rounding="down") == "2.00 GiB"
    assert format_bytes((2 << 30) - 1, rounding="down") == "1.99 GiB"


def test_long_lists_are_truncated_with_a_count():
    assert join_limited(["a", "b"], 2) == "a, b"
    assert join_limited(["a", "b", "c", "d"], 2, "; ") == "a; b and 2 more"
