"""How MindSpore cut a rank's parameters, as bytes in the small state of its shard.

One MessagePack array: [version, pipeline stages, cuts, {parameter: number of its cut}]. Most parameters of a network
share a cut, and a snapshot holds this at every step, so equal cuts are written once. A cut is the array of the fields
of `Cut`, in their order.
"""

from __future__ import annotations

from dataclasses import astuple
from typing import TYPE_CHECKING, Annotated

import msgspec
from msgspec import Meta

from baftd.checkpoint.model.ids import MAX_WORLD
from baftd.errors import FormatError, UsageError
from baftd.formats.mindspore_cuts import Cut
from baftd.formats.mindspore_strategy import checked_tensor

if TYPE_CHECKING:
    from collections.abc import Mapping

__all__ = ["decode_cuts", "encode_cuts"]

VERSION = 1
_SOURCE = "the saved MindSpore strategy"

_Numbers = tuple[int, ...]
_Fields = tuple[_Numbers, tuple[_Numbers, ...], _Numbers | None, _Numbers, int, int, int | None]
_Saved = tuple[int, Annotated[int, Meta(ge=1, le=MAX_WORLD)], list[_Fields], dict[str, Annotated[int, Meta(ge=0)]]]

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(_Saved)


def encode_cuts(cuts: Mapping[str, Cut], stages: int) -> bytes:
    """The cuts of one rank's parameters, by name, and the number of pipeline stages of its job, as bytes.

    Raises UsageError for a number of stages that no job has.
    """
    if not 1 <= stages <= MAX_WORLD:
        raise UsageError(f"a job cannot have {stages} pipeline stages.")
    numbers: dict[Cut, int] = {}
    names = {name: numbers.setdefault(cut, len(numbers)) for name, cut in cuts.items()}
    return _encoder.encode((VERSION, stages, [astuple(cut) for cut in numbers], names))


def decode_cuts(data: bytes) -> tuple[dict[str, Cut], int]:
    """The cuts by name, in the order in which they were given, and the number of pipeline stages.

    Raises FormatError for bytes that `encode_cuts` cannot have made, and for another version of them.
    """
    try:
        version, stages, fields, names = _decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise FormatError(f"{_SOURCE} cannot be read: {error}.") from error
    if version != VERSION:
        raise FormatError(
            f"{_SOURCE} has version {version}; this baftd reads {VERSION}.",
            hint="Use a baftd of the version that wrote it, or a newer one.",
        )
    cuts = [Cut(*one) for one in fields]
    checked: set[int] = set()
    for name, number in names.items():
        if number >= len(cuts):
            raise FormatError(f"{_SOURCE}: parameter {name!r} has cut {number} of {len(cuts)}.")
        if number not in checked:
            checked_tensor(name, cuts[number].strategy(name), _SOURCE)
            checked.add(number)
    return {name: cuts[number] for name, number in names.items()}, stages
