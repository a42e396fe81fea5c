"""Keep the event logs of finished runs, so that a long benchmark can be run in pieces and share its calibration."""

from __future__ import annotations

import argparse
import dataclasses
import hashlib
import json
from collections.abc import Callable
from pathlib import Path

from _goodput_analysis import Attempt

__all__ = ["Runs", "SavedRuns"]

Runs = dict[str, list[Attempt]]
"""The attempts of jobs that were measured together, by name."""


@dataclasses.dataclass(frozen=True)
class SavedRuns:
    """The runs in a directory. Without one, nothing is kept."""

    directory: Path | None
    note: Callable[[str], None]

    @staticmethod
    def add_argument(parser: argparse.ArgumentParser) -> None:
        """Add the option that names the directory."""
        parser.add_argument(
            "--runs", type=Path, metavar="DIRECTORY",
            help="keep finished runs here and reuse them, to continue after an interruption; empty it to measure again",
        )  # fmt: skip

    def get(self, name: str, parameters: object, run: Callable[[], Runs]) -> Runs:
        """Return the saved result of `run` for this name and the `repr` of these parameters, or else call it."""
        if self.directory is None:
            return run()
        path = self.directory / f"{name}-{hashlib.sha256(repr(parameters).encode()).hexdigest()[:8]}.json"
        if path.exists():
            self.note(f"reused the earlier run {path.name}")
            return {job: [Attempt(**each) for each in saved] for job, saved in json.loads(path.read_bytes()).items()}
        self.directory.mkdir(parents=True, exist_ok=True)
        runs = run()
        path.with_suffix(".partial").write_text(json.dumps(runs, default=dataclasses.asdict))
        path.with_suffix(".partial").rename(path)
        return runs
