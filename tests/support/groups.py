"""Decide which tests run, and in which order. docs/developers/contributing.md describes the groups."""

from __future__ import annotations

import functools
import inspect
import os
import re
import subprocess
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import CodeType, FunctionType

import pytest

from scripts.harness.daemon import ROOT

EXPLICITLY_MARKED = ROOT / "tests" / "site"
"""Only their own markers decide the group of the tests in this directory."""
SLOW_WEIGHT = 30
"""The cost of a slow or smoke test, relative to an in-process test."""


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names(constant)


@functools.cache
def _references(definition: FunctionType | type) -> list[object]:
    """Return the test helpers that a function or class refers to, and `subprocess` if it refers to that."""
    if isinstance(definition, type):
        values = [*definition.__bases__, *vars(definition).values()]
    else:
        # Hypothesis wraps a test without setting `__wrapped__`.
        inner = definition.hypothesis.inner_test if hasattr(definition, "hypothesis") else definition
        function = inspect.unwrap(inner)
        values = [function.__globals__.get(name) for name in _names(function.__code__)]
        values += [each for value in values if type(value) is dict for each in value.values()]  # tables of classes
    return [value for value in values if value is subprocess or _is_test_code(value)]


def _is_test_code(value: object) -> bool:
    return isinstance(value, FunctionType | type) and str(value.__module__).startswith(("tests.", "scripts.harness."))


@functools.cache
def starts_processes(function: FunctionType) -> bool:
    """Return True if a test or fixture refers to `subprocess`, directly or through helpers such as `Daemon`."""
    seen, pending = {function}, [function]
    while pending and subprocess not in seen:
        found = set(_references(pending.pop())) - seen
        seen |= found
        pending.extend(found)
    return subprocess in seen


def mark_by_need(item: pytest.Function) -> None:
    """Mark a test `slow` if it or one of its fixtures starts a daemon, a server, a compiler or an interpreter."""
    if item.get_closest_marker("smoke") or item.get_closest_marker("slow") or EXPLICITLY_MARKED in item.path.parents:
        return
    # Every test has the fork server, which runs nothing unless the test asks it to.
    fixtures = [found[-1].func for name, found in item._fixtureinfo.name2fixturedefs.items() if name != "node_zygote"]
    if any(map(starts_processes, filter(_is_test_code, (item.function, *fixtures)))):
        item.add_marker(pytest.mark.slow)


def selected_groups(config: pytest.Config) -> set[str]:
    """Return the groups that the command line selects."""
    if config.getoption("--full"):
        return {"default", "slow", "full"}
    if config.getoption("--slow"):
        return {"slow"}
    return {"default", "slow"} if config.getoption("file_or_dir") else {"default"}


def group_of(item: pytest.Item) -> str:
    """Return a test's group. `full` overrides `smoke`, which overrides `slow`."""
    if item.get_closest_marker("full"):
        return "full"
    return "slow" if item.get_closest_marker("slow") and not item.get_closest_marker("smoke") else "default"


def check_case_marks(item: pytest.Function) -> None:
    """Fail if a case is marked for CI, but the `full` mark of its function keeps it out."""
    case_marks = {mark.name for mark in item.callspec.marks} if hasattr(item, "callspec") else set()
    function_marks = {mark.name for mark in getattr(item.function, "pytestmark", ())}
    if "full" in function_marks and case_marks & {"slow", "smoke"}:
        pytest.fail(
            f"{item.name} is marked for CI, but its function is marked `full`. Remove one of the two marks.",
            pytrace=False,
        )


def possible_groups(module: Path) -> set[str]:
    """Return the groups that a module's `pytestmark` leaves for its tests, without importing it."""
    source = module.read_text()
    marks = "".join(re.findall(r"^pytestmark = .*", source, re.MULTILINE))
    if "mark.full" in marks:
        return {"full"}
    return {"slow", "full"} if "mark.slow" in marks and "mark.smoke" not in source else {"default", "slow", "full"}


def named_tests(config: pytest.Config) -> set[str]:
    """Return the test IDs on the command line. Those tests run whatever their markers are."""
    names = set()
    for argument in config.args:
        path, separator, test = argument.partition("::")
        if separator:
            names.add(f"{os.path.relpath(config.invocation_params.dir / path, config.rootpath)}::{test}")
    return names


def _sample_cases(cases: list[pytest.Item]) -> list[pytest.Item]:
    marker = cases[0].get_closest_marker("sample")
    if marker is None:
        return cases
    if isinstance(marker.args[0], int):
        count = min(len(cases), marker.args[0])
        return [cases[index * len(cases) // count] for index in range(count)]
    by_id = {case.nodeid.partition("[")[2].removesuffix("]"): case for case in cases}
    if not by_id.keys() >= set(marker.args):  # a renamed case must not drop out unnoticed
        return cases
    return [by_id[name] for name in marker.args]


def sample(items: Sequence[pytest.Item]) -> list[pytest.Item]:
    """Keep only some cases per group of each test that has a `sample` marker."""
    tests: dict[tuple[str, str], list[pytest.Item]] = {}
    for item in items:
        tests.setdefault((item.nodeid.partition("[")[0], group_of(item)), []).append(item)
    kept = {case for cases in tests.values() for case in _sample_cases(cases)}
    return [item for item in items if item in kept]


def select(items: Sequence[pytest.Item], wanted: set[str], named: set[str]) -> list[pytest.Item]:
    """Return the tests that run for the groups `wanted` and the test IDs `named`."""
    in_groups = [item for item in items if group_of(item) in wanted]
    kept = set(in_groups if "full" in wanted else sample(in_groups))
    return [item for item in items if item in kept or item.nodeid in named]


def _cost(item: pytest.Item) -> int:
    return SLOW_WEIGHT if group_of(item) != "default" or item.get_closest_marker("smoke") else 1


def longest_files_first(items: Sequence[pytest.Item]) -> list[pytest.Item]:
    """Order the files by estimated cost, so that no worker begins a long one while the others finish."""
    cost: Counter[Path] = Counter()
    for item in items:
        cost[item.path] += _cost(item)
    return sorted(items, key=lambda item: (-cost[item.path], item.path))


def shard(items: Sequence[pytest.Item], spec: str) -> list[pytest.Item]:
    """Return shard I of N for `spec` "I/N".

    A test's shard depends only on the path of its file within the repository. Adding or selecting other tests therefore
    never moves it, and the tests of a file, which share fixtures, stay together.
    """
    match = re.fullmatch(r"(\d+)/(\d+)", spec)
    if match is None or not 1 <= int(match[1]) <= int(match[2]):
        raise pytest.UsageError(f"--shard {spec} is not valid. Use I/N with 1 <= I <= N, for example 1/4.")
    index = int(match[1]) - 1
    count = int(match[2])
    return [item for item in items if _hash_file(item) % count == index]


def _hash_file(item: pytest.Item) -> int:
    relative_path = item.nodeid.partition("::")[0]
    return zlib.crc32(relative_path.encode())
