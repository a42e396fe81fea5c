"""Run the getting-started snippets as a user would, on default settings."""

import importlib.util
import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from scripts.harness.daemon import ROOT, processes_with, wait_until
from scripts.harness.network import Network

pytestmark = pytest.mark.timeout(900)


def snippet(page, name):
    return re.search(rf"<!-- tested: {name} -->\n```\w+\n(.*?)^```", (ROOT / page).read_text(), re.S | re.M)[1]


class Shell:
    """Runs bash with this Python's programs on the PATH, and with only the daemon's directories configured."""

    def __init__(self, dirs):
        self.cwd = dirs.base
        self.env = {name: value for name, value in dirs.environ().items() if not name.startswith("BAFTD_")}
        self.env |= {name: value for name, value in dirs.environ().items() if re.fullmatch(r"BAFTD_\w+_DIR", name)}
        self.env["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self.env["SNIPPET_TEST"] = str(dirs.base)

    def run(self, script, cwd=None):
        log = self.cwd / "shell.log"  # a pipe would stay open in the servers that the script starts
        with log.open("w") as out:
            code = subprocess.call(
                ["bash", "-ec", script], cwd=cwd or self.cwd, env=self.env, stdout=out, stderr=out, timeout=600
            )
        assert code == 0, log.read_text()
        return log.read_text()

    def processes(self):
        return processes_with("SNIPPET_TEST", self.env["SNIPPET_TEST"])


@pytest.fixture
def shell(run_dirs):
    shell = Shell(run_dirs)
    yield shell
    for pid in shell.processes():
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not shell.processes(), "the snippet's processes end")


def resumed_step(output):
    return int(re.search(r"resumed from step (\d+)", output)[1])


@pytest.mark.full
def test_the_pytorch_example_resumes_after_a_kill_with_the_same_losses(shell):
    script = snippet("README.md", "torch")
    (shell.cwd / "train.py").write_text(script)
    output = shell.run(snippet("README.md", "commands"))
    assert "exact: job demo" in output
    expected = re.findall(r"^step \d+ loss .*", output, re.M)
    assert len(expected) == 640

    shell.run("baftd rm --job demo --yes; baftd stop")
    kill = "        if ckpt.steps == 300:\n            ckpt.save(durable=False)\n        if ckpt.steps == 310:\n"
    (shell.cwd / "killed.py").write_text(f"import os\n{script}{kill}            os.kill(os.getpid(), 9)\n")
    shell.run(f"{snippet('README.md', 'start')} python killed.py || test $? = 137")
    output = shell.run(snippet("README.md", "restore"))
    step = resumed_step(output)
    assert 300 <= step <= 310
    assert "baftd: warning" not in output
    assert re.findall(r"^step \d+ loss .*", output, re.M) == expected[step:]


@pytest.mark.full
@pytest.mark.parametrize("page", ["README.md", pytest.param("docs/mindspore.md", marks=pytest.mark.full)])
def test_the_mindspore_example_trains_and_resumes(shell, page):
    if importlib.util.find_spec("mindspore") is None:
        pytest.skip("MindSpore is not installed")
    (shell.cwd / "train.py").write_text(snippet(page, "mindspore"))
    output = shell.run("baftd start; python train.py; sed -i 's/train(5/train(6/' train.py; python train.py")
    assert resumed_step(output) == 160
    assert re.findall(r"epoch: (\d) step", output) == list("123456")


def test_the_sizing_example_quotes_the_actual_plan(shell):
    output = shell.run(snippet("docs/sizing.md", "plan"))
    assert [line for line in snippet("docs/sizing.md", "output").splitlines() if line not in output] == []


def test_the_numpy_example_trains_and_resumes(shell):
    (shell.cwd / "train.py").write_text(snippet("docs/training-loop.md", "numpy"))
    output = shell.run("baftd start; python train.py; python train.py")
    assert resumed_step(output) == 100
    assert output.splitlines().count("100.0") == 2


@pytest.mark.full
def test_the_first_job_passes_its_check_and_recovers_from_a_kill(shell):
    page = "docs/first-job.md"
    (shell.cwd / "train.py").write_text(snippet(page, "script"))
    assert "exact: job demo" in shell.run(snippet(page, "check"))

    def run_with_kill(name, then):
        return shell.run(f"""
            {snippet(page, name).strip()} >{name}.log 2>&1 &
            until grep -qs 'step 40 ' {name}.log; do kill -0 $!; sleep 0.1; done
            kill -9 $(grep -m1 -o 'pid [0-9]*' {name}.log | head -1 | cut -c5-)
            {then}
        """)

    run_with_kill("start", "! wait $!")
    assert 0 < resumed_step(shell.run(snippet(page, "restore"))) < 240
    output = run_with_kill("run", "wait $!; cat run.log")
    assert resumed_step(output) > 0
    assert "step 240 of job demo is durable" in output
    shell.run(snippet(page, "inspect"))
    assert list((shell.cwd / "weights").glob("*.safetensors"))


@pytest.mark.full
@pytest.mark.parametrize("recoveries", [["replace"], pytest.param(["restore", "replace"], marks=pytest.mark.full)])
def test_the_cluster_walkthrough_recovers_from_a_peer(shell, recoveries):
    (shell.cwd / "train.py").write_text(snippet("docs/first-job.md", "script"))
    output = shell.run("".join(snippet("docs/first-cluster.md", name) for name in ("setup", *recoveries, "cleanup")))
    assert "z takes node rank" in output
    assert 0 < resumed_step(output) < 240
    assert "step 1 loss" not in output
    assert output.count("step 240 loss") == len(recoveries)
    wait_until(lambda: not shell.processes(), "the walkthrough stops everything that it started")


@pytest.mark.full
def test_three_commands_make_a_cluster_that_survives_its_first_node(shell):
    (shell.cwd / "train.py").write_text(snippet("docs/first-job.md", "script"))
    with Network(["service", *"abc"]) as network, ExitStack() as stack:

        def start(host, script):
            """Run a script on a host. Killing the result kills every process that the script has started."""
            own = {
                f"BAFTD_{kind}_DIR": f"{shell.env['BAFTD_SHM_DIR']}/{host}/{kind}" for kind in ("RUN", "STATE", "SHM")
            }
            os.makedirs(own["BAFTD_SHM_DIR"], exist_ok=True)
            enter = ["nsenter", f"--net={network.path(host)}", "unshare", "--pid", "--kill-child", "--mount-proc"]
            environ = shell.env | own | {"BAFTD_NODE": host, "GLOO_SOCKET_IFNAME": "eth0"}
            with (shell.cwd / f"{host}.log").open("a") as out:
                command = [*enter, "bash", "-ec", script]
                process = subprocess.Popen(command, cwd=shell.cwd, env=environ, stdout=out, stderr=out)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        def log(host):
            return (shell.cwd / f"{host}.log").read_text()

        start("service", f"{snippet('docs/first-cluster.md', 'init')} echo started; sleep 400")
        wait_until(lambda: "started" in log("service"), "Redis starts", timeout=60)
        run = snippet("docs/first-cluster.md", "run")
        watch = "until grep -q 'step 9 ' a.log && baftd list | grep -w peer; do sleep 1; done && echo @replicated &"
        nodes = {"a": start("a", f"{watch}\n{run}"), "b": start("b", run)}
        wait_until(lambda: "starts on 2 nodes: a" in log("a"), "the job starts", timeout=90)
        nodes["c"] = start("c", run)
        wait_until(lambda: "@replicated" in log("a"), "a step is replicated", timeout=120)
        network.isolate("a")
        nodes["a"].kill()
        assert [nodes[host].wait(200) for host in "bc"] == [0, 0], log("b") + log("c")
        assert "c takes node rank 0" in log("c")
        assert 0 < resumed_step(log("c")) < 240
        assert "step 240 of job demo is durable" in log("c")
