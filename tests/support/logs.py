"""Read the warnings in a trainer's output."""

import re

_DEPEND_ON_LOAD = re.compile(
    r"\[(waiting|save_waiting|cadence_heard_late|standby_off|device_synchronized|finished)\]|no snapshot \(no_slot\)"
)


def unexpected_warnings(output: str) -> list[str]:
    """Return baftd's warnings and errors, except those that a busy machine or a test's daemon can cause."""
    return [line for line in re.findall(r"baftd: (?:warning|error) \[.*", output) if not _DEPEND_ON_LOAD.search(line)]
