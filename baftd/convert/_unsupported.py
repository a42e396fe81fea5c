"""Recognize common checkpoints that no adapter could resume from an import, and say what to do instead."""

from __future__ import annotations

import os
from glob import glob
from pathlib import Path

from baftd.errors import UsageError

__all__ = ["LOAD_IN_SCRIPT", "refuse_unsupported"]

LOAD_IN_SCRIPT = (
    "Load it in the training script as before, and pass its step to resume(initial_step=). Transformers' Trainer and "
    "Lightning need only their own resume_from_checkpoint or ckpt_path."
)
_MARKERS = {
    "an Orbax checkpoint": ("_CHECKPOINT_METADATA", "[0-9]*/_CHECKPOINT_METADATA", "manifest.ocdbt"),
    "a DeepSpeed checkpoint": ("*_model_states.pt", "zero_to_fp32.py"),
    "a checkpoint of Transformers' Trainer": ("training_args.bin",),
}


def refuse_unsupported(location: Path) -> None:
    """Raise UsageError if `location` is in the format of another library."""
    kinds = [kind for kind, names in _MARKERS.items() if any(glob(name, root_dir=location) for name in names)]
    if os.path.isfile(location) and _is_zip(location):
        kinds.append("a zip archive, such as a file of torch.save()")
    if kinds:
        raise UsageError(
            f"{location} is {kinds[0]}, but `baftd import` reads only MindSpore and DCP checkpoints.",
            hint=LOAD_IN_SCRIPT,
        )


def _is_zip(path: Path) -> bool:
    try:
        with path.open("rb") as file:
            return file.read(4) == b"PK\x03\x04"
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}.") from error
