"""Test how tests are divided into groups and shards."""

import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import ROOT, RunDirs
from tests.support import groups


@dataclass(eq=False)
class Item:
    nodeid: str
    marks: tuple[pytest.MarkDecorator, ...] = ()

    @property
    def path(self):
        return Path(self.nodeid.partition("::")[0])

    def get_closest_marker(self, name):
        return next((mark for mark in self.marks if mark.name == name), None)


def make_clusters(zygote):
    return [Cluster(nodes, zygote=zygote) for nodes in (1, 2)]


@pytest.mark.parametrize(
    ("function", "expected"), [(lambda: make_clusters(None), True), (lambda: RunDirs().settings(), False)]
)
def test_processes_are_found_through_helpers(function, expected):
    assert groups.starts_processes(function) is expected


def test_a_daemon_makes_a_test_slow(daemon, request):
    assert groups.group_of(request.node) == "slow"


def test_directories_do_not_make_a_test_slow(run_dirs, request):
    assert groups.group_of(request.node) == "default"


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("@pytest.mark.slow", {"default", "slow", "full"}),
        ("pytestmark = [pytest.mark.slow, pytest.mark.timeout(1)]", {"slow", "full"}),
        ("pytestmark = pytest.mark.slow\n@pytest.mark.smoke", {"default", "slow", "full"}),
        ("pytestmark = pytest.mark.full", {"full"}),
    ],
)
def test_groups_of_a_module_are_read_from_its_source(tmp_path, source, expected):
    (tmp_path / "module.py").write_text(source)
    assert groups.possible_groups(tmp_path / "module.py") == expected


def test_both_groups_together_sample_the_same_cases_as_each_alone():
    default = [Item(f"a::test[{index}]", (pytest.mark.sample(2),)) for index in range(4)]
    slow = [Item(f"a::test[{index}]", (pytest.mark.sample(2), pytest.mark.slow)) for index in range(4, 10)]
    assert groups.sample(default + slow) == [default[0], default[2], slow[0], slow[3]]


@pytest.mark.parametrize(("names", "expected"), [(("z", "y"), "yz"), (("y", "renamed"), "xyz")])
def test_a_sample_names_its_cases_and_keeps_all_if_one_is_missing(names, expected):
    cases = {name: Item(f"a::test[{name}]", (pytest.mark.sample(*names),)) for name in "xyz"}
    assert groups.sample(list(cases.values())) == [cases[name] for name in expected]


def test_a_test_runs_if_the_command_line_has_its_id():
    config = SimpleNamespace(
        args=["a", "a::sampled[2]", "/project/tests/a::further[1]", "a::further"],
        invocation_params=SimpleNamespace(dir=Path("/project/tests")),
        rootpath=Path("/project"),
    )
    sampled = [Item(f"tests/a::sampled[{index}]", (pytest.mark.sample(1),)) for index in range(3)]
    further = [Item(f"tests/a::further[{index}]", (pytest.mark.full,)) for index in range(2)]
    selected = groups.select(sampled + further, {"default", "slow"}, groups.named_tests(config))
    assert selected == [sampled[0], sampled[2], further[1]]


def collect(*arguments):
    """Run pytest's collection in a new process, and return its output."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", "-p", "no:cacheprovider", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=240, check=False).stdout


MARKED_MODULE = """
import pytest

{decorator}
@pytest.mark.parametrize("case", [pytest.param(0, marks=pytest.mark.slow), pytest.param(1, marks=pytest.mark.full)])
def test_cases(case):
    pass
"""


def test_a_full_mark_must_not_hide_a_case_that_is_marked_for_ci(tmp_path):
    (tmp_path / "test_hidden.py").write_text(MARKED_MODULE.format(decorator="@pytest.mark.full"))
    (tmp_path / "test_selected.py").write_text(MARKED_MODULE.format(decorator=""))
    output = collect("-p", "tests.conftest", tmp_path)
    assert "test_cases[0] is marked for CI, but its function is marked `full`" in output
    assert "test_selected.py::test_cases[0]" in output
    assert "1 error" in output


def test_ci_runs_a_case_of_every_auto_parallel_file():
    directory = ROOT / "tests/mindspore/parallel"
    output = collect(directory)
    left_out = {path.name for path in directory.glob("test_*.py") if f"/{path.name}::" not in output}
    # That file checks only the example's own sharding strategies, without baftd, and takes eight ranks.
    assert left_out == {"test_pangu_example.py"}, output


def test_the_longest_files_run_first():
    short, first, second, slow = items = [Item("a::x"), Item("b::y"), Item("b::x"), Item("c::x", (pytest.mark.slow,))]
    assert groups.longest_files_first(items) == [slow, first, second, short]


def make_suite():
    return [Item(f"tests/test_{file}.py::test[{case}]") for file in range(40) for case in range(file + 1)]


def divide(items, count=4):
    return [groups.shard(items, f"{number}/{count}") for number in range(1, count + 1)]


@pytest.mark.parametrize("count", [1, 3, 4])
def test_shards_run_each_test_once_and_keep_files_whole(count):
    items = make_suite()
    shards = divide(items, count)
    assert all(shards)
    assert sum(map(len, shards)) == len(items)
    for shard in shards:
        paths = {item.path for item in shard}
        assert shard == [item for item in items if item.path in paths]
    assert set().union(*shards) == set(items)


@pytest.mark.parametrize("path", ["tests/test_0.py", "tests/test_new.py"])
def test_new_tests_move_no_other_to_another_shard(path):
    items = make_suite()
    added = [Item(f"{path}::test_added[{case}]", (pytest.mark.full,)) for case in range(30)]
    shards = divide(added + items)
    assert [[item for item in shard if item not in added] for shard in shards] == divide(items)


def test_every_machine_computes_the_same_shards():
    """Python's own hash of a string differs between processes."""
    items = [Item(f"tests/test_{name}.py::test") for name in "abcdef"]
    assert [[item.path.stem[-1] for item in shard] for shard in divide(items)] == [["f"], ["a"], ["c", "e"], ["b", "d"]]


@pytest.mark.parametrize("spec", ["0/2", "3/2", "2", "a/b"])
def test_invalid_shard_is_refused(spec):
    with pytest.raises(pytest.UsageError, match="for example 1/4"):
        groups.shard([], spec)
