"""Check that the files in scripts/deploy agree with each other and with the daemon's settings and commands."""

from __future__ import annotations

import configparser
import math
import os
import re
import shlex
import shutil
import subprocess
import sys
from argparse import Namespace
from pathlib import Path
from typing import Any

import pytest
import yaml

from baft_client.process.launcher import LAUNCH_ID_VARIABLE
from baftd.cli.main import build_parser
from baftd.daemon.job.attempt_end import ACTIONS
from baftd.daemon.runtime.peer_links import CONTROL_PORT
from baftd.errors import TryAgain
from baftd.run.launchers import check_conflicts
from baftd.settings import SETTINGS, Settings, load_settings
from baftd.settings.addresses import parse_address
from baftd.supervision.model.incident import CANCELED_STATUS
from scripts.harness.daemon import ROOT

DEPLOY = ROOT / "scripts" / "deploy"
KUBERNETES = DEPLOY / "kubernetes"
UNIT = DEPLOY / "systemd" / "baftd.service"
SBATCH = DEPLOY / "slurm" / "train.sbatch"
ARRAY = SBATCH.with_name("array.sbatch")
DOCKERFILE = (DEPLOY / "Dockerfile").read_text()
VOLCANO_GRACE_OVER_TIME = 900
"""Seconds after which MindCluster's Volcano plugin deletes a terminating pod by force."""
FIRST_RETRIED_STATUS = 128
"""An AscendJob's `restartPolicy: ExitCode` retries no lower status."""
AWAIT_FORWARDED_SIGTERM = "for i in $(seq 200); do kill -TERM $PPID; sleep 0.1; done; echo not forwarded"
"""Signals only the task's shell, as Slurm does by default with proctrack/cgroup."""


def parse_command(arguments: list[str]) -> Namespace:
    return build_parser(arguments[0]).parse_args(arguments)


def find_tool(name: str) -> str:
    return shutil.which(name) or pytest.skip(f"{name} is not installed")


def load_pod(file: str, kind: str) -> dict[str, Any]:
    [found] = [one for one in yaml.safe_load_all((KUBERNETES / file).read_text()) if one["kind"] == kind]
    return found["spec"]["template"]["spec"]


def pod_settings(pod: dict[str, Any], *files: Path) -> Settings:
    environ = dict(re.findall(r"(BAFTD_\w+)=(\S+)", DOCKERFILE))
    environ |= {one["name"]: one.get("value", "node-a") for one in pod["containers"][0]["env"]}
    return load_settings(environ=environ, files=files)


def locate(pod: dict[str, Any], path: Path) -> tuple[dict[str, Any], Path]:
    """Return the volume that holds `path` in the pod's container, and the path within that volume."""
    [mount] = [one for one in pod["containers"][0]["volumeMounts"] if path.is_relative_to(one["mountPath"])]
    [volume] = [one for one in pod["volumes"] if one["name"] == mount["name"]]
    return volume, path.relative_to(mount["mountPath"])


def host_path(pod: dict[str, Any], path: Path) -> Path:
    volume, relative = locate(pod, path)
    return volume["hostPath"]["path"] / relative


def test_the_unit_agrees_with_its_settings() -> None:
    unit = configparser.ConfigParser(interpolation=None)
    unit.read(UNIT)
    service = unit["Service"]
    settings = load_settings(environ={}, files=[UNIT.with_name("baftd.toml")])
    assert parse_command(shlex.split(service["ExecStart"])[1:]).foreground
    assert settings.run_dir == Path("/run", service["RuntimeDirectory"])
    assert settings.state_dir == Path("/var/lib", service["StateDirectory"])
    assert int(service["TimeoutStopSec"].removesuffix("min")) * 60 > settings.exit_wait + ACTIONS["shutdown"].deadline


def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    unit = tmp_path / UNIT.name
    unit.write_text(UNIT.read_text().replace("/opt/baftd/bin/baftd", sys.executable))
    command = [find_tool("systemd-analyze"), "verify", "--man=no", str(unit)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert [line for line in done.stderr.splitlines() if UNIT.name in line] == []


@pytest.mark.parametrize("directory", ["systemd", "kubernetes"])
def test_commented_settings_are_valid(directory: str, tmp_path: Path) -> None:
    text, count = re.subn(r"(?m)^# (\w+ = )", r"\1", (DEPLOY / directory / "baftd.toml").read_text())
    (tmp_path / "baftd.toml").write_text(text)
    assert count > 0
    assert load_settings(environ={}, files=[tmp_path / "baftd.toml"]).clients == (1000,)


def test_the_build_context_has_what_the_image_needs() -> None:
    included = re.findall(r"(?m)^!(.+)", (DEPLOY / "Dockerfile.dockerignore").read_text())
    assert [name for name in included if not (ROOT / name).exists()] == []
    instructions = re.sub(r"(?m)^#.*", "", DOCKERFILE)
    assert set(re.findall(r"scripts/\S+", instructions)) <= set(included)


def test_the_daemon_pod_keeps_its_data_outside_the_pod() -> None:
    pod = load_pod("daemonset.yaml", "DaemonSet")
    settings = pod_settings(pod, KUBERNETES / "baftd.toml")
    [container] = pod["containers"]
    assert parse_command(container["args"]).foreground
    assert host_path(pod, settings.shm_dir).is_relative_to("/dev/shm")
    assert host_path(pod, settings.state_dir).is_relative_to("/var")
    assert "persistentVolumeClaim" in locate(pod, settings.durable_dir)[0]
    for secret in (settings.keys, settings.redis_password_file, settings.redis_ca):
        assert locate(pod, secret)[0]["emptyDir"] == {"medium": "Memory"}
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    assert (ports["control"], ports["http"]) == (CONTROL_PORT, parse_address(settings.http_listen)[1])
    assert pod["terminationGracePeriodSeconds"] > settings.exit_wait + ACTIONS["shutdown"].deadline
    assert SETTINGS["memory_limit"].parse(container["resources"]["limits"]["memory"]) > settings.memory_limit
    assert f"USER {pod['securityContext']['runAsUser']}:" in DOCKERFILE


def test_a_new_image_does_not_replace_the_daemons_under_running_jobs() -> None:
    daemons = yaml.safe_load((KUBERNETES / "daemonset.yaml").read_text())
    assert daemons["spec"]["updateStrategy"] == {"type": "OnDelete"}


def test_the_example_job_reaches_the_daemon_of_its_node() -> None:
    daemon, job = load_pod("daemonset.yaml", "DaemonSet"), load_pod("job.yaml", "Job")
    theirs, ours = pod_settings(daemon, KUBERNETES / "baftd.toml"), pod_settings(job)
    assert host_path(job, ours.socket) == host_path(daemon, theirs.socket)
    assert host_path(job, ours.shm_dir) == host_path(daemon, theirs.shm_dir)
    assert job["securityContext"]["runAsUser"] == daemon["securityContext"]["runAsUser"]
    assert job["nodeSelector"] == daemon["nodeSelector"]
    assert job["terminationGracePeriodSeconds"] > ours.exit_wait
    assert parse_command(job["containers"][0]["command"][1:]).no_start_daemon


def test_the_example_job_has_a_spare_and_no_special_pod() -> None:
    job = yaml.safe_load((KUBERNETES / "job.yaml").read_text())["spec"]
    run = parse_command(job["template"]["spec"]["containers"][0]["command"][1:])
    check_conflicts(run.command[1:], {})
    assert job["parallelism"] > max(run.nnodes)
    assert "completions" not in job, "a replacement that starts after the end could never succeed"
    waited = {"action": "Ignore", "onExitCodes": {"operator": "In", "values": [TryAgain.exit_code]}}
    assert waited in job["podFailurePolicy"]["rules"]
    name = {"name": "BAFTD_NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}
    assert name in load_pod("daemonset.yaml", "DaemonSet")["containers"][0]["env"], "evictions must outlast pods"


def test_a_canceled_pod_ends_the_example_job() -> None:
    first = yaml.safe_load((KUBERNETES / "job.yaml").read_text())["spec"]["podFailurePolicy"]["rules"][0]
    pod = load_pod("job.yaml", "Job")
    codes = {"containerName": pod["containers"][0]["name"], "operator": "In", "values": [CANCELED_STATUS]}
    assert (first, pod["restartPolicy"]) == ({"action": "FailJob", "onExitCodes": codes}, "Never")


def load_ascend_job() -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the AscendJob, and the specification that all of its pods share."""
    job = yaml.safe_load((KUBERNETES / "ascendjob.yaml").read_text())
    replicas = job["spec"]["replicaSpecs"]
    assert replicas["Scheduler"]["template"] == replicas["Worker"]["template"]
    return job, replicas["Worker"]["template"]["spec"]


def test_the_ascend_job_reaches_the_daemon_of_its_node() -> None:
    daemon = load_pod("daemonset.yaml", "DaemonSet")
    _, pod = load_ascend_job()
    theirs, ours = pod_settings(daemon, KUBERNETES / "baftd.toml"), pod_settings(pod)
    assert host_path(pod, ours.socket) == host_path(daemon, theirs.socket)
    assert host_path(pod, ours.shm_dir) == host_path(daemon, theirs.shm_dir)
    assert pod["securityContext"]["runAsUser"] == daemon["securityContext"]["runAsUser"]
    assert pod["nodeSelector"].items() >= daemon["nodeSelector"].items()
    assert parse_command(pod["containers"][0]["command"][1:]).no_start_daemon


def test_the_ascend_job_has_one_pod_for_each_node_and_one_worker_for_each_npu() -> None:
    job, pod = load_ascend_job()
    [container] = pod["containers"]
    run = parse_command(container["command"][1:])
    check_conflicts(run.command[1:], {})
    replicas = job["spec"]["replicaSpecs"]
    pods = replicas["Scheduler"]["replicas"] + replicas["Worker"]["replicas"]
    assert run.nnodes == (pods, pods)
    assert job["spec"]["runPolicy"]["schedulingPolicy"]["minAvailable"] == pods
    [rule] = pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert rule["labelSelector"]["matchLabels"].items() <= replicas["Worker"]["template"]["metadata"]["labels"].items()
    npus = container["resources"]["requests"]["huawei.com/Ascend910"]
    assert container["resources"]["limits"]["huawei.com/Ascend910"] == npus
    assert f"--local_worker_num={npus}" in run.command
    assert (ROOT / "scripts/examples" / Path(run.command[-1]).name).exists()


def test_the_ascend_job_has_what_the_operator_requires() -> None:
    job, pod = load_ascend_job()
    [container] = pod["containers"]
    assert (job["metadata"]["labels"]["framework"], container["name"]) == ("mindspore", "ascend")
    assert job["spec"]["replicaSpecs"]["Scheduler"]["replicas"] == 1
    fields = {entry["name"]: entry["valueFrom"]["fieldRef"] for entry in container["env"] if "valueFrom" in entry}
    assert fields == {
        LAUNCH_ID_VARIABLE: {"fieldPath": "metadata.annotations['scheduling.k8s.io/group-name']"},
        "ASCEND_VISIBLE_DEVICES": {"fieldPath": "metadata.annotations['huawei.com/Ascend910']"},
    }


def test_mindcluster_lets_the_ascend_job_save_and_does_not_repeat_a_final_status() -> None:
    job, pod = load_ascend_job()
    labels = job["metadata"]["labels"]
    assert "recover-strategy" not in job["metadata"].get("annotations", {})
    assert not labels.keys() & {"subHealthyStrategy", "pod-rescheduling", "fault-retry-times"}
    assert labels["fault-scheduling"] == "grace"
    assert pod_settings(pod).exit_wait < pod["terminationGracePeriodSeconds"] < VOLCANO_GRACE_OVER_TIME
    assert {replica["restartPolicy"] for replica in job["spec"]["replicaSpecs"].values()} == {"ExitCode"}
    assert CANCELED_STATUS < FIRST_RETRIED_STATUS
    assert parse_command(pod["containers"][0]["command"][1:]).join_timeout == math.inf, "its status would fail the job"
    assert job["spec"]["runPolicy"]["cleanPodPolicy"] == "Running", "the other pods would wait forever"


def test_a_quota_admits_the_priority_class_of_the_daemons() -> None:
    resources = yaml.safe_load((KUBERNETES / "kustomization.yaml").read_text())["resources"]
    documents = [one for file in resources for one in yaml.safe_load_all((KUBERNETES / file).read_text())]
    [quota] = [one["spec"] for one in documents if one["kind"] == "ResourceQuota"]
    priority = load_pod("daemonset.yaml", "DaemonSet")["priorityClassName"]
    [scope] = quota["scopeSelector"]["matchExpressions"]
    assert scope == {"scopeName": "PriorityClass", "operator": "In", "values": [priority]}
    assert list(quota["hard"]) == ["pods"]  # a quota on CPU or memory would require limits on every container


@pytest.mark.full
def test_kustomize_builds_the_manifests() -> None:
    command = [find_tool("kubectl"), "kustomize", str(KUBERNETES)]
    built = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout
    assert {"DaemonSet", "StatefulSet", "ConfigMap"} <= {one["kind"] for one in yaml.safe_load_all(built)}
    [binding] = [one for one in yaml.safe_load_all(built) if one["kind"] == "ClusterRoleBinding"]
    account = load_pod("daemonset.yaml", "DaemonSet")["serviceAccountName"]
    assert binding["subjects"] == [{"kind": "ServiceAccount", "name": account, "namespace": "baftd"}]


def test_shellcheck_accepts_the_scripts() -> None:
    scripts = [SBATCH, ARRAY, *DEPLOY.glob("health/*")]
    subprocess.run([find_tool("shellcheck"), "--severity=warning", *scripts], timeout=60, check=True)


def test_the_batch_scripts_use_existing_settings() -> None:
    scripts = SBATCH.read_text() + ARRAY.read_text()
    assert set(re.findall(r"BAFTD_\w+", scripts)) <= {setting.variable for setting in SETTINGS.values()}


def submit(
    directory: Path,
    script: Path,
    *options: str,
    launcher: str = "exit 0",
    state: str = "RUNNING",
    init: str = ":",
    redis: str = "",
    **variables: str,
) -> subprocess.CompletedProcess[str]:
    """Run a batch script for four nodes, with stand-ins for Slurm's commands, baftd and Redis."""
    programs = {
        "srun": 'while [ "$1" != bash ]; do shift; done; export BATCH_PID=$PPID; "$@"; exit ${SRUN_STATUS:-$?}',
        "squeue": f"echo {state}",
        "scontrol": 'echo "scontrol $*"',
        "scancel": 'echo "scancel $*"',
        "baftd": f'[ "$1" != init ] || {init}; [ "$1" = run ] || exit 0; printf "<%s>" "$@"; {launcher}',
        "torchrun": "",
        "redis-server": redis,
        "python3": f'exec {shlex.quote(sys.executable)} -S "$@"',
    }
    for name, body in programs.items():
        (directory / name).write_text(f"#!/bin/sh\n{body}\n")
        (directory / name).chmod(0o755)
    environ = {"PATH": f"{directory}:{os.defpath}", "SLURM_JOB_ID": "12", "SLURM_JOB_NUM_NODES": "4"}
    environ |= {"SLURMD_NODENAME": "a", "SLURM_ARRAY_JOB_ID": "10", "SLURM_ARRAY_TASK_ID": "2"} | variables
    arguments = ["my run"] if script == SBATCH else ["--job=train", "--nnodes=4", "--", "torchrun"]
    command = ["bash", str(script), *options, *arguments, "train.py", "a $b; 'c'"]
    return subprocess.run(command, cwd=directory, env=environ, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize(
    ("script", "options", "expected"),
    [
        (SBATCH, [], ("train", (4, 4), None)),
        (SBATCH, ["--job=j", "--nnodes=3", "--warm-restart", "--health-check=a $b"], ("j", (3, 3), "a $b")),
        (ARRAY, ["--health-check", "a $b"], ("train", (4, 4), "a $b")),
    ],
)
def test_options_reach_baftd_run(script: Path, options: list[str], expected: object, tmp_path: Path) -> None:
    run = parse_command(re.findall("<(.*?)>", submit(tmp_path, script, *options).stdout))
    check_conflicts(run.command[1:], {})
    assert (run.job, run.nnodes, run.health_check) == expected
    assert run.command[-2:] == ["train.py", "a $b; 'c'"]
    assert (run.setting_unattended, run.hang_timeout) == ("true", None)


@pytest.mark.parametrize("script", [SBATCH, ARRAY])
def test_the_domain_comes_from_the_topology(script: Path, tmp_path: Path) -> None:
    def domain(address: str, pattern: str, **variables: str) -> str:
        variables |= {"SLURM_TOPOLOGY_ADDR": address, "SLURM_TOPOLOGY_ADDR_PATTERN": pattern}
        done = submit(tmp_path, script, launcher='echo "domain=${BAFTD_DOMAIN-unset}"; exit 7', **variables)
        return SETTINGS["domain"].parse(re.findall("domain=(.*)", done.stdout)[0])

    assert domain("spine[0-3].leaf7.a", "switch.switch.node") == "leaf7"
    assert domain("top.s[1-2,5].a", "switch.switch.node") == "s_1-2_5_"
    assert domain("b2.a.example.org", "block.node", SLURMD_NODENAME="a.example.org") == "b2"
    assert domain("..a", "switch.switch.node") == ""
    assert domain("a.example.org", "node", SLURMD_NODENAME="a.example.org") == "unset"
    assert domain("leaf7.a", "switch.node", BAFTD_DOMAIN="none") == ""
    (tmp_path / "baftd.toml").write_text('domain = "mine"\n')
    assert domain("leaf7.a", "switch.node") == "unset"


def test_the_value_of_an_option_is_not_mistaken_for_the_directory(tmp_path: Path) -> None:
    done = submit(tmp_path, SBATCH, "--nnodes", "3")
    assert (done.returncode, "--nnodes=VALUE" in done.stderr) == (2, True)


def test_success_keeps_later_array_tasks_from_running(tmp_path: Path) -> None:
    for launcher in ("exit 7", f"trap 'exit 0' TERM; {AWAIT_FORWARDED_SIGTERM}"):
        assert "scancel" not in submit(tmp_path, ARRAY, launcher=launcher).stdout
    assert "scancel --quiet --state=PENDING 10\n" in submit(tmp_path, ARRAY).stdout
    late = submit(tmp_path, ARRAY)
    assert (late.returncode, late.stdout) == (0, "array.sbatch: the job has already finished\n")


@pytest.mark.parametrize(("script", "job"), [(SBATCH, "12"), (ARRAY, "10_2")])
@pytest.mark.parametrize(
    ("launcher", "state", "status", "requeued"),
    [
        ("exit 0", "RUNNING", 0, False),
        ("exit 7", "RUNNING", 7, False),
        (f"exit {CANCELED_STATUS}", "RUNNING", CANCELED_STATUS, False),
        (f"trap 'exit {CANCELED_STATUS}' TERM; {AWAIT_FORWARDED_SIGTERM}", "RUNNING", CANCELED_STATUS, False),
        (f"trap 'exit 1' TERM; {AWAIT_FORWARDED_SIGTERM}", "RUNNING", 143, True),
        (f"trap 'exit 0' TERM; {AWAIT_FORWARDED_SIGTERM}", "RUNNING", 143, True),
        (f"trap 'exit 1' TERM; {AWAIT_FORWARDED_SIGTERM}", "COMPLETING", 143, False),
    ],
)
def test_only_a_terminated_job_that_was_not_canceled_is_requeued(
    script: Path, job: str, launcher: str, state: str, status: int, requeued: bool, tmp_path: Path
) -> None:
    done = submit(tmp_path, script, launcher=launcher, state=state)
    assert (done.returncode, f"scontrol requeue {job}\n" in done.stdout) == (status, requeued), done.stderr
    assert "not forwarded" not in done.stdout
    assert list(tmp_path.rglob(".secrets*")) == []


@pytest.mark.parametrize("script", [SBATCH, ARRAY])
def test_a_canceled_job_does_not_start_again(script: Path, tmp_path: Path) -> None:
    done = submit(tmp_path, script, launcher=f"exit {CANCELED_STATUS}")
    assert ("scancel --quiet --state=PENDING 10\n" in done.stdout) == (script == ARRAY)
    late = submit(tmp_path, script, SLURM_RESTART_COUNT="1")
    assert (late.returncode, late.stdout) == (CANCELED_STATUS, f"{script.name}: the job was canceled\n")
    assert "<run>" in submit(tmp_path, script, SLURM_JOB_ID="22", SLURM_ARRAY_JOB_ID="20").stdout


@pytest.mark.parametrize("script", [SBATCH, ARRAY])
@pytest.mark.parametrize("final", [0, CANCELED_STATUS])
def test_an_earlier_oom_kill_does_not_change_the_outcome(script: Path, final: int, tmp_path: Path) -> None:
    done = submit(tmp_path, script, launcher=AWAIT_FORWARDED_SIGTERM, SRUN_STATUS="1")
    assert (done.returncode, "scontrol requeue" in done.stdout) == (143, True)
    assert "requeue" not in submit(tmp_path, script, launcher="exit 7").stdout
    assert submit(tmp_path, script, launcher=f"exit {final}", SRUN_STATUS="1").returncode == final


@pytest.mark.parametrize("final", [0, CANCELED_STATUS])
def test_a_node_that_left_earlier_does_not_cause_a_requeue(final: int, tmp_path: Path) -> None:
    done = submit(tmp_path, SBATCH, launcher=f'touch "$BAFT_JOB_DIR/status.143"; exit {final}', SRUN_STATUS="143")
    assert (done.returncode, "scontrol requeue" in done.stdout) == (final, False)


def test_a_signal_to_the_batch_shell_reaches_an_array_task(tmp_path: Path) -> None:
    done = submit(tmp_path, ARRAY, launcher=AWAIT_FORWARDED_SIGTERM.replace("$PPID", "$BATCH_PID"))
    assert (done.returncode, "scontrol requeue" in done.stdout, "not forwarded" in done.stdout) == (143, True, False)


def test_a_login_host_gets_the_settings_and_the_outcome(tmp_path: Path) -> None:
    home = tmp_path / 'a "b" \\ $c é'
    home.mkdir()
    hook = 'for one; do case $one in --on-incident=*) echo {} | sh -c "${one#*=}";; esac; done'
    submit(home, SBATCH, launcher=f'cp "$BAFT_JOB_DIR/baftd.toml" seen; env | grep ^BAFTD_ >used; {hook}; {hook}')
    seen = load_settings(environ={}, files=[home / "seen"])
    used = load_settings(environ=dict(re.findall(r"(\w+)=(.*)", (home / "used").read_text())), files=[])
    for name in ("redis", "redis_password_file", "keys_dir", "durable_dir"):
        assert getattr(seen, name) == getattr(used, name)
    job = home / "my run/jobs/12"
    after = load_settings(environ={}, files=[job / "baftd.toml"])
    assert (after.redis, after.durable_dir) == ("", used.durable_dir)
    assert (job / "incidents.jsonl").read_text() == "{}\n{}\n"


MAIN = "import sys; from baftd.cli.main import main; sys.exit(main())"
REAL_BAFTD = f'PYTHONPATH={shlex.quote(os.pathsep.join(sys.path))} exec {shlex.quote(sys.executable)} -c "{MAIN}" "$@"'


@pytest.mark.parametrize(("tls", "scheme", "directive"), [("", "rediss", "tls-port"), ("false", "redis", "port")])
def test_the_batch_job_and_its_redis_agree_on_tls(tls: str, scheme: str, directive: str, tmp_path: Path) -> None:
    launcher = 'echo "$BAFTD_REDIS"; cat "$BAFTD_KEYS_DIR/redis.conf" "$BAFTD_REDIS_CA"'
    output = submit(tmp_path, SBATCH, launcher=launcher, init=REAL_BAFTD, REDIS_TLS=tls).stdout
    [port] = re.findall(rf"{scheme}://.*:(\d+)", output)
    assert f"\n{directive} {port}\n" in output
    assert ("BEGIN CERTIFICATE" in output) == (scheme == "rediss")


def test_a_batch_job_stops_if_redis_lacks_tls(tmp_path: Path) -> None:
    done = submit(tmp_path, SBATCH, redis="echo Bad directive or wrong number of arguments >&2; exit 1")
    assert (done.returncode, "REDIS_TLS=false" in done.stderr) == (2, True)


def test_git_ignores_the_secrets_of_a_running_batch_job(tmp_path: Path) -> None:
    launcher = 'git init -q; git add .; git ls-files; echo "password: $(wc -c <"$BAFTD_REDIS_PASSWORD_FILE")"'
    output = submit(tmp_path, SBATCH, launcher=launcher, init=REAL_BAFTD).stdout
    assert "my run/jobs/12/baftd.toml\n" in output
    assert "password: 65\n" in output
    assert ".secrets" not in output
