"""Run the Hugging Face Trainer programs, and compare resumed runs with uninterrupted ones."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.framework_jobs import Jobs, Run, framework_path

VERSIONS = ["newest", *(pytest.param(name, marks=pytest.mark.full) for name in ("oldest", "middle"))]

_references: dict[str, Any] = {}


def version_path(version: str) -> list[Path]:
    """Return the module search path that selects one of `VERSIONS` of transformers."""
    return [] if version == "newest" else [framework_path(f"transformers-{version}")]


class Trainers:
    def __init__(self, jobs: Jobs, version: str = "newest") -> None:
        self.jobs = jobs
        self.version = version
        self.output = jobs.dirs.base / "output"

    def run(self, **config: Any) -> Run:
        return self.jobs.run(**{"job": "gpt", "output": str(self.output), **config})

    def finish(self, **config: Any) -> Any:
        return self.run(**config).check().reports[0]

    def references(self, **config: Any) -> Any:
        """Return each rank's result of an uninterrupted run without baftd."""
        config = {name: value for name, value in config.items() if name not in ("env", "enable")}
        key = json.dumps([self.version, config], sort_keys=True)
        if key not in _references:
            run = self.run(**config, job=None, output=f"reference-{len(_references)}").check()
            _references[key] = [report["result"] for report in run.reports]
        return _references[key]

    def reference(self, **config: Any) -> Any:
        return self.references(**config)[0]

    def check_resume(self, kills: list[int], kill_in: str = "step", **config: Any) -> Run:
        """Kill a job at each step in turn, and check that it ends like the reference."""
        for step in kills:
            self.run(**config, kill=step, kill_in=kill_in).check_killed()
        run = self.run(**config).check()
        for report, expected in zip(run.reports, self.references(**config), strict=True):
            assert report["starts"] == [kills[-1]], report["starts"]
            assert report["steps"] == list(range(kills[-1] + 1, expected["step"] + 1)), report["steps"]
            assert report["result"] == expected, f"resumed: {report['result']}\nexpected: {expected}"
        return run
