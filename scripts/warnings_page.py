"""Write docs/warnings.md from the table of trainer events: `python -m scripts.warnings_page`."""

from __future__ import annotations

from itertools import groupby
from pathlib import Path

from baftd.telemetry.sentences import format_line
from baftd.telemetry.trainer_events import SECTIONS

PAGE = Path(__file__).resolve().parents[1] / "docs" / "warnings.md"

_EXAMPLE = {"job": "gpt", "rank": 0, "note": "with data sinking, a snapshot is taken at most every 500 steps"}
_INTRODUCTION = f"""\
# Warnings

<!-- Generated from baftd/telemetry/trainer_events.py by `python -m scripts.warnings_page`. -->

A warning in a trainer's log has its name in square brackets. Search this page for that name.

```text
{format_line("warning", "sinks", _EXAMPLE)}
```

A warning does not stop training, and most are logged only once. After you change a script because of one, run
[`baftd check`](training-loop.md#checking-a-resume) to confirm that it resumes exactly.
See [Logs](troubleshooting.md#logs) for other log
formats, and [Troubleshooting](troubleshooting.md) for errors that stop a job."""


def render() -> str:
    """Return the text of the page."""
    lines = [_INTRODUCTION]
    for title, entries in SECTIONS.items():
        lines += ["", f"## {title}", "", "| Name | Meaning | What to do |", "|---|---|---|"]
        for entry, names in groupby(entries, entries.__getitem__):
            lines.append(f"| {', '.join(f'`{name}`' for name in names)} | {entry.meaning} | {entry.remedy} |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    PAGE.write_text(render())
