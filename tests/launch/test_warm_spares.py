"""`--warm-restart` under `--nnodes`: two pools with real processes, and a list in place of Redis."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from baftd.checkpoint.model._roster import Roster
from baftd.launch._launchers import Assignment, configure
from baftd.launch.warm import _exchange
from scripts.harness.daemon import wait_until
from tests.launch.test_warm_pool import COUNT_RUNS, TIMEOUT, Job

full = pytest.mark.full

LAUNCHER = f"""#!{sys.executable}
import os, signal, subprocess, sys, lib_launcher
signal.signal(10, print)  # its children then no longer ignore the signal
options = dict(word.split("=") for word in sys.argv[1:5])
os.environ.update(MS_ROLE="MS_WORKER", DEVICE_ID="0", MS_NODE_ID=options["--node_rank"])
os.environ.update(MS_SCHED_HOST=options["--master_addr"], MS_WORKER_NUM=options["--worker_num"])
if options["--node_rank"] == "0":
    subprocess.Popen([sys.executable, *sys.argv[5:]], env=os.environ | dict(MS_ROLE="MS_SCHED"))
subprocess.run([sys.executable, "-u", *sys.argv[5:]])
"""
"""Poses as msrun."""


class Node(Job):
    """One node. All nodes have the same directory, so only one runs the command at a time."""

    def __init__(self, root: Path, stored: list[bytes], secret: str) -> None:
        super().__init__(root)
        self.stored, self.command = stored, [sys.executable, "train.py"]
        self.environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(root / "installed"), "TOKEN": secret}
        self.exchange = _exchange.RecipeExchange(self.pool, self, None, "job")
        self.exchange._request = lambda data: (data and stored.append(data)) or stored[-1]
        self.node, self.roster = "this", Roster(created_at=0, phase="running", nodes={"this": "instance"})

    def run(self, rank: int, nnodes: int = 3) -> Any:
        self.stop()
        self.messages.clear()
        (self.root / "result").unlink(missing_ok=True)
        self.roster.members = [*"ab"[:rank], self.node]
        assignment = Assignment(rank, nnodes, f"host-{nnodes}", 20000 + rank, f"attempt-{rank}")
        configured = configure(self.command, self.environment, assignment)
        self.attempt = self.pool.start(*configured, directory=self.root / "none", grace=1.0, ignored_signals=[10])
        result = self.result()
        self.pool.note_trainers([result["pid"]])
        return result

    def publish(self) -> None:
        count = len(self.stored)
        self.run(0)
        wait_until(
            lambda: self.exchange.on_training() or self.stored[count:],
            lambda: f"{self.messages}",
            timeout=TIMEOUT,
        )
        self.stop()

    def stand_by(self, expected: str = "ready, with") -> None:
        self.exchange.on_idle(lambda: (*configure(self.command, self.environment, Assignment(0, 1, "", 0, "")), [10]))
        self.wait_for(expected)


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Node]]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(_exchange.INTERVALS, "first", 0.0)
    stored = [b""]
    nodes = [Node(tmp_path, stored, f"secret-{name}") for name in "ab"]
    yield nodes
    for node in nodes:
        node.stop()
        node.pool.close()


def use_launcher(nodes: list[Node]) -> None:
    body = "import lib_a; seen.update(os.environ); time.sleep(600 * (seen['MS_ROLE'] == 'MS_SCHED'))"
    nodes[0].write(body, lib_a="", lib_launcher="import os; os.environ['DERIVED'] = os.environ['TOKEN']")
    Path("msrun").write_text(LAUNCHER)
    Path("msrun").chmod(0o755)
    for node in nodes:
        node.command = ["./msrun", "train.py", "--key=secret"]


def test_a_spare_and_a_survivor_start_warm_in_any_node_rank(nodes: list[Node]) -> None:
    first, spare = nodes
    use_launcher(nodes)
    first.publish()
    assert b"secret" not in first.stored[-1]
    spare.stand_by("ready, with 3")
    for node, rank, nnodes in [(spare, 2, 3), (first, 1, 2), (spare, 0, 1)]:
        seen = node.run(rank, nnodes)
        node.wait_for("train.py starts")
        node.stop()
        assert (seen["preloaded"], seen["DERIVED"]) == (["lib_a"], node.environment["TOKEN"]), node.messages
        assert (seen["MS_NODE_ID"], seen["MS_SCHED_HOST"]) == (str(rank), f"host-{nnodes}")
        assert "cold" not in "".join(node.messages)


@full
def test_a_member_parks_what_only_node_rank_0_runs(nodes: list[Node]) -> None:
    first, member = nodes
    use_launcher(nodes)
    first.publish()
    member.run(1)
    member.exchange.on_training()
    member.wait_for("ready, with 3")
    member.run(0, 1)
    member.wait_for("Still ready")
    assert "cold" not in "".join(member.messages)


@full
def test_an_import_never_sees_a_wrong_rank(nodes: list[Node]) -> None:
    first, spare = nodes
    first.write("import lib_a, lib_b; seen['rank'] = lib_b.R", lib_a="", lib_b="import os; R = os.getenv('RANK')")
    first.publish()
    spare.stand_by()
    assert "importing lib_b reads RANK" in spare.messages[0]
    seen = [spare.run(2)]
    spare.wait_for("ready, with")
    seen += [spare.run(2), spare.run(1)]
    assert [(one["rank"], len(one["preloaded"])) for one in seen] == [("2", 1), ("2", 2), ("1", 0)]
    spare.wait_for("starts cold: RANK has changed")


@full
def test_a_spare_stays_warm_but_no_import_keeps_another_nodes_compile_cache(nodes: list[Node]) -> None:
    first, spare = nodes
    name = "TORCHINDUCTOR_CACHE_DIR"
    body = f"import lib_a; seen['cache'] = [lib_a.CACHE, os.environ['{name}']]"
    first.write(body, lib_a=f"import os; CACHE = os.environ['{name}']")
    first.environment |= {name: "rank-0", "MS_BAFT_RUN_ID": "run"}
    spare.environment |= {name: "host-spare", "MS_BAFT_RUN_ID": "unknown"}
    first.publish()
    spare.stand_by()
    for node, imported_with in [(spare, "host-spare"), (first, "rank-1")]:
        node.environment |= {name: "rank-1", "MS_BAFT_RUN_ID": "run"}
        assert node.run(1)["cache"] == [imported_with, "rank-1"]
        node.stop()


@full
@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("lib_a.login()", "a library sets 'KEY'"),
        ("os.environ['RANK'] = '7'", "preloading also stops on node rank 0"),
        ("sys.path.insert(0, 'more')", "the script adds packages to sys.path"),
        ("import own_a", "own_a.py differs from the file that node rank 0 runs"),
    ],
)
def test_a_spare_stops_at_what_it_cannot_repeat(nodes: list[Node], line: str, reason: str) -> None:
    first, spare = nodes
    library = "import os\ndef login(): os.environ['KEY'] = 'secret'"
    first.write(f"import lib_a; {line}; import lib_b", lib_a=library, lib_b="", own_a="")
    Path("more/other-1.dist-info").mkdir(parents=True)
    first.publish()
    assert b"secret" not in first.stored[-1]
    Path("own_a.py").write_text("changed = True")
    spare.stand_by()
    assert reason in spare.messages[0]
    assert spare.run(1)["preloaded"] == ["lib_a"]


@full
@pytest.mark.parametrize("edited", ["", "train.py", "own_a.py", "installed/lib_a.py"])
def test_a_restart_runs_code_that_changed_after_parking(nodes: list[Node], edited: str) -> None:
    first, spare = nodes
    body = "import lib_a, own_a; seen.update(code=['old', own_a.V, lib_a.V], job=os.getenv('BAFT_RESUME_JOB'))"
    first.write(body, lib_a="V = 'old'", own_a="V = 'old'")
    first.publish()
    spare.stand_by()
    if edited:
        Path(edited).write_text(Path(edited).read_text().replace("'old'", "'new'"))
    for node in nodes:
        node.environment["BAFT_RESUME_JOB"] = "gpt"
        seen = node.run(0)
        node.stop()
        assert (seen["code"].count("new"), seen["job"]) == (bool(edited), "gpt")
        assert seen["preloaded"] == ([] if edited else ["lib_a"])


def stored_recipe(entry: str, version: int = 1, **fields: object) -> bytes:
    recipe = {"interpreter": "", "options": [], "arguments": 1, "variables": [], "binding": {}, "journal": [0, 1]}
    entries = ["path", entry]
    return msgspec.msgpack.encode(
        {"version": version, "run": "0:0", "entries": entries, "processes": [recipe | fields]}
    )


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (stored_recipe("import\0unlisted.part"), "imports unlisted, which is not a known library"),
        pytest.param(stored_recipe("import\0train"), "imports train, which is not a known library", marks=full),
        (stored_recipe("import\0unittest.__main__"), "cannot use"),
        (stored_recipe("path\0/elsewhere"), "cannot use"),
        (stored_recipe("set\0PYTHONPATH\0elsewhere"), "cannot use"),
        (stored_recipe("path", variables=["PYTHONPATH\0elsewhere"]), "cannot use"),
        (stored_recipe("path", interpreter="sh"), "cannot use"),
        (stored_recipe("path", journal=[2]), "cannot use"),
        (stored_recipe("path", version=2), "Install the same baftd"),
    ],
    ids=lambda value: "",
)
def test_stored_data_cannot_make_a_spare_run_other_code(nodes: list[Node], data: bytes, reason: str) -> None:
    spare = nodes[0]
    spare.write(COUNT_RUNS)
    spare.install("unlisted", {"unlisted/__init__.py": COUNT_RUNS, "unlisted/part.py": ""})
    spare.stored.append(data)
    spare.stand_by(reason)
    assert not Path("runs").exists()


@pytest.mark.parametrize(("prefix", "reason"), [(["sh"], "not a Python program"), ([sys.executable, "-uE"], "-I, -E")])
def test_a_spare_does_not_start_a_command_that_would_not_park(
    nodes: list[Node], prefix: list[str], reason: str
) -> None:
    spare = nodes[0]
    spare.write(COUNT_RUNS)
    spare.command = [*prefix, "train.py"]
    spare.stored.append(stored_recipe("path"))
    spare.stand_by(reason)
    assert not Path("runs").exists()
