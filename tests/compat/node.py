"""Run the daemon, the CLI and the trainers of a given checkout in temporary directories."""

from __future__ import annotations

import importlib.util
import json
import os
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from scripts.harness.daemon import ROOT, Daemon, RunDirs, look_for, wait_until
from scripts.harness.redis_server import RedisServer, free_port
from scripts.harness.zygote import Zygote
from tests.compat import archive
from tests.compat.release import V010, V020, V030, V040, V050, V060, Release
from tests.support.framework_jobs import framework_path

PROGRAMS = Path(__file__).parent / "programs"
LAST_STEP = 8
TIMEOUT = 240
RUN_OPTIONS = {
    "auto": "--auto-attach --max-restarts 0",
    "member": "--nnodes 1 --max-restarts 0",
    "supervised": "--max-restarts 1",
    "unattended": "--nnodes 1 --unattended --max-restarts 1 --on-incident cat>>incidents.jsonl",
}
"""The variants that train under `baftd run`."""
SEPARATE_FRAMEWORKS = (
    "deepspeed", "jax", "megatron", "mindformers", "quantization", "streams", "torchrec", "torchtitan", "trl",
)  # fmt: skip
"""Frameworks that are installed in directories of their own."""

States = list[dict[str, dict[str, Any]]]
"""Training state by rank and step. A rank's first entry is the state that it resumed with."""


@dataclass(frozen=True)
class Scenario:
    """Describe one golden archive and the step that its job must resume from.

    Attributes:
        program: The trainer is `programs/train_<program>.py`. The default is the framework's name.
        variant: Passed to the trainer. See also `RUN_OPTIONS`.
        since: The first release that has this archive.
        tolerance: Relative error of the final state, which depends on the CPU's kernels.
        has_exact_tables: False if a conversion has changed the embedding tables that the job had saved.
    """

    step: int
    framework: str = "numpy"
    variant: str = ""
    parts: tuple[str, ...] = ("durable",)
    world: int = 1
    redis: bool = False
    settings: dict[str, str] = field(default_factory=dict)
    since: Release = V010
    program: str = ""
    tolerance: float = 1e-4
    has_exact_tables: bool = True


def _integration(framework: str, variant: str = "", since: Release = V020, **options: Any) -> Scenario:
    parts = ("durable", "state") if variant == "auto" else ("durable",)
    return Scenario(5, framework, variant, parts, settings={"durable_every": "5 steps"}, since=since, **options)


def _torchrec_pipeline(**options: Any) -> Scenario:
    return Scenario(5, "torchrec", world=2, since=V050, program="torchrec_pipeline", **options)


def _operated(variant: str) -> Scenario:
    return Scenario(5, variant=variant, parts=("durable", "state"), redis=True, since=V050, program="operated")


_ALL_PARTS = ("durable", "state", "shm")
_WITH_ACTIVITY = {"http_listen": "127.0.0.1:0"}
_FP16_TOLERANCE = 2e-2


SCENARIOS = {
    "numpy": Scenario(5),
    "numpy-deduplicated": Scenario(5, variant="replicated", world=2, settings={"redundancy": "none"}),
    "torch": Scenario(5, "torch", world=2),
    "torch-deduplicated": Scenario(5, "torch", world=2, settings={"redundancy": "none"}),
    "mindspore": Scenario(5, "mindspore"),
    "mindspore-callback": Scenario(5, "mindspore", "callback", settings={"durable_every": "5 steps"}),
    "mindspore-imported": Scenario(5, "mindspore"),
    "finished": Scenario(5, parts=("durable", "state")),
    "crashed": Scenario(5, parts=_ALL_PARTS),
    "rollback": Scenario(3, parts=_ALL_PARTS),
    "rollback-pending": Scenario(2, parts=("durable", "state")),
    "redis-crashed": Scenario(5, parts=_ALL_PARTS, redis=True),
    "redis-rollback-pending": Scenario(2, redis=True),
    "restarted": Scenario(5, parts=_ALL_PARTS, settings=_WITH_ACTIVITY, since=V020),
    "redis-restarted": Scenario(5, parts=_ALL_PARTS, redis=True, settings=_WITH_ACTIVITY, since=V020),
    "lineage-rollback-pending": Scenario(2, since=V020),
    "tags": Scenario(5, settings={"durable_keep": "10"}, since=V020, program="sparse"),
    "incremental": Scenario(5, settings={"durable_incremental": "true"}, since=V020, program="sparse"),
    "transformers": _integration("transformers"),
    "transformers-auto": _integration("transformers", "auto"),
    "lightning": _integration("lightning"),
    "lightning-auto": _integration("lightning", "auto"),
    "mindspore-auto": _integration("mindspore", "auto", program="mindspore_unmodified"),
    "accelerate": _integration("accelerate"),
    "deepspeed": _integration("deepspeed", tolerance=_FP16_TOLERANCE),
    "deepspeed-zero3": _integration("deepspeed", "zero3", world=2),
    "megatron": _integration("megatron", tolerance=_FP16_TOLERANCE),
    "megatron-distributed": _integration("megatron", "distributed", world=2),
    "torchtitan": _integration("torchtitan"),
    "dcp": _integration("torch", program="dcp", world=2),
    "mindformers": _integration("mindformers"),
    "adapter": Scenario(5, world=2, since=V030, program="adapter"),
    "jax": Scenario(5, "jax", since=V030),
    "mindspore-state": _integration("mindspore", since=V030, program="mindspore_state"),
    "torch-state": Scenario(5, "torch", since=V030, program="torch_state"),
    "torch-quantized": Scenario(5, "quantization", "quantized", since=V030, program="torch_state"),
    "trl": _integration("trl", since=V030),
    "torch-extra": Scenario(5, "torch", settings={"interval": "1000 steps"}, since=V040, program="torch_extra"),
    "mindspore-extra": Scenario(5, "mindspore", since=V040, program="mindspore_extra"),
    "jax-extra": Scenario(5, "jax", since=V040, program="jax_extra"),
    "torchrec": Scenario(5, "torchrec", world=2, since=V040),
    "roster": Scenario(5, variant="member", parts=("durable", "state"), redis=True, since=V040),
    "account": _operated("supervised"),
    "roster-account": _operated("unattended"),
    "deduplicated-crashed": Scenario(
        5, variant="replicated", parts=_ALL_PARTS, world=2, settings={"redundancy": "none"}, since=V050
    ),
    "torch-seek": Scenario(5, "torch", since=V050, program="torch_seek"),
    "torch-workers": Scenario(5, "torch", "attached", since=V050, program="torch_seek"),
    "torch-local": Scenario(5, "torch", world=2, since=V050, program="torch_local"),
    "mindspore-files": Scenario(5, "mindspore", since=V050, program="mindspore_files"),
    "megatron-pretrain": _integration("megatron", since=V050, program="megatron_pretrain"),
    "torchtitan-background": _integration("torchtitan", since=V050, program="torchtitan_background"),
    "torchrec-crashed": _torchrec_pipeline(parts=_ALL_PARTS, redis=True, settings={"deduplicate": "never"}),
    "torchrec-partial": _torchrec_pipeline(redis=True, settings={"deduplicate": "never"}, has_exact_tables=False),
    "torchrec-archive": _torchrec_pipeline(parts=("durable", "exported"), has_exact_tables=False),
    "own-rollback-pending": Scenario(2, parts=("durable", "state"), since=V060, program="own_checkpoint"),
    "own-redis-rollback-pending": Scenario(2, redis=True, since=V060, program="own_checkpoint"),
    "own-lineage-rollback-pending": Scenario(2, since=V060, program="own_checkpoint"),
    "overflows": Scenario(5, "torch", parts=_ALL_PARTS, since=V060, program="torch_scaler"),
    "lineage-overflows": Scenario(5, "torch", since=V060, program="torch_scaler"),
    "torch-replay": Scenario(5, "torch", since=V060, program="torch_replay"),
    "torch-streaming": Scenario(5, "streams", since=V060, program="torch_streaming"),
}


def _framework_paths(framework: str) -> list[Path]:
    """Return the directories that a process needs to import `framework`. Skip the test if it is not installed."""
    if framework in SEPARATE_FRAMEWORKS:
        return [framework_path(framework)]
    if importlib.util.find_spec(framework) is None:
        pytest.skip(f"{framework} is not installed")
    return []


class Node(ExitStack):
    """Own the directories and processes of one scenario. `zygote` must import `checkout`."""

    def __init__(self, zygote: Zygote, scenario: str = "numpy", checkout: Path = ROOT) -> None:
        super().__init__()
        self.zygote, self.scenario, self.checkout = zygote, SCENARIOS[scenario], checkout
        self.redis = self.enter_context(RedisServer()) if self.scenario.redis else None
        self.dirs = RunDirs(**self.scenario.settings)
        self.callback(self.dirs.close)
        self.dirs.more["durable_dir"] = str(self.dirs.durable)
        if self.redis:
            self.dirs.more["redis"] = self.redis.url
            self.dirs.more |= {name: f"127.0.0.1:{free_port()}" for name in ("listen", "bulk_listen")}
        self.daemon = Daemon(self.dirs, zygote=zygote)

    def environ(self, framework: str = "numpy", **settings: str) -> dict[str, str]:
        """Return the environment of a process that imports the checkout and `framework`."""
        paths = [*_framework_paths(framework), *(self.checkout / part for part in ("", "clients", "adapters"))]
        return self.dirs.environ(**settings) | {"PYTHONPATH": os.pathsep.join(map(str, paths)), "OMP_NUM_THREADS": "1"}

    def start(self, golden: Path | None = None) -> None:
        """Start the daemon, after unpacking the archive `golden` if given."""
        if golden:
            archive.unpack(golden, self.dirs, self.redis)
        self.daemon.start(env=self.environ(), timeout=TIMEOUT)

    def run_python(self, *arguments: str | Path, framework: str = "numpy") -> Any:
        """Run Python to completion and return the JSON in the last line that it prints."""
        done = subprocess.run(
            [sys.executable, *arguments], env=self.environ(framework), cwd=self.dirs.base,
            capture_output=True, text=True, timeout=TIMEOUT,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout.splitlines()[-1])

    def cli(self, command: str, *trailing: str, check: bool = True) -> Any:
        """Run a subcommand and return its JSON document."""
        with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
            code = self.zygote.start(
                "baftd.cli.main", [*command.split(), "--json", *trailing], env=self.environ(), cwd=self.dirs.base,
                stdout=out, stderr=err,
            ).wait(TIMEOUT)  # fmt: skip
            out.seek(0)
            err.seek(0)
            document = out.read()
            assert document, err.read()
            assert not check or code == 0, document + err.read()
        return json.loads(document)

    @contextmanager
    def training(self, arguments: str) -> Iterator[States]:
        """Train to the last step and yield the states. With --hold, the ranks stay alive until the block ends."""
        output = Path(tempfile.mkdtemp(dir=self.dirs.base))
        world = self.scenario.world
        program = PROGRAMS / f"train_{self.scenario.program or self.scenario.framework}.py"
        command = [sys.executable, program, output, f"--variant={self.scenario.variant}", *arguments.split()]
        if options := RUN_OPTIONS.get(self.scenario.variant):
            supervisor = f"-m baftd.cli.main run {options} --job golden --"
            command = [sys.executable, *supervisor.split(), *command]
        env = self.environ(self.scenario.framework, incarnation=uuid.uuid4().hex)
        env |= {"WORLD_SIZE": str(world), "GLOO_SOCKET_IFNAME": "lo"}
        results = [output / f"{rank}.json" for rank in range(world)]
        ranks = []

        def done() -> bool:
            codes = [process.poll() for process in ranks]
            assert not any(codes), self.logs()
            return all(path.exists() for path in results) if "--hold" in command else None not in codes

        with ExitStack() as stack, (output / "trainer.log").open("ab") as log:
            for rank in range(world):
                process = subprocess.Popen(
                    command, env=env | {"RANK": str(rank)}, cwd=self.dirs.base,
                    stdin=subprocess.PIPE, stdout=log, stderr=log,
                )  # fmt: skip
                ranks.append(stack.enter_context(process))
                stack.callback(process.kill)
            wait_until(done, self.logs, timeout=TIMEOUT)
            yield [json.loads(path.read_text()) for path in results]

    def train(self, arguments: str = f"--steps {LAST_STEP}") -> States:
        with self.training(arguments) as states:
            return states

    def checkpoints(self, tier: str) -> list[int]:
        """Return the steps that `baftd list` shows in `tier`."""
        return [row["step"] for row in self.cli("list")["rows"] if tier in row["tiers"]]

    def lose_slots(self, rank: int) -> None:
        """Delete the slots of one rank while the daemon is down, as if that rank had been on a lost node."""
        slots = look_for(self.dirs.shm, f"rank-{rank:05}.slot-*")
        assert slots
        for path in slots:
            path.unlink()

    def logs(self) -> str:
        return "\n".join(f"--- {title}\n{text[-4000:]}" for title, text in self.dirs.logs())
