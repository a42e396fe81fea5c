"""When an attempt uses the `compile_cache` directory, and that the directory never keeps a job from running."""

import contextlib
import os
import re
import sys
import threading
import time
from pathlib import Path

import pytest

from baftd.cli.main import main
from baftd.errors import SettingsError
from baftd.run import compile_cache
from baftd.run.compile_cache import MARKER, RETENTION, CompileCache
from baftd.run.launchers import Assignment
from baftd.settings import load_settings
from baftd.supervision.environment import RUN_ID_VARIABLE
from baftd.supervision.model.roster import CachePlan
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from tests.support.framework_jobs import framework_path
from tests.support.supervised import SupervisedRun, trainer
from tests.support.tmpfs import small_tmpfs

POISONED = """
import os, pathlib, numpy, baft_client
cache, attempt = os.environ.get("TRITON_CACHE_DIR"), int(os.environ["BAFT_RESTART_COUNT"])
print("uses", bool(cache), flush=True)
assert not (cache and os.path.exists(cache)), "half-written library"
with baft_client.attach_arrays("demo", {"w": numpy.zeros(64)}) as ckpt:
    ckpt.resume()
    ckpt.step()
    ckpt.save(durable=False)
    if attempt == 0:
        os.makedirs(cache)
    if attempt < 3:
        os._exit(1)
"""
JAX = """
import sys, jax, numpy
jax.monitoring.register_event_listener(lambda event, **_: print(event))
print("result", jax.jit(lambda x: x.sum() * int(sys.argv[1]))(numpy.ones(4)))
"""
TORCH = """
import sys, torch
factor = int(sys.argv[1])
print("result", torch.compile(lambda x: x.sum() * factor)(torch.ones(4)).item())
print(dict(torch._dynamo.utils.counters["inductor"]))
"""


def variables(root, environment=(), job="demo", command=("python",), host="a", plan=None, assignment=None):
    messages = []
    cache = CompileCache(root, job, command, messages.append, host=host)
    return cache.variables(dict(environment), 0, plan or CachePlan(), assignment), "".join(messages)


def wait_for_clean_up():
    wait_until(lambda: all(thread.name != "baftd-compile-cache" for thread in threading.enumerate()), "the clean-up")


def training(run, attempt):
    """Wait until the node's trainer has trained in its n-th attempt, and return its PID and its environment."""
    pid = run.wait_for("training", attempt)[attempt - 1]["pid"]
    entries = Path(f"/proc/{pid}/environ").read_text().split("\0")
    return pid, dict(entry.partition("=")[::2] for entry in entries)


def assert_bypassed(root, why):
    added, message = variables(root)
    assert not added
    assert why in message


def test_each_job_has_a_private_directory(tmp_path):
    for job, command in [("a", ["x"]), ("a", ["y"]), ("b", ["x"]), (None, ["x"]), (None, ["x"]), (None, ["\udcff"])]:
        assert not variables(tmp_path / "new", job=job, command=command)[1]
    assert [path.stat().st_mode & 0o777 for path in (tmp_path / "new").iterdir()] == [0o700] * 4


def test_the_variables_of_the_user_are_kept(tmp_path):
    added, _ = variables(tmp_path)
    assert {"TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "JAX_COMPILATION_CACHE_DIR"} < added.keys()
    for name in added.keys() - {RUN_ID_VARIABLE}:
        assert name not in variables(tmp_path, {name: ""})[0]
    rest, _ = variables(tmp_path, {"TORCHINDUCTOR_CACHE_DIR": "/a", "TRITON_HOME": "/b"})
    assert rest.keys() == {"JAX_COMPILATION_CACHE_DIR", "BAFT_GRAPH_CACHE", RUN_ID_VARIABLE}


def test_a_run_id_is_never_inherited_or_empty(tmp_path):
    first, second = (variables(tmp_path, {RUN_ID_VARIABLE: "outer"})[0][RUN_ID_VARIABLE] for _ in range(2))
    assert len({first, second, "outer", ""}) == 4


@pytest.mark.parametrize("name", ["TRITON_CACHE_DIR", "TORCHINDUCTOR_CACHE_DIR"])
def test_each_directory_has_one_writing_host(tmp_path, name):
    def directory(host, rank=None, attempt_id="id"):
        assignment = None if rank is None else Assignment(rank, 2, "", 0, attempt_id)
        return variables(tmp_path, host=host, assignment=assignment)[0][name]

    assert directory("a") != directory("b")
    assert len({directory("a", 0), directory("b", 1), directory("waiting", 0, attempt_id="")}) == 3
    assert directory("spare", 1) == directory("b", 1)


def test_a_node_follows_the_plan_without_another_probe(tmp_path, monkeypatch):
    monkeypatch.setattr(compile_cache, "MIN_FREE_BYTES", 1 << 80)
    assert variables(tmp_path, plan=CachePlan(problem=""))[0]
    added, message = variables(tmp_path, plan=CachePlan(problem="on node b, it is off"))
    assert not added
    assert "on node b" in message


@pytest.mark.parametrize(("name", "mode"), [("root", 0o770), ("root", 0o1707), ("root/job-demo", 0o777), (".", 0o777)])
def test_a_directory_that_others_can_write_to_is_bypassed(tmp_path, name, mode):
    assert variables(tmp_path / "root")[0]
    (tmp_path / name).chmod(mode)
    assert_bypassed(tmp_path / "root", "other users can")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory away")
def test_the_directory_of_another_user_is_bypassed(tmp_path):
    (tmp_path / "job-demo").mkdir(mode=0o700)
    os.chown(tmp_path / "job-demo", 12345, -1)
    assert_bypassed(tmp_path, "other users can")


@pytest.mark.full
@pytest.mark.parametrize(
    ("size", "option", "why"), [("1m", "rw", "full"), ("1g", "noexec", "noexec"), ("1g", "ro", "Read-only")]
)
def test_an_unusable_file_system_is_bypassed(tmp_path, size, option, why):
    with small_tmpfs(tmp_path / "mount", size, options=f"mode=700,{option}") as root:
        assert_bypassed(root, why)


def test_a_hung_directory_is_bypassed_until_it_responds(tmp_path, monkeypatch):
    responds = threading.Event()
    monkeypatch.setattr(compile_cache, "probe_write", lambda path: responds.wait(60))
    with monkeypatch.context() as patch:
        patch.setattr(compile_cache, "TIMEOUT", 0.01)
        assert_bypassed(tmp_path, "hung")
    responds.set()
    wait_until(lambda: variables(tmp_path)[0], "the cache is used again")


def test_only_abandoned_caches_are_removed(tmp_path):
    messages, old = [], (time.time() - RETENTION - 60,) * 2
    cache = CompileCache(tmp_path, "running", (), messages.append, host="a")
    cache.variables({}, 0, CachePlan())
    for job in ("old", "recent"):
        os.makedirs(variables(tmp_path, job=job)[0]["TRITON_CACHE_DIR"])
    (tmp_path / "foreign").mkdir()
    for name in (f"job-old/{MARKER}", f"job-running/{MARKER}", "foreign"):
        os.utime(tmp_path / name, old)
    cache.maintain()
    wait_for_clean_up()
    assert (sorted(os.listdir(tmp_path)), messages) == (["foreign", "job-recent", "job-running"], [])


def test_the_directories_of_former_hosts_are_removed(tmp_path):
    caches, messages = {}, []
    for host in ("first", "former", "second"):
        caches[host] = CompileCache(tmp_path, "demo", (), messages.append, host=host)
        directory = Path(caches[host].variables({}, 0, CachePlan())["TRITON_CACHE_DIR"])
        directory.mkdir(parents=True)
        os.utime(directory.parent, (time.time() - RETENTION - 60,) * 2)
    for host in ("second", "first"):
        caches[host].maintain(has_rank_zero=host == "first")
        wait_for_clean_up()
    assert (sorted(os.listdir(directory.parents[1])), messages) == (["host-first", "host-second"], [])


@pytest.mark.parametrize("given", [None, "off", "/shared/cache"])
def test_init_sets_it(tmp_path, monkeypatch, given):
    monkeypatch.chdir(tmp_path)
    if given:
        monkeypatch.setenv("BAFTD_COMPILE_CACHE", given)
    assert main(["init", "--redis", "redis://127.0.0.1:1"]) == 0
    assert load_settings(environ={}).shown("compile_cache") == (given or str(tmp_path / "compile-cache"))


def test_a_relative_path_is_refused():
    with pytest.raises(SettingsError, match="not an absolute path"):
        load_settings(environ={"BAFTD_COMPILE_CACHE": "cache"}, files=())


@pytest.mark.slow
def test_a_damaged_cache_costs_one_attempt(launch, tmp_path):
    run = launch([sys.executable, "-c", POISONED], "--max-restarts=3", f"--compile-cache={tmp_path}")
    assert run.wait() == 0, run.output
    assert re.findall(r"uses (\w+)", run.output) == ["True", "True", "False", "True"]
    assert run.output.count("the last attempt made no progress") == 1


@pytest.mark.full
@pytest.mark.timeout(300)
@pytest.mark.parametrize("flags", [["--nnodes=1"], []], ids=["roster", "launcher"])
def test_only_a_failure_keeps_the_run_id(node_zygote, tmp_path, flags):
    with Cluster(1, zygote=node_zygote) as cluster:
        node = cluster["node-a"]
        run = SupervisedRun(node.dirs, trainer(job="j"), "--job=j", f"--compile-cache={tmp_path}", *flags)
        with contextlib.closing(run):
            pid, first = training(run, 1)
            os.kill(pid, 9)
            run_ids = [training(run, 2)[1][RUN_ID_VARIABLE]]
            for attempt, command in enumerate([["restart"], ["restore", "--force"]], start=3):
                result = node.baftd(*command, "--job=j")
                assert result.code == 0, result.output
                run_ids.append(training(run, attempt)[1][RUN_ID_VARIABLE])
    assert run_ids[0] == first[RUN_ID_VARIABLE]
    assert len(set(run_ids)) == 3
    assert ("JAX_COMPILATION_CACHE_DIR" in first) == bool(flags)


@pytest.mark.full
def test_a_rollback_between_two_attempts_changes_the_run_id(node_zygote, tmp_path):
    with Cluster(1, zygote=node_zygote) as cluster:
        node, hold = cluster["node-a"], tmp_path / "hold"
        flags = ["--nnodes=1", f"--health-check=while [ -e {hold} ]; do touch {hold}ing; sleep 0.1; done"]
        run = SupervisedRun(node.dirs, trainer(job="j"), "--job=j", f"--compile-cache={tmp_path}", *flags)
        with contextlib.closing(run):
            pid, first = training(run, 1)
            hold.touch()
            os.kill(pid, 9)
            wait_until((tmp_path / "holding").exists, "the health check", timeout=60)
            assert node.baftd("restore", "--force", "--job=j").code == 0
            hold.unlink()
            assert training(run, 2)[1][RUN_ID_VARIABLE] != first[RUN_ID_VARIABLE]


@pytest.mark.slow
@pytest.mark.parametrize("mode", [0o777, 0o700], ids=["unusable", "usable"])
@pytest.mark.sample("unusable")
def test_all_nodes_decide_alike(node_zygote, tmp_path, mode):
    (tmp_path / "node-b").mkdir()
    (tmp_path / "node-b").chmod(mode)
    command = ["sh", "-c", "echo uses ${JAX_COMPILATION_CACHE_DIR:+jax}."]
    with Cluster(2, zygote=node_zygote) as cluster, contextlib.ExitStack() as stack:
        runs = []
        for name, node in cluster.nodes.items():
            runs.append(
                SupervisedRun(node.dirs, command, "--job=j", "--nnodes=2", f"--compile-cache={tmp_path / name}")
            )
            stack.callback(runs[-1].close)
        for run in runs:
            assert run.wait() == 0, run.output
            assert ("uses jax." in run.output) == (mode == 0o700)
            assert ("on node node-b, other users can" in run.output) == (mode == 0o777)


@pytest.mark.full
def test_a_template_does_not_keep_a_bypassed_cache(launch, tmp_path):
    run = launch(trainer(), "--warm-restart", f"--compile-cache={tmp_path}")
    run.wait_for_text("warm restart: ready")
    for attempt, mode in enumerate((0o700, 0o777), start=1):
        pid = run.wait_for("training", attempt)[-1]["pid"]
        assert "cold" not in run.output
        tmp_path.chmod(mode)
        os.kill(pid, 9)
    with open(f"/proc/{run.wait_for('training', 3)[-1]['pid']}/environ", "rb") as environment:
        assert b"BAFT_GRAPH_CACHE" not in environment.read()


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("script", "hit"), [(JAX, "/cache_hits"), (TORCH, "fxgraph_cache_hit")], ids=["jax", "torch"])
def test_a_new_launch_finds_the_code_unless_an_argument_has_changed(launch, tmp_path, script, hit):
    prefix = ["env", "JAX_PLATFORMS=cpu", "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS=0", "TORCHINDUCTOR_VEC_ISA_OK=0"]
    prefix += [f"PYTHONPATH={framework_path('jax')}"] if script == JAX else []
    for node, factor in enumerate((2, 2, 3)):
        (home := tmp_path / str(node)).mkdir()
        command = [*prefix, f"HOME={home}", f"TMPDIR={home}", sys.executable, "-c", script, str(factor)]
        unset = ["env", "-u", "TORCHINDUCTOR_CACHE_DIR"]  # importing Inductor sets it in pytest's process
        run = launch(command, "--job=demo", f"--compile-cache={tmp_path}/cache", prefix=unset)
        assert run.wait() == 0, run.output
        assert (f"result {4.0 * factor}" in run.output, hit in run.output) == (True, node == 1), run.output
        assert not list(home.rglob("*.gch"))
