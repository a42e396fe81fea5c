"""Serialize the MindSpore shardings of a rank's parameters for the auxiliary state of its shard.

The format is one MessagePack array: [version, pipeline stages, shardings, {parameter: sharding index}]. Every snapshot
includes it and most parameters share a sharding, so each distinct one is written once, as the fields of `Cut` in order.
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
    """Serialize a rank's shardings, by parameter name, and the job's number of pipeline stages.

    Raises:
        UsageError: `stages` is out of range.
    """
    if not 1 <= stages <= MAX_WORLD:
        raise UsageError(f"a job cannot have {stages} pipeline stages.")
    numbers: dict[Cut, int] = {}
    names = {name: numbers.setdefault(cut, len(numbers)) for name, cut in cuts.items()}
    return _encoder.encode((VERSION, stages, [astuple(cut) for cut in numbers], names))


def decode_cuts(data: bytes) -> tuple[dict[str, Cut], int]:
    """Return the shardings by name, in their original order, and the number of pipeline stages.

    Raises:
        FormatError: The data is not the output of `encode_cuts`, or has another version.
    """
    try:
        version, stages, fields, names = _decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise FormatError(f"{_SOURCE} cannot be read: {error}.") from error
    if version != VERSION:
        raise FormatError(
            f"{_SOURCE} has version {version}; this baftd reads {VERSION}.",
            hint="Use the baftd version that wrote it, or a newer one.",
        )
    cuts = [Cut(*values) for values in fields]
    checked: set[int] = set()
    for name, number in names.items():
        if number >= len(cuts):
            raise FormatError(
                f"{_SOURCE}: parameter {name!r} refers to sharding {number}, but there are only {len(cuts)}."
            )
        if number not in checked:
            checked_tensor(name, cuts[number].strategy(name), _SOURCE)
            checked.add(number)
    return {name: cuts[number] for name, number in names.items()}, stages
