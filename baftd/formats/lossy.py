"""The marker in the `__metadata__` of safetensors files whose weights were rounded by `baftd export --dtype`."""

from __future__ import annotations

import json

__all__ = ["LOSSY_KEY", "lossy_metadata"]

LOSSY_KEY = "baft.lossy"
_VERSION = 1


def lossy_metadata(dtype: str, job: str, step: int) -> dict[str, str]:
    """Return the metadata entries for the weights of `job` at `step`, rounded to the safetensors type `dtype`."""
    return {
        LOSSY_KEY: json.dumps({"version": _VERSION, "dtype": dtype, "job": job, "step": step}),
        # Releases before 0.3.0 ignore the marker, but their `baftd import` refuses a CRC that is not a number.
        "crc_num": "lossy export, not a checkpoint",
    }
