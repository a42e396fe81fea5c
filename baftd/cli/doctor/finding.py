"""The result of a check."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

__all__ = ["Finding"]


@dataclass(frozen=True)
class Finding:
    """The result of one check: one row of the doctor's output, with optional advice."""

    name: str
    state: Literal["ok", "warn", "fail"]
    text: str
    advice: str = ""
