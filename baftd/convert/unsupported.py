"""Recognize common checkpoints that no adapter could resume from an import, and say what to do instead."""

from __future__ import annotations

import os
import zipfile
from glob import glob
from pathlib import Path

from baftd.errors import BaftError

__all__ = ["LOAD_IN_SCRIPT", "explain_unsupported"]

LOAD_IN_SCRIPT = (
    "Load the checkpoint in the training script, and pass its step to resume(initial_step=). Transformers' Trainer and "
    "Lightning need only their own resume_from_checkpoint or ckpt_path."
)
_MARKERS = {
    "an Orbax checkpoint": ("_CHECKPOINT_METADATA", "[0-9]*/_CHECKPOINT_METADATA", "manifest.ocdbt"),
    "a DeepSpeed checkpoint": ("*_model_states.pt", "zero_to_fp32.py"),
    "a checkpoint of Transformers' Trainer": ("training_args.bin",),
}


def explain_unsupported(location: Path, error: BaftError) -> None:
    """Replace the hint of a failed import if `location` is in the format of another library."""
    kinds = [kind for kind, names in _MARKERS.items() if any(glob(name, root_dir=location) for name in names)]
    if os.path.isfile(location) and zipfile.is_zipfile(location):
        kinds.append("a zip archive, such as a file of torch.save()")
    if kinds:
        error.hint = f"This is {kinds[0]}, and `baftd import` is for MindSpore and DCP checkpoints. {LOAD_IN_SCRIPT}"
