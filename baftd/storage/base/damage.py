"""The one distinction between a damaged source and an unavailable one.

A source is *damaged* only if its bytes were read and are wrong, and only then may a reader raise `VerificationFailed`.
Any other failure leaves it *unavailable*: a failed read, a broken destination, a node that cannot be asked. It may be
intact, so it must not be quarantined, dropped, deleted or skipped in favor of an older step.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from baftd.errors import Degraded, VerificationFailed

__all__ = ["is_damage", "using_destination"]


def is_damage(error: BaseException) -> bool:
    """Return True if `error`, raised while reading a source, proves that its bytes are wrong."""
    return isinstance(error, VerificationFailed)


@contextmanager
def using_destination() -> Iterator[None]:
    """Raise `Degraded` for a failure of the slot that receives a shard, so that it is not blamed on the source."""
    try:
        yield
    except (VerificationFailed, OSError) as error:
        raise Degraded(f"the slot that receives the shard is unusable: {error}") from error
