"""Conversion of exceptions to error replies and back."""

from __future__ import annotations

from baftd.errors import Degraded
from baftd.wire.codec import error_reply, reply_error


def test_a_subclass_without_a_code_is_decoded_as_its_base() -> None:
    class SlowError(Degraded):
        def __init__(self, seconds: int) -> None:
            super().__init__(f"it took {seconds} s.", hint="Wait.")

    error = reply_error(error_reply(SlowError(3)))
    assert (type(error), error.message, error.hint) == (Degraded, "it took 3 s.", "Wait.")
