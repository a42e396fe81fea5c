"""Check that the installed versions of MindSpore, NumPy and MindFormers work with the adapter."""

from __future__ import annotations

from importlib import metadata

from baftd.errors import UsageError
from baftd.releases import SUPPORTED, release_numbers
from baftd.text.advice import format_install_command

__all__ = ["MIN_VERSION", "check_mindformers", "check_versions", "installed_version"]

MIN_VERSION = release_numbers(SUPPORTED["mindspore"][0])
"""The oldest supported MindSpore. Before it, a tensor has two buffers and does not expose which one is current."""
MINDFORMERS_REQUIRES: dict[tuple[int, ...], tuple[int, int]] = {
    (1, 8): (2, 7), (1, 9): (2, 9), (2, 0): (2, 10), (2, 1): (2, 11),
}  # fmt: skip
"""The supported MindFormers releases, and the MindSpore version that each one's package metadata requires."""
NEWEST_TESTED = release_numbers(SUPPORTED["mindspore"][1])
"""The newest MindSpore version that the tests run on."""


def check_versions(mindspore: str | None = None, numpy: str | None = None) -> None:
    """Raise UsageError, with the command that fixes it, if the package versions are incompatible.

    The arguments are version strings and default to the installed versions. Neither package is imported.
    """
    mindspore = installed_version("mindspore") if mindspore is None else mindspore
    numpy = installed_version("numpy") if numpy is None else numpy
    if not mindspore:
        raise UsageError("MindSpore is not installed.", hint=f"Run `{format_install_command('mindspore')}`.")
    if release_numbers(mindspore) < MIN_VERSION:
        oldest = _format_version(MIN_VERSION)
        raise UsageError(
            f"MindSpore {mindspore} is too old: baft_mindspore needs {oldest} or newer.",
            hint=f"pip install 'mindspore>={oldest}'",
        )
    if release_numbers(numpy) >= (2,):
        raise UsageError(
            f"MindSpore {mindspore} does not work with numpy {numpy}: datasets and bfloat16 fail.",
            hint="pip install 'numpy<2'",
        )


def check_mindformers(mindformers: str, mindspore: str) -> str:
    """Return a warning if these versions do not belong together or are untested, and otherwise "".

    Raises:
        UsageError: The MindFormers release is too old.
    """
    release, framework = release_numbers(mindformers)[:2], release_numbers(mindspore)[:2]
    tested = ", ".join(
        f"{_format_version(one)} with MindSpore {_format_version(required)}"
        for one, required in MINDFORMERS_REQUIRES.items()
        if required <= NEWEST_TESTED
    )
    if len(release) == 2 and release < min(MINDFORMERS_REQUIRES):
        raise UsageError(
            f"MindFormers {mindformers} is too old for BaftCheckpoint.", hint=f"Use one of these releases: {tested}."
        )
    required = MINDFORMERS_REQUIRES.get(release)
    if required is not None and framework != required:
        problem = f"requires MindSpore {_format_version(required)}, but {mindspore} is installed"
    elif required is None or required > NEWEST_TESTED:
        problem = f"with MindSpore {mindspore} has not been tested with baftd"
    else:
        return ""
    return f"MindFormers {mindformers} {problem}. Verify a resume with `baftd check`, or use one of these: {tested}"


def installed_version(package: str) -> str:
    """Return the version of an importable package, or "". Its distribution name may differ (`mindspore-dev`)."""
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        names = metadata.packages_distributions().get(package, [])
        return metadata.version(names[0]) if names else ""


def _format_version(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))
