"""Benchmark recovery on distilgpt2: the wall-clock time from a failure until the interrupted step has finished.

Jobs run under real launch commands: python, torchrun with two ranks, and torchrun on two nodes of which one is lost
and replaced by a waiting spare. torch.save, DCP and DLRover restart cold and without delay. baftd runs on
default settings, with its best interval, and with `--no-warm-restart`. The best other method also runs with baftd's
warm restart. On two nodes, baftd also has nodes drained. The best interval is the one that wastes the least time for a
method's measured cost, if a failure comes every --mean-steps steps. With --baseline, a MindSpore job under msrun is
compared with that checkout.

Real failures are far apart, so a job's background work may finish before the steps that lead up to each one.
docs/benchmarks.md has the results, and plot_recovery.py draws them.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise, zip_longest
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))

from _baseline import checkout
from _goodput_analysis import WARM_UP_STEPS, Attempt
from _goodput_model import MethodModel
from _goodput_run import available_peers, start_fork_server
from _recovery_analysis import PHASES, Recovery, SeededFailure, mean, mean_ratio, seeded_failures
from _recovery_msrun import compare_msrun
from _report import Report, make_parser
from _restarts import LAUNCHES, NODE_LEASE, Setup, exit_on_sigterm, restarting_job
from _saved_runs import Runs, SavedRuns
from goodput import COST_INTERVALS, Bench, Scale

from scripts.harness.zygote import Zygote

DEFAULT_GOAL, TORCHRUN_WARM_GOAL = 0.45, 0.35
"""For default settings after a SIGKILL: relative to the best other method, and under torchrun to a cold restart."""
BAFTD_ARMS = ("baftd", "baftd_cold", "baftd_default")
RESTART_MARGIN = 5.0
"""Seconds within which the other node should restart after a rank's death, or after a lost node's lease has ended."""
RUN_UP = 2
"""Steps before a failure, at least, which put background saves in flight again after the wait."""


@dataclass
class Arm:
    """One way to run the job, and its recoveries."""

    setup: Setup
    failures: list[SeededFailure]
    recoveries: list[Recovery] = field(default_factory=list)

    def of_kind(self, kind: str) -> list[Recovery]:
        """Return the recoveries from one kind of failure."""
        return [recovery for recovery in self.recoveries if recovery.kind == kind]

    def seconds(self, kind: str) -> list[float]:
        """Return the times to recover from one kind of failure."""
        return [recovery.seconds for recovery in self.of_kind(kind)]


@dataclass
class Comparison:
    """Compares the methods under one launch command."""

    report: Report
    launch: str
    bench: Bench
    """Has the job, and checks that every step has the same loss in all runs."""
    logs: Path | None = None
    arms: dict[str, Arm] = field(default_factory=dict)

    @property
    def kind(self) -> str:
        """The kind of failure whose figures have no prefix."""
        return "node_loss" if self.launch == "nodes" else "sigkill"

    def add(self, name: str, measured: tuple[float, float], unit: str, how: str, goal: float | None = None) -> None:
        """Report a figure. Those of other launch commands than python have its name as a prefix."""
        name = name if self.launch == "python" else f"{self.launch}_{name}"
        self.report.add(name, measured, unit=unit, goal=goal, better="lower", how=how)

    def compare(self, models: Mapping[str, MethodModel], options: argparse.Namespace) -> None:
        """Run the arms. baftd alternates with the method that should lose the fewest steps."""
        counts = (options.failures, options.exceptions, options.drains)
        count, exceptions, drains = (min(1, wanted) if options.quick else wanted for wanted in counts)
        seed = options.seed
        mean_steps = self.bench.scale.mean_steps
        step_seconds = models["baftd"].step
        setups = {
            method: Setup(
                method, self.launch, model.best_interval(mean_steps * model.step), step_seconds, self.bench.tiny,
                first_steps=WARM_UP_STEPS, steps=WARM_UP_STEPS,
            )
            for method, model in models.items()
        }  # fmt: skip

        def arm(setup: Setup, exceptions: int = 0) -> Arm:
            ranks = LAUNCHES[self.launch]
            failures = seeded_failures(self.kind, count, ranks, seed)
            if self.launch != "nodes":
                failures += seeded_failures("exception", exceptions, ranks, seed)
            return Arm(setup, failures)

        peers = sorted(
            models.keys() - {"baftd"}, key=lambda peer: (models[peer].lost_steps(setups[peer].interval), peer)
        )
        main = {"baftd": replace(setups["baftd"], warm=True), **{peer: setups[peer] for peer in peers[:1]}}
        arms = {name: arm(setup, exceptions) for name, setup in main.items()}
        default = replace(main["baftd"], interval=0, first_steps=max(WARM_UP_STEPS, self.bench.scale.warm_up))
        if not options.brief:
            arms["baftd_default"] = arm(default)
            arms["baftd_cold"] = arm(replace(default, warm=False))
        groups = [arms]
        if self.launch == "nodes":
            # The first node must also notice that only the other one's rank has died. Twice in a row would evict that.
            for index, kill in enumerate(seeded_failures("sigkill", (count + 1) // 2, 2, seed)):
                arms["baftd"].failures.insert(2 * index + 1, replace(kill, rank=1))
            arms["baftd"].failures += seeded_failures("drain", drains, 2, seed)
            groups = [{name: one} for name, one in arms.items()]  # three nodes leave no memory for another job
        for group in groups:
            if selected := {name: one for name, one in group.items() if name in (*options.arms, *peers)}:
                self.run(selected)
        for peer in peers[1:]:
            self.run({peer: arm(setups[peer])})
        if peers and not options.brief:
            best = self.best_peer(self.kind)
            self.run({f"{best}_warm": arm(replace(setups[best], warm=True))})
        if {"baftd_default", "baftd_cold"} <= self.arms.keys():
            ratio = mean_ratio(*(self.arms[name].seconds(self.kind) for name in ("baftd_default", "baftd_cold")))
            goal = TORCHRUN_WARM_GOAL if self.launch == "torchrun" else None
            self.add("warm_ratio", ratio, "", "baftd on default settings / with --no-warm-restart", goal)
        if peers:
            self.add_ratios()

    def run(self, arms: Mapping[str, Arm]) -> None:
        """Measure `arms` together, and report them."""
        runs = self.bench.saved.get(f"recovery-{self.launch}-{'-'.join(arms)}", arms, partial(self._fail_in_turn, arms))
        for name, arm in arms.items():
            attempts = [self.bench.check(name, attempt) for attempt in runs[name]]
            for failure, (failed, restarted) in zip(arm.failures, pairwise(attempts), strict=True):
                arm.recoveries.append(Recovery.measure(failure.kind, failed, restarted))
            self.arms[name] = arm
            self.add_arm(name, arm)
            if name == "baftd" and self.launch == "nodes":
                self._add_survivor_restarts(arm, attempts)
                self._add_drains(arm, attempts)

    def _add_drains(self, arm: Arm, attempts: Sequence[Attempt]) -> None:
        commands, gaps = [], []
        for old, recovery in zip(attempts, arm.recoveries, strict=False):
            if old.drained is not None:
                commands.append(old.drained - old.failed_at)
                last_step = old.latest("updated", old.finished_step - old.resumed_step - 1)
                gaps.append(old.failed_at + recovery.seconds - last_step)
        if commands:
            self.add("drain_s", mean(commands), "s", "until `baftd drain` returns, and the node can be shut down")
            self.add("drain_gap_s", mean(gaps), "s", "from the end of the drained node's last step to that of the next")

    def _add_survivor_restarts(self, arm: Arm, attempts: Sequence[Attempt]) -> None:
        for prefix, kind, lease in (("", "node_loss", NODE_LEASE), ("sigkill_", "sigkill", 0.0)):
            failed = [one for failure, one in zip(arm.failures, attempts, strict=False) if failure.kind == kind]
            delays = [one.restarted - one.failed_at for one in failed if one.restarted]
            how = f"from the failure until the survivor's `baftd run` restarts; the longest took {max(delays):.1f} s"
            self.add(f"{prefix}survivor_restart_s", mean(delays), "s", how, lease + RESTART_MARGIN)

    def _fail_in_turn(self, arms: Mapping[str, Arm]) -> Runs:
        """Alternate between the jobs, so that they share any drift of the machine."""
        with contextlib.ExitStack() as stack:
            jobs = {
                name: stack.enter_context(
                    restarting_job(arm.setup, self.bench.disk, self.logs and self.logs / self.launch / name)
                )
                for name, arm in arms.items()
            }
            runs = {name: job.run() for name, job in jobs.items()}
            for failures in zip_longest(*(arm.failures for arm in arms.values())):
                for (name, arm), failure in zip(arms.items(), failures, strict=True):
                    if failure is None:
                        continue
                    jobs[name].provide_spare()
                    if busy := [other for other, job in jobs.items() if not job.wait_until_idle()]:
                        self.report.note(f"{self.launch}: {', '.join(busy)} still used the CPU when {name} failed")
                    step = runs[name][-1].finished_step
                    interval = jobs[name].interval()
                    # An attempt without a commit would count toward a crash loop, which makes restarts late and cold.
                    until_commit = 0 if arm.setup.interval else interval - step % interval
                    jobs[name].schedule(failure.after(step, interval, until_commit + RUN_UP))
                    runs[name] = jobs[name].run()
                    recovery = Recovery.measure(failure.kind, *runs[name][-2:])
                    phases = ", ".join(f"{phase} {seconds:.2f}" for phase, seconds in recovery.phases.items())
                    print(f"{self.launch}, {name}, {failure.kind}: {recovery.seconds:.2f} s: {phases}", file=sys.stderr)
        return runs

    def add_arm(self, name: str, arm: Arm) -> None:
        """Report the recovery time of one arm and its phases."""
        interval = f"interval {arm.setup.interval or 'auto'}"
        for kind in dict.fromkeys(failure.kind for failure in arm.failures):
            prefix, recoveries = name if kind == self.kind else f"{kind}_{name}", arm.of_kind(kind)
            warm = sum(recovery.is_warm for recovery in recoveries)
            how = f"mean of {len(recoveries)} ({kind}), {warm} of them warm; {interval}"
            self.add(f"{prefix}_recovery_s", mean(arm.seconds(kind)), "s", how)
            for phase, meaning in PHASES.items():
                self.add(f"{prefix}_{phase}_s", mean([recovery.phases[phase] for recovery in recoveries]), "s", meaning)
            redone = [recovery.steps_redone for recovery in recoveries]
            self.add(f"{prefix}_steps_redone", mean(redone), "steps", str(redone))
        if arm.setup.warm and not all(recovery.is_warm for recovery in arm.recoveries):
            self.report.note(f"{self.launch}: some restarts of {name} were cold")

    def best_peer(self, kind: str) -> str:
        """Return the other method that recovered from this kind of failure in the least time."""
        peers = [name for name in COST_INTERVALS if name in self.arms and self.arms[name].of_kind(kind)]
        return min(peers, key=lambda name: statistics.fmean(self.arms[name].seconds(kind)))

    def add_ratios(self) -> None:
        """Report baftd's figures relative to those of the other methods."""
        arms, kind, best = self.arms, self.kind, self.best_peer(self.kind)
        theirs = arms[best].seconds(kind)
        default_goal = DEFAULT_GOAL if self.launch == "python" else None
        for name, how, goal in (("cold", "restarting cold", None), ("default", "on default settings", default_goal)):
            if arm := arms.get(f"baftd_{name}"):
                ratio = mean_ratio(arm.seconds(kind), theirs)
                self.add(f"{name}_recovery_ratio_best_peer", ratio, "", f"baftd {how} / {best}", goal)
        if "baftd" not in arms:
            return
        ours = arms["baftd"].seconds(kind)
        how = f"baftd with its best interval / {best}"
        self.add("recovery_ratio_best_peer", mean_ratio(ours, theirs), "", f"{how} ({kind})")
        if exceptions := arms["baftd"].seconds("exception"):
            peer = self.best_peer("exception")
            ratio = mean_ratio(exceptions, arms[peer].seconds("exception"))
            self.add("exception_recovery_ratio_best_peer", ratio, "", f"baftd with its best interval / {peer}")
        step = arms[best].setup.step_seconds
        lossless = [recovery.seconds - recovery.steps_redone * step for recovery in arms[best].of_kind(kind)]
        self.add("recovery_ratio_lossless_peer", mean_ratio(ours, lossless), "", f"{how} as if it redid no step")
        if f"{best}_warm" in arms:
            ratio = mean_ratio(ours, arms[f"{best}_warm"].seconds(kind))
            self.add("recovery_ratio_warm_peer", ratio, "", f"baftd / {best}, both restarting warm")
        if self.launch == "nodes":
            return
        if "dlrover" in arms:
            loads = [recovery.phases["load"] for recovery in arms["dlrover"].recoveries]
            how = "resume() / DLRover's load"
            self._add_cold_and_warm("resume_ratio_dlrover", lambda one: one.phases["load"], loads, how, None)
        # These methods work only inside their calls, so without the stalls their steps are those of a bare run.
        blocking = [one for name in ("dlrover", "torch_save") if name in arms for one in arms[name].recoveries]
        if bare := [recovery.first_steps - recovery.first_stalls for recovery in blocking]:
            how = f"the {WARM_UP_STEPS} steps after a resume / the same without baftd and without saving"
            self._add_cold_and_warm("resumed_steps_ratio", lambda one: one.first_steps, bare, how, 1.1)

    def _add_cold_and_warm(
        self, name: str, value: Callable[[Recovery], float], baseline: Sequence[float], how: str, goal: float | None
    ) -> None:
        for prefix, arm, settings in (("", "baftd_default", "default settings"), ("cold_", "baftd_cold", "cold")):
            if arm not in self.arms:
                continue
            ours = [value(recovery) for recovery in self.arms[arm].recoveries]
            self.add(prefix + name, mean_ratio(ours, baseline), "", f"{how}; {settings}, n={len(ours)}", goal)


def calibrate(bench: Bench, methods: Sequence[str]) -> dict[str, MethodModel]:
    """Measure what a checkpoint costs each method, in short runs without failures."""
    return {method: MethodModel.of(bench.fixed_interval_cost(method)) for method in methods}


def run(report: Report, zygote: Zygote, launch: str, peers: list[str], options: argparse.Namespace) -> None:
    """Compare the methods under one launch command."""
    if launch == "nodes":
        report.note(
            "nodes: all run on this machine, and the lost one is stopped with SIGSTOP. For the other methods, a "
            f"watchdog kills the surviving rank {NODE_LEASE:g} s later (node_lease), and the survivor and the spare "
            "start at once. Their files are on shared storage that never loses a write. After a SIGKILL, the other "
            "rank blocks, as it would with NCCL."
        )
        if "dlrover" in peers:
            peers = [peer for peer in peers if peer != "dlrover"]
            report.note("nodes: DLRover is left out, because replacing a node takes its job master")
    scale = Scale(4, 0, 60, 4) if options.quick else Scale(warm_up=20, peer_steady=14, mean_steps=options.mean_steps)
    job = "plain" if launch == "python" else "pipeline"
    bench = Bench(
        Report("costs"), zygote, job, options.disk, scale, options.quick, SavedRuns(options.runs, report.note)
    )
    comparison = Comparison(report, launch, bench, options.logs)
    models = calibrate(comparison.bench, ["baftd", *peers])
    for figure in comparison.bench.report.figures:
        comparison.add(figure.name.removeprefix(f"{job}_"), (figure.value, figure.se), figure.unit, figure.how)
    comparison.compare(models, options)


def main() -> None:
    """Run the benchmark and print the report. Exit with 1 if a job failed, but not for a missed goal."""
    parser = make_parser(__doc__ or "")
    parser.add_argument("--only", choices=[*LAUNCHES, "msrun"], help="run only this launch command")
    parser.add_argument("--baseline", type=checkout, metavar="CHECKOUT", help="compare with it under msrun")
    parser.add_argument("--peers", nargs="*", choices=COST_INTERVALS, help="the other methods (default: all)")
    parser.add_argument("--failures", type=int, default=4, help="kills or node losses per method (default: 4)")
    parser.add_argument(
        "--exceptions", type=int, default=2, help="exceptions for baftd and its closest peer (default: %(default)s)"
    )
    parser.add_argument("--drains", type=int, default=2, help="drains for baftd on two nodes (default: %(default)s)")
    parser.add_argument(
        "--arms", nargs="*", choices=BAFTD_ARMS, default=BAFTD_ARMS,
        help="how baftd runs: with its best interval, with --no-warm-restart, on default settings (default: all)",
    )  # fmt: skip
    parser.add_argument("--logs", type=Path, metavar="DIRECTORY", help="keep the jobs' events and debug logs here")
    parser.add_argument(
        "--brief", action="store_true", help="run baftd only with its best interval, and omit the warm peer"
    )
    SavedRuns.add_argument(parser)
    parser.add_argument(
        "--mean-steps", type=int, default=Scale.mean_steps,
        help="steps between failures, for choosing the intervals (default: %(default)s)",
    )  # fmt: skip
    parser.add_argument("--disk", type=Path, default=Path("/var/tmp"), help="directory for the checkpoints")
    parser.add_argument("--seed", type=int, default=0, help="seed of the failures")
    options = parser.parse_args()
    if options.failures < 3 or options.mean_steps < 1:
        parser.error(
            "expected at least 3 failures, for a standard error in every run, and at least 1 step between them"
        )
    if min(options.exceptions, options.drains) < 0:
        parser.error("--exceptions and --drains cannot be negative; 0 omits them")
    if options.only == "msrun" and options.baseline is None:
        parser.error("--only msrun needs --baseline")
    exit_on_sigterm()
    report, failed = Report("recovery"), False
    peers = available_peers(COST_INTERVALS if options.peers is None else options.peers, report.note)
    with start_fork_server() as zygote:
        for launch in [options.only] if options.only else [*LAUNCHES, "msrun"]:
            try:
                if launch != "msrun":
                    run(report, zygote, launch, peers, options)
                elif options.baseline is not None:
                    failures = 1 if options.quick else options.failures
                    compare_msrun(report, options.baseline, failures, options.seed, options.disk)
            except RuntimeError as error:  # keep the other results
                failed = True
                report.note(f"FAILED: {launch}: {error}")
    if options.quick:
        report.note("--quick is a smoke test on a tiny model; these results are not meaningful")
    report.print(as_json=options.json)
    if failed:
        raise SystemExit(1)


if __name__ == "__main__":
    main()
