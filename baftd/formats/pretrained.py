"""Describe the Hugging Face models of a PyTorch job, so that they can be exported without torch or transformers.

The adapter stores the encoded descriptions in the auxiliary state under `AUX_KEY`. Field names are part of the
checkpoint format.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence

import msgspec

from baftd.errors import FormatError

__all__ = ["AUX_KEY", "PretrainedModel", "SavedDirectory", "decode_models", "encode_models"]

AUX_KEY = "pretrained"
_MAX_BYTES = 1 << 28


class SavedDirectory(msgspec.Struct, frozen=True):
    """What `save_pretrained()` would write to one directory.

    Attributes:
        tensors: Maps each key of the weights file to the tensor's name in the checkpoint.
        files: The text of the configuration files, by file name.
        adapter: The name of the PEFT adapter, or None for a full model.
    """

    tensors: dict[str, str]
    files: dict[str, str]
    adapter: str | None = None


class PretrainedModel(msgspec.Struct, frozen=True):
    """A Transformers or PEFT model in the attached modules.

    Attributes:
        path: Its path in the attached module, without wrappers. It is empty for the attached module itself.
        prefix: The prefix of its tensors' names in the checkpoint, unless `attach(names=)` changes them.
        directories: One for a full model, or one per PEFT adapter.
        problem: Why the model could not be described. If set, `directories` is empty.
    """

    path: str
    prefix: str
    directories: list[SavedDirectory]
    problem: str = ""


def encode_models(models: Sequence[PretrainedModel]) -> bytes:
    """Serialize descriptions as compressed JSON. Every snapshot includes the result, so it must be small."""
    return zlib.compress(msgspec.json.encode(models))


def decode_models(data: bytes) -> list[PretrainedModel]:
    """Invert `encode_models`. Raise `FormatError` if `data` is malformed."""
    try:
        return msgspec.json.decode(zlib.decompressobj().decompress(data, _MAX_BYTES), type=list[PretrainedModel])
    except (TypeError, zlib.error, msgspec.DecodeError) as error:
        raise FormatError(f"invalid Hugging Face model description in the auxiliary state: {error}.") from error
