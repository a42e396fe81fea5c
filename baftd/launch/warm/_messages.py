"""Describe all processes of a node in one line."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from baftd.display import join_limited
from baftd.launch.warm.profile import Profile

_NO_LIBRARY = "no library that is known to be safe has been preloaded for it"


class Preload(NamedTuple):
    """The libraries that are loaded for a process, and why others are not."""

    profile: Profile
    problem: str
    libraries: Sequence[str] = ()


def format_start(processes: Sequence[Preload], verb: str = "starts") -> str:
    """Describe how processes start. Ranks are named only if they differ from others of their program."""
    programs: dict[str, dict[str, list[str]]] = {}
    for profile, problem, libraries in processes:
        text = f"cold: {problem or _NO_LIBRARY}"
        if libraries:
            text = f"in a parked process, with {join_limited(libraries)} preloaded"
            text += f". Later imports are cold: {problem}" if problem else ""
        programs.setdefault(profile.program_name, {}).setdefault(text, []).append(profile.label)
    return "; ".join(
        f"{program if len(groups) == 1 else join_limited(sorted(labels), 2)} {verb} {text}"
        for program, groups in sorted(programs.items())
        for text, labels in sorted(groups.items())
    )


def format_readiness(processes: Sequence[Preload]) -> str:
    """Describe the next restart. One cold rank delays all others, but a wrapper that imports no library does not."""
    relevant = [one for one in processes if one.problem or one.libraries] or processes
    details = format_start(relevant, "will start")
    if not all(one.libraries for one in relevant):
        return f"not ready: {details}"
    ready = f"ready, with {len(processes)} parked process{'es' * (len(processes) > 1)}"
    return f"{ready}, but only in part: {details}" if any(one.problem for one in relevant) else ready
