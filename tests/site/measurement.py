"""A measured run on a variant of the reference site: the job trains without faults, and is then preempted."""

import json
import os
import signal
import subprocess
import sys
from dataclasses import dataclass, field, replace
from random import Random

from tests.site import observations
from tests.site.hardware import FILE_OVERHEAD
from tests.site.kernel import kernel
from tests.site.spec import REFERENCE, REFERENCE_RATES, Spec

GRACE_SECONDS = 600
MIN_STEPS = 4


@dataclass(frozen=True)
class Measurement:
    """The defaults are those of the reference site. `runner.measure` runs it."""

    nodes: int = 4
    ranks_per_node: int = REFERENCE["ranks_per_node"]
    shard_gb: float = REFERENCE["shard_gb"]
    step_seconds: float = REFERENCE["step_seconds"]
    network_gbit: float = REFERENCE_RATES.node_network * 8
    seconds: float = 900.0
    """The time from the first step to SIGTERM. The default includes a scheduled durable write."""
    memory_ratio: float = 0.0
    """`memory_limit` as a multiple of a node's state, or 0 for no limit."""
    devices_share_memory: bool = False
    settings: dict[str, str] = field(default_factory=dict)

    @property
    def spec(self):
        spec = Spec(
            nodes=self.nodes, ranks_per_node=self.ranks_per_node, shard_gb=self.shard_gb,
            step_seconds=self.step_seconds, skew=REFERENCE["skew"] * self.step_seconds / REFERENCE["step_seconds"],
            rates=replace(REFERENCE_RATES, node_network=self.network_gbit / 8),
            devices_share_memory=self.devices_share_memory,
        )  # fmt: skip
        limit = self.memory_ratio * spec.ranks_per_node * (spec.shard_bytes + FILE_OVERHEAD)
        return replace(spec, settings=({"memory_limit": f"{limit:.0f} B"} if limit else {}) | self.settings)

    def seconds_until_signal(self, random):
        """Let the seed decide in which phase of a snapshot the signal falls."""
        return max(self.seconds, MIN_STEPS * self.step_seconds) + random.uniform(0, 3 * self.step_seconds)

    def plan_ratios(self, figures):
        """Return the predictions of `baftd plan`, divided by the measured figures, or nothing if it refuses the job."""
        rates, state = self.spec.rates, self.ranks_per_node * self.shard_gb * 1e9
        flags = {
            "rank-bytes": f"{self.shard_gb}GB", "world": self.spec.world, "ranks-per-node": self.ranks_per_node,
            "step-ms": self.step_seconds * 1e3, "copy-rate": f"{rates.device_link}GB",
            "network-rate": f"{rates.node_network}GB", "disk-rate": f"{rates.node_disk}GB",
            "memory-rate": f"{rates.node_memory}GB", "redundancy": self.settings.get("redundancy", "auto"),
        }  # fmt: skip
        if self.memory_ratio:
            flags["memory-limit"] = f"{self.memory_ratio * state:.0f}B"
        command = [sys.executable, "-m", "baftd.cli.main", "plan", "--json", "--accelerator", "--durable"]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("BAFTD_")}
        result = subprocess.run(
            [*command, *(f"--{name}={value}" for name, value in flags.items())],
            env=environment | {f"BAFTD_{name.upper()}": value for name, value in self.settings.items()},
            stdout=subprocess.PIPE, timeout=60, check=False,
        )  # fmt: skip
        if "refused" in (plan := json.loads(result.stdout)):
            return {}
        forecast = plan["forecast"]
        pairs = {
            "plan_interval_ratio": (forecast["interval_steps"], figures["interval_steps"]),
            "plan_at_risk_ratio": (forecast["at_risk_seconds"], figures["at_risk_s"]),
            "plan_final_save_ratio": (forecast["final_save_seconds"], figures["preempt_durable_s"]),
            "plan_memory_ratio": (forecast["peak_memory_bytes"] / state, figures["peak_memory_ratio"]),
        }
        return {name: predicted / measured for name, (predicted, measured) in pairs.items() if predicted and measured}

    def run(self, site):
        spec, nodes, events = site.spec, list(site.nodes), []

        def record(name, **fields):
            if name not in observations.FREQUENT:
                site.log.add(name, **fields)
            else:
                events.append((site.log.elapsed, name, fields))

        def watch(seconds, done=lambda: False):
            deadline, directories = kernel.now + seconds, [node.settings.shm_dir for node in nodes]
            while kernel.now < deadline and not done():
                record("memory", **observations.memory(directories, spec.shard_bytes, spec.ranks_per_node))
                site.sleep(min(spec.step_seconds, deadline - kernel.now))

        observations.install(record)
        site.wait_until(lambda: site.step, "the first step")
        watch(self.seconds_until_signal(Random(kernel.seed)))  # `kernel.random` would move it with any change to baftd
        site.wait_until(lambda: site.step > MIN_STEPS, "enough steps to measure")
        assert len(site.oracle.resumes) == 1, "the job restarted without a fault"
        record("preempted")
        site.send(signal.SIGTERM, *(process for node in nodes for process in node.processes))
        watch(GRACE_SECONDS, lambda: not any(node.daemon.alive for node in nodes))
        for node in nodes:
            site.lose(node)
        site.oracle.check_durable_tier(nodes[0].settings)
        events += [(event.time, event.name, event.fields) for event in site.log.events]
        print("figures", json.dumps(observations.figures(events, spec.world, spec.step_seconds)))
