"""Benchmark snapshots of device tensors on a simulated accelerator. No result comes from hardware.

The real PyTorch adapter and daemon checkpoint the second of four 1F1B stages. The stage's kernels and receives occupy a
simulated stream while the host runs ahead by a fixed lead. The state is 4 MiB, and the bandwidth is scaled down so that
its copy takes a given share of the bubbles or of the step. Waits are read from the simulator's trace. Each case ends by
resuming from its last commit and comparing all bytes.

The part "reads" instead compares step times with and without baftd.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from _device_reads import bench_reads
from _report import Report, make_parser, mean, median
from _service import Service

RANK_PROGRAM = Path(__file__).with_name("ranks") / "device_stage.py"
DEFAULT_SETTINGS = {"interval": "auto", "durable_every": "10 min", "durable_keep": "auto"}
"""Undoes the settings that `Service` changes."""
LEADS = {"lead_0": 0.0, "lead_quarter": 0.25, "lead_half": 0.5, "lead_whole": 1.0}
PARTS = ("pipeline", "overlap", "slow", "reads", "host")
CPU, WALL = range(2)
"""The clocks in a step's `host_ms`."""

Step = dict[str, Any]


@dataclass(frozen=True)
class Case:
    """One run of the rank program."""

    flavor: str = "cuda"
    step_seconds: float = 0.4
    lead: float = 0.5
    """How far the host may run ahead of the device, in steps."""
    micro: int = 8
    """Micro-batches per step. The stage waits before each forward and backward pass, and once at the end."""
    tensors: int = 16
    windows: bool = True
    copy_bubbles: float = 0.6
    """The copy takes this share of the bubbles, plus `copy_steps` steps."""
    copy_steps: float = 0.0
    startup: int = 12
    """Steps that are reported separately: slots are allocated, the first snapshot is audited, and no plan exists."""
    steps: int = 48
    floor_steps: int = 0
    """Further steps that measure the device calls of a snapshot without the rest of baftd."""


@dataclass(frozen=True)
class Run:
    """The rank program's description of each step."""

    case: Case
    steps: list[Step]
    baseline_ms: list[float]
    bubble_seconds: float
    copy_seconds: float
    skipped: dict[str, int]
    verified_step: int
    floor_ms: list[float]

    @property
    def steady(self) -> list[Step]:
        """Return the steps after start-up."""
        return self.steps[self.case.startup :]

    @property
    def interval(self) -> float:
        """Return the mean scheduled snapshot interval after start-up."""
        return statistics.mean(step["interval"] for step in self.steady)

    @property
    def snapshots(self) -> list[Step]:
        """Return the steps with a snapshot that was not audited: those after start-up if there are any, else all."""
        steps = [step for step in self.steps if step["began"] and not step["audited"]]
        return [step for step in steps if step["step"] > self.case.startup] or steps

    def host_ms(self, clock: int) -> list[float]:
        """Return the training thread's time in baftd for each of `snapshots`."""
        return [step["host_ms"][clock] - self.baseline_ms[clock] for step in self.snapshots]


def run(case: Case, **settings: str) -> Run:
    """Run a case with its own daemon. Raise RuntimeError if it fails, which includes resuming wrong bytes."""
    with Service(durable=Path(tempfile.gettempdir()), settings=DEFAULT_SETTINGS | settings) as service:
        command = [sys.executable, str(RANK_PROGRAM), json.dumps(asdict(case))]
        done = subprocess.run(command, env=service.environ, capture_output=True, text=True, timeout=400)
    if done.returncode:
        raise RuntimeError(f"the rank failed with exit code {done.returncode} in {case}:\n{done.stderr[-4000:]}")
    return Run(case, **json.loads(done.stdout.splitlines()[-1]))


def late_steps(steps: Sequence[Step]) -> list[int]:
    """Return the steps whose snapshot was due, but was skipped, was dropped or made the update wait."""
    return [step["step"] for step in steps if step["failed"] or step["wait_ms"] > 0 or (step["due"] > step["began"])]


def late_percent(steps: Sequence[Step]) -> float:
    """Return the late snapshots as a percentage of those that were due."""
    return 100 * len(late_steps(steps)) / max(1, sum(step["due"] for step in steps))


def add(report: Report, name: str, value: float, unit: str, how: str, goal: float | None = None) -> None:
    """Add a result that has no standard error."""
    report.add(name, (value, 0.0), unit=unit, goal=goal, better="lower", how=how)


def report_case(report: Report, name: str, result: Run, setup: str) -> None:
    """Report the interval, the late snapshots and the compute stream's stall of one case."""
    startup, steady = result.steps[: result.case.startup], result.steady
    how = f"{setup}; {sum(step['began'] for step in steady)} snapshots in {len(steady)} steps"
    if longer := [step["step"] for step in result.steps if step["interval"] > 1]:
        how += f"; first above 1 at step {longer[0]}"
    add(report, f"simulated_interval_steps_{name}", result.interval, "steps", how)
    how = (
        f"{len(late_steps(steady))} late after start-up, and {len(late_steps(startup))} in its {len(startup)} steps; "
        f"skipped: {result.skipped or 'none'}"
    )
    if any(step["due"] for step in steady):
        add(report, f"simulated_late_percent_{name}", late_percent(steady), "%", how)
    else:
        add(report, f"simulated_late_percent_{name}", late_percent(startup), "%", f"start-up only; {how}")
    how = (
        "time per snapshot in which the compute stream waited or copied; the training thread spent "
        f"{statistics.median(result.host_ms(WALL)):.1f} ms in baftd; bytes verified at step {result.verified_step}"
    )
    stalls = median([step["stall_ms"] for step in result.snapshots])
    report.add(f"simulated_stall_ms_{name}", stalls, unit="ms", goal=None, better="lower", how=how)


def bench_pipeline(report: Report, base: Case, leads: dict[str, float]) -> None:
    """Report a stage whose bubbles can hold its state, for each lead of the host."""
    runs = {name: run(replace(base, lead=lead)) for name, lead in leads.items()}
    results, worst = runs.values(), f"worst of {len(runs)} leads, default settings"
    how = f"due snapshots that were skipped, dropped or waited for, after {base.startup} start-up steps; {worst}"
    add(report, "simulated_late_percent", max(late_percent(each.steady) for each in results), "%", how, goal=0)
    how = f"the same over all {base.startup + base.steps} steps"
    add(report, "simulated_late_percent_with_startup", max(late_percent(each.steps) for each in results), "%", how)
    how = f"mean scheduled interval after start-up; {worst}"
    add(report, "simulated_interval_steps", max(each.interval for each in results), "steps", how, goal=1)
    syncs = [step["host_syncs"] for each in results for step in each.steady if not step["audited"]]
    how = "blocking calls and repeated polls by the training thread, after start-up and without audited steps"
    add(report, "simulated_host_syncs_per_step", statistics.mean(syncs), "", how, goal=0)
    if syncs := [step["host_syncs"] for each in results for step in each.steps if step["audited"]]:
        how = f"the same in the {len(syncs)} audited steps, including start-up"
        add(report, "simulated_host_syncs_per_audited_step", statistics.mean(syncs), "", how)
    for name, result in runs.items():
        setup = f"{1e3 * result.copy_seconds:.0f} ms copy, {1e3 * result.bubble_seconds:.0f} ms of bubbles"
        report_case(report, name, result, f"{setup}, {1e3 * base.step_seconds:.0f} ms step")


def bench_overlap(report: Report, base: Case) -> None:
    """Report a rank without windows, as under DDP, whose copy overlaps the computation."""
    case = replace(base, windows=False, copy_bubbles=0, copy_steps=0.5)
    report_case(report, "no_windows", run(case), "no windows, the copy takes half a step")


def bench_slow_copy(report: Report, base: Case) -> None:
    """Report a state that takes longer to copy than a step, without and with a staging buffer."""
    case = replace(
        base, windows=False, copy_bubbles=0, copy_steps=1.25, startup=3 * base.startup, steps=base.steps // 2
    )
    setup = f"no windows, the copy takes {case.copy_steps:g} steps"
    report_case(report, "slow_copy", run(case), setup)
    report_case(report, "slow_copy_staged", run(case, device_staging="4 MiB"), f"{setup}, device_staging = state size")


def bench_host(report: Report, name: str, case: Case, *, goal: float | None = None, total: float | None = None) -> None:
    """Report the training thread's time per snapshot step: in the copier, in all of baftd, and its floor."""
    result = run(replace(case, floor_steps=case.steps // 3), interval="1 step")
    calls = statistics.median(step["calls"] for step in result.steady)
    windows, wall = 2 * case.micro + 1 if case.windows else "no", statistics.median(result.host_ms(WALL))
    how = (
        f"simulated {case.flavor}: CPU time of the training thread in the device copier per snapshot, with {windows} "
        f"windows, {calls:.0f} runtime calls and a fixed interval of 1"
    )
    copier_ms = [step["copier_ms"] for step in result.snapshots]
    report.add(name, mean(copier_ms), unit="ms", goal=goal, better="lower", how=how)
    how = f"simulated: all its time in baftd, with the state walk, version checks and RNG; wall time {wall:.1f} ms"
    report.add(f"{name}_total", mean(result.host_ms(CPU)), unit="ms", goal=total, better="lower", how=how)
    how = "simulated: only the device calls that a snapshot needs, for its copies, its samples and the windows' events"
    report.add(f"{name}_floor", median(result.floor_ms), unit="ms", goal=None, better="lower", how=how)


def main() -> None:
    """Run the benchmark and print the report. A missed goal does not change the exit code."""
    parser = make_parser(__doc__ or "")
    parser.add_argument("--only", choices=PARTS, nargs="+", help="run only these parts")
    parser.add_argument("--flavor", choices=("cuda", "npu"), default="cuda", help="the device type (default: cuda)")
    options = parser.parse_args()
    report, base = Report("device"), Case(flavor=options.flavor)
    parts = options.only or (("pipeline", "host") if options.quick else PARTS)
    if options.quick:
        base = replace(base, step_seconds=0.1, startup=4, steps=8)
        report.note("--quick is a smoke test; these results are not meaningful")
    if "pipeline" in parts:
        bench_pipeline(report, base, {"lead_half": 0.5} if options.quick else LEADS)
    if "overlap" in parts:
        bench_overlap(report, base)
    if "slow" in parts:
        bench_slow_copy(report, base)
    if "reads" in parts:
        bench_reads(report, quick=options.quick)
    if "host" in parts:
        host = replace(base, tensors=900, steps=base.steps // 2)
        bench_host(report, "host_ms_900_tensors", replace(host, windows=False), goal=5)
        if not options.quick:
            host = replace(host, startup=48, step_seconds=1.0)  # until the plan is stable
            bench_host(report, "host_ms_900_tensors_1f1b", host, goal=5, total=7)
            bench_host(report, "host_ms_900_tensors_256_gaps", replace(host, micro=128))
    report.note(
        f"All results are simulated ({options.flavor}). Copies do not slow down simulated kernels or receives, and a "
        "simulated runtime call does not cost what a driver's does."
    )
    report.note("With a lead of 0, the device is idle while the host is in baftd, so that case needs an idle machine.")
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
