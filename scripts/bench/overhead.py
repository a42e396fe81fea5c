"""Benchmark step-time overhead: baftd with its daemon, against no checkpointing and against other methods.

baftd's jobs have default settings, and alternate blocks of steps with those of an equal pipeline that baftd is not
attached to. Other methods run in a separate job, because their background CPU and disk load would otherwise be charged
to baftd. There, steps with and without a checkpoint are randomly interleaved. _overhead_analysis.py compares them.
"""

from __future__ import annotations

import math
import statistics
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from _baseline import checkout
from _budget import parse_minutes, split_minutes
from _overhead_analysis import Overhead, Series, daemon_cpu_ms, gap_errors, inside_share, measured_gaps, total_overhead
from _overhead_run import Job, Record, run_job
from _report import Report, make_parser, mean, median

from baftd.scheduling.events import EventKind
from baftd.scheduling.operations import StageTimes, Times
from baftd.scheduling.schedules import build
from baftd.scheduling.simulate import simulate

MB = 10**6
SETTLE = 60
"""Unmeasured initial steps, in which the daemon learns the bubbles and its planner converges."""
SETTLE_WITHOUT_BAFTD = 4
"""Unmeasured initial steps of a job without baftd."""
GAP_SHARE = 0.08
"""Relative share of the run time for each gap prediction part."""
FLOOR_SHARE = 0.04
"""Relative share of the run time for each floor."""
QUICK_SECONDS = 20.0
"""Seconds that a share of 1 gets with --quick."""
DAEMON_CPU_GOAL = 0.7
"""The daemon's CPU time per step, relative to a baseline of release 0.6.0."""
OTHER_METHODS = ("clone", "copy", "torch_save", "dcp_default", "dcp_thread", "dcp_process", "dlrover", "ungated")
SLEEP: dict[str, Any] = {
    "kind": "sleep", "schedule": "Schedule1F1B", "micro": 8, "batch": 4, "forward": 0.02, "backward": 0.04
}  # fmt: skip
MATMUL: dict[str, Any] = {
    "kind": "matmul", "schedule": "Schedule1F1B", "micro": 4, "batch": 256, "width": 1024, "layers": 4
}  # fmt: skip
LONG = {**MATMUL, "batch": 512}
"""Steps longer than a second; a 1 GB copy on the training thread takes a sixth of one."""
SPIN = {**SLEEP, "kind": "spin", "micro": 4, "forward": 0.03, "backward": 0.06}
INTERVAL_GOALS = {"sleep_200mb": 1.0, "sleep_500mb": 1.0, "matmul_1gb": 3.0, "zero_bubble": None}
"""The jobs whose interval is reported."""


@dataclass(frozen=True)
class Case:
    """A job whose overhead is reported."""

    figure: str
    ranks: int
    spec: dict[str, Any]
    state: int
    goal: float
    share: float
    """Relative share of the run time."""
    how: str
    other_methods: tuple[str, ...] = ()
    other_methods_share: float = 0.0
    """Relative share of the run time for the job that measures the other methods."""
    settings: tuple[tuple[str, str], ...] = ()

    @property
    def label(self) -> str:
        """Return the job's short name."""
        return self.figure.removeprefix("overhead_").removesuffix("_percent")


CASES = (
    Case("overhead_sleep_200mb_percent", 4, SLEEP, 200 * MB, 0.5, 0.15, "4 sleeping stages, 1F1B", OTHER_METHODS, 0.09),
    Case("overhead_sleep_500mb_percent", 4, SLEEP, 500 * MB, 0.5, 0.13, "4 sleeping stages, 1F1B",
         ("clone", "copy"), 0.03),
    Case("overhead_matmul_300mb_percent", 2, MATMUL, 300 * MB, 1.0, 0.16, "2 matmul stages",
         ("ungated",), 0.05),
    Case("overhead_matmul_1gb_percent", 2, LONG, 1000 * MB, 1.0, 0.14, "2 matmul stages, double batch size",
         ("ungated",), 0.05),
    Case("overhead_gil_percent", 2, SPIN, 300 * MB, 1.0, 0.05, "2 stages that hold the GIL"),
    Case("overhead_interleaved_percent", 4, {**SLEEP, "schedule": "ScheduleInterleaved1F1B", "forward": 0.01,
         "backward": 0.02}, 200 * MB, 1.0, 0.05, "4 ranks with 2 chunks each, interleaved 1F1B"),
    Case("overhead_zero_bubble_percent", 4, {**SLEEP, "schedule": "ScheduleInterleavedZeroBubble", "forward": 0.01,
         "backward": 0.01}, 200 * MB, 1.0, 0.05, "4 ranks with 2 chunks each, interleaved zero bubble"),
    Case("overhead_durable_percent", 4, SLEEP, 200 * MB, 1.0, 0.05, "4 sleeping stages, continuous durable writes",
         settings=(("durable_every", "1 step"), ("durable_keep", "1"))),
)  # fmt: skip


def progress(text: str) -> None:
    """Print a progress line to stderr."""
    print(text, file=sys.stderr, flush=True)


class Bench:
    """Runs the benchmark's jobs and collects their results."""

    def __init__(self, report: Report, *, disk: Path, quick: bool) -> None:
        self.report = report
        self.disk = disk
        self.quick = quick
        self.settle = 4 if quick else SETTLE
        self.stalls: list[float] = []
        self.inside: list[float] = []
        self.at_fence: list[float] = []

    def case(self, case: Case, seconds: float) -> None:
        """Run a case with baftd and report its results."""
        twice = replace(case, spec={**case.spec, "unattached": True})
        record = self._run(twice, seconds, settle=self.settle, settings={"interval": "auto", **dict(case.settings)})
        series = Series.from_ranks(record.ranks, self.settle)
        interval = series.interval(self.settle) or (record.pacing[-1].interval if record.pacing else 1)
        strategy = record.pacing[-1].rung if record.pacing else "unknown"
        self._report_baftd(case, series, record, interval, strategy)
        if case.spec is SLEEP and not case.settings:
            self.stalls += series.stall_ms
            self.inside += inside_share(record.ranks, record.events, self.settle)
            self.at_fence.append(_at_fence(record))

    def compare(self, case: Case, baseline: Path, seconds: float) -> None:
        """Report the step time and the daemon's CPU time relative to another checkout.

        The two jobs run their blocks in turn. Both snapshot at every step, so that a longer interval cannot hide a
        higher cost.
        """
        with tempfile.TemporaryDirectory(prefix="baftd-bench-") as turns, ThreadPoolExecutor() as pool:
            case = replace(case, spec={**case.spec, "turns": turns})
            run = partial(self._run, case, seconds, settle=self.settle, settings=dict(case.settings), is_polled=False)
            jobs = {"current": pool.submit(run), "baseline": pool.submit(run, root=baseline)}
        ranks = {name: job.result().ranks for name, job in jobs.items()}
        common = slice(self.settle, min(len(each[0]["steps"]) for each in ranks.values()))
        series = {}
        for name, records in ranks.items():
            series[name] = steps = Series.from_ranks([{"steps": rank["steps"][common]} for rank in records], 0)
            how = f"{steps.modes.count('ours')} snapshots in {len(steps.modes)} steps"
            self.report.add(f"{name}_held_{case.label}_ms", median(steps.stall_ms or [math.nan]), unit="ms", goal=None,
                            better="lower", how=f"training stall per snapshot; {how}")  # fmt: skip
        self._report_daemon_cpu(case, {name: records[0]["steps"][common] for name, records in ranks.items()})
        if (excess := total_overhead(series["current"], series["baseline"], 0)) is None:
            self.report.note(f"{case.figure}: too few clean steps; run longer or on a quieter machine")
        else:
            how = f"step time above the baseline's; {case.how}, {excess.samples} blocks"
            self._add(f"added_{case.figure}", excess, None, how)

    def _report_daemon_cpu(self, case: Case, steps: dict[str, list[dict[str, Any]]]) -> None:
        blocks = {name: daemon_cpu_ms(recorded) for name, recorded in steps.items()}
        if min(map(len, blocks.values())) < 2:
            self.report.note(f"daemon_cpu_ratio_{case.label}: too few blocks; run longer or on a quieter machine")
            return
        means = {name: mean(milliseconds) for name, milliseconds in blocks.items()}
        for name, measured in means.items():
            how = f"all its threads, per step; {len(blocks[name])} blocks that allocate no slot"
            self.report.add(f"{name}_daemon_cpu_{case.label}_ms", measured, unit="ms", goal=None, better="lower",
                            how=how)  # fmt: skip
        value = means["current"][0] / means["baseline"][0]
        error = value * math.hypot(*(error / average for average, error in means.values()))
        self.report.add(f"daemon_cpu_ratio_{case.label}", (value, error), unit="", goal=DAEMON_CPU_GOAL,
                        better="lower", how="the daemon's CPU time per step / the baseline's")  # fmt: skip

    def _run(self, case: Case, seconds: float, **options: Any) -> Record:
        """Run one job with the case's workload."""
        spec, state = dict(case.spec), case.state
        if self.quick:
            spec |= {"forward": 0.004, "backward": 0.008, "width": 128, "layers": 1}
            state = 4 * MB
        job = Job(case.label.replace("_", "-"), case.ranks, {**spec, "state": state}, seconds, **options)
        progress(f"{case.figure}: {job.seconds:.0f} s{' (other methods)' if job.methods else ''}")
        return run_job(job, self.disk)

    def _report_baftd(self, case: Case, series: Series, record: Record, interval: int, strategy: str) -> None:
        unattached = Series.from_ranks([{"steps": rank["unattached"]} for rank in record.ranks], 0)
        step, scatter = unattached.baseline()
        overhead = total_overhead(series, unattached, self.settle)
        counts = {mode: series.modes.count(mode) for mode in sorted(set(series.modes))}
        why = record.pacing[-1].why if record.pacing else "no planner status"
        self.report.note(
            f"{case.figure}: step {step * 1e3:.0f} ms, control steps vary by {scatter:.1%}, steps {counts}, "
            f"{series.dropped} dropped; strategy {strategy}, interval {interval}: {why}"
        )
        if case.label in INTERVAL_GOALS:
            self.report.add(f"interval_{case.label}_steps", (float(interval), 0.0), unit="steps",
                            goal=INTERVAL_GOALS[case.label], better="lower",
                            how=f"between the snapshots of the timed steps (strategy {strategy})")  # fmt: skip
        if overhead is None:
            self.report.note(f"{case.figure}: too few clean steps; run longer or on a quieter machine")
            return
        schedule = f"interval {interval}, strategy {strategy}"
        how = f"{case.how}; {case.state // MB} MB per rank, {schedule}, {overhead.samples} blocks"
        self._add(case.figure, overhead, case.goal, how)
        if record.pacing:
            estimate = 100 * record.pacing[-1].expected, 100 * record.pacing[-1].expected_error
            self.report.add(f"daemon_{case.figure}", estimate, unit="%", goal=None,
                            better="lower", how="the daemon's own estimate of the figure above")  # fmt: skip

    def _add(self, name: str, overhead: Overhead, goal: float | None, how: str) -> None:
        self.report.add(name, (overhead.value, overhead.error), unit="%", goal=goal, better="lower", how=how)

    def other_methods(self, case: Case, seconds: float) -> None:
        """Report the overhead of other methods at every step, including a copy that ignores bubbles."""
        methods = tuple(name for name in case.other_methods if name in ("ungated", "copy") or not self.quick)
        record = self._run(
            case,
            seconds,
            settle=SETTLE_WITHOUT_BAFTD,
            methods=methods,
            none_weight=len(methods),
            settings=None,
        )
        series = Series.from_ranks(record.ranks, SETTLE_WITHOUT_BAFTD)
        for name, why in record.absent.items():
            self.report.note(f"unavailable: {name}: {why}")
        for name in methods:
            overhead = series.method_overhead(name)
            if overhead is None:
                self.report.note(f"{case.label}: too few steps with {name} for a result")
                continue
            suffix = "" if case.label == "sleep_200mb" else f"_{case.label}"
            self._add(f"peer_{name}{suffix}_percent", overhead, None, f"{name} at every step, n={overhead.samples}")
            contended = case.figure.startswith("overhead_matmul")
            if name == "ungated" and contended and overhead.value - 2 * overhead.error <= case.goal:
                self.report.note(
                    f"{case.figure} is inconclusive: an ungated copy costs {overhead.value:.2f} ± "
                    f"{overhead.error:.2f} % here, which does not clearly fail the goal"
                )

    def floor(self, case: Case, seconds: float) -> None:
        """Report the overhead of only moving the state into shared memory at every step, without baftd."""
        record = self._run(
            case, seconds, settle=SETTLE_WITHOUT_BAFTD, methods=("memmove",), none_weight=1, settings=None
        )
        overhead = Series.from_ranks(record.ranks, SETTLE_WITHOUT_BAFTD).method_overhead("memmove")
        if overhead is None:
            self.report.note(f"floor_{case.figure}: too few clean steps; run longer or on a quieter machine")
        else:
            how = f"a memmove in an idle-priority thread at every step, without baftd; n={overhead.samples}"
            self._add(f"floor_{case.figure}", overhead, None, how)

    def windows(self) -> None:
        """Report the stall and the share of bytes copied in bubbles, from the sleeping jobs."""
        if self.stalls:
            self.report.add("held_ms", median(self.stalls), unit="ms", goal=1.0, better="lower",
                            how="training stall per snapshot, in step() and fence(); sleeping jobs")  # fmt: skip
        if self.inside:
            share = statistics.fmean(self.inside)
            error = statistics.pstdev(self.inside) / len(self.inside) ** 0.5
            self.report.add("inside_window_percent", (100 * share, 100 * error), unit="%", goal=99.0, better="higher",
                            how="bytes copied while the rank was idle, by the benchmark's own timing")  # fmt: skip
            self.report.add("at_fence_percent", (100 * max(self.at_fence), 0.0), unit="%", goal=0.0, better="lower",
                            how="bytes that the staging barrier had to wait for; sleeping jobs")  # fmt: skip
        elif self.at_fence:
            self.report.note("inside_window_percent: the daemon's trace has no copies from the sleeping jobs")

    # -------------------------------------------------------------------------------- gaps

    def gaps(self, kind: str, seconds: float) -> None:
        """Predict gaps from operation times taken at 2 stages and 4 micro-batches, then measure them."""
        base = dict(SLEEP if kind == "sleep" else MATMUL)
        goal = 4.0 if kind == "sleep" else 10.0
        if self.quick:
            base |= {"forward": 0.004, "backward": 0.008, "width": 128, "layers": 1}
        times: dict[tuple[bool, float], StageTimes] = {}
        profiles = [[1.0, 1.5], [1.5, 1.0], [0.75, 1.0]] if kind == "sleep" else [[1.0, 1.5], [1.5, 1.0]]
        job_seconds = seconds / (len(profiles) + len(self._gap_cases(kind)))
        for uneven in profiles[:2] if self.quick else profiles:
            record = self._gap_job(f"times-{kind}-{uneven[0]:g}", base, 2, 4, uneven, job_seconds)
            for rank, factor in enumerate(uneven):
                times[rank == 0, factor] = _stage_times(record.ranks[rank]["operations"], skip=4 * 8)
        errors: list[float] = []
        for ranks, uneven in self._gap_cases(kind)[: 1 if self.quick else None]:
            record = self._gap_job(f"gaps-{kind}-{uneven[0]:g}-{ranks}", base, ranks, 8, uneven, job_seconds)
            # The first stage computes no input gradient, so it is timed separately.
            kinds = [(place == 0, factor) for place, factor in enumerate(uneven)]
            stages = [times.get((first, factor)) or times[not first, factor] for first, factor in kinds]
            timeline = simulate(build("Schedule1F1B", ranks, 8), Times(tuple(stages)))
            predicted = []
            for rank in range(ranks):
                # The records contain no reductions, since these jobs have nothing to reduce.
                seen = [one for one in timeline.operations[rank] if one.operation.kind is not EventKind.REDUCE]
                edges = [0.0, *(t for one in seen for t in (one.begin, one.end)), timeline.period]
                predicted.append([float(edges[i + 1]) - float(edges[i]) for i in range(0, len(edges), 2)])
            case_errors = gap_errors(
                predicted, measured_gaps(record.ranks, 3), least=float(times[True, 1.0].forward) / 4
            )
            middle = statistics.median(case_errors)
            self.report.note(
                f"gaps, {kind}, {ranks} stages {uneven}: {len(case_errors)} gaps, median error {middle:.1f} %"
            )
            errors += case_errors
        self.report.add(f"gap_error_{kind}_percent", median(errors), unit="%", goal=goal, better="lower",
                        how="error of gaps predicted from a 2-stage, 4-micro-batch profile")  # fmt: skip

    def _gap_cases(self, kind: str) -> list[tuple[int, list[float]]]:
        if kind == "sleep":
            return [(4, [1.0, 1.0, 1.0, 1.0]), (4, [1.0, 1.5, 1.0, 0.75])]
        return [(2, [1.0, 1.0]), (2, [1.5, 1.0])]

    def _gap_job(
        self, name: str, base: dict[str, Any], ranks: int, micro: int, uneven: list[float], seconds: float
    ) -> Record:
        progress(f"{name}: {seconds:.0f} s")
        spec = {**base, "micro": micro, "uneven": uneven, "state": MB}
        job = Job(name.replace(".", "-"), ranks, spec, seconds, settings=None)
        return run_job(replace(job, steps=10) if self.quick else job, self.disk)


def _stage_times(operations: list[list[Any]], skip: int) -> StageTimes:
    """Return the median seconds of a stage's operations, ignoring the first `skip`."""
    by_kind = {kind: [e - b for what, _, _, b, e in operations[skip:] if what == kind] for kind in ("F", "B")}
    return StageTimes(forward=statistics.median(by_kind["F"]), backward=statistics.median(by_kind["B"]))


def _at_fence(record: Record) -> float:
    """Return the fraction of bytes copied at the staging barrier, according to the last status poll."""
    if not record.pacing or not record.pacing[-1].ranks:
        return 0.0
    ranks = record.pacing[-1].ranks
    return sum(rank.at_fence for rank in ranks) / max(1, sum(rank.bytes for rank in ranks))


def main() -> None:
    """Run the benchmark and print the report. Exit with 1 if a job failed, but not for a missed goal."""
    parser = make_parser(__doc__ or "")
    parser.add_argument("--disk", type=Path, default=Path("/var/tmp"), help="directory for checkpoint files")
    parser.add_argument(
        "--minutes", type=parse_minutes, default=35.0, help="time to divide among the selected parts (default: 35)"
    )
    parser.add_argument("--only", default="", help="comma-separated substrings of the parts to run")
    parser.add_argument("--baseline", type=checkout, help="compare baftd's jobs with those of another built checkout")
    options = parser.parse_args()
    report = Report("overhead")
    bench = Bench(report, disk=options.disk, quick=options.quick)
    parts = {case.figure: (case.share, partial(bench.case, case)) for case in CASES}
    for case in CASES:
        if case.other_methods:
            parts[f"peers_{case.label}"] = case.other_methods_share, partial(bench.other_methods, case)
        if case.spec is SLEEP and not case.settings:
            parts[f"floor_{case.figure}"] = FLOOR_SHARE, partial(bench.floor, case)
    for kind in ("sleep", "matmul"):
        parts[f"gap_error_{kind}_percent"] = GAP_SHARE, partial(bench.gaps, kind)
    if options.baseline:
        parts = {case.figure: (case.share, partial(bench.compare, case, options.baseline)) for case in CASES}
    patterns = [pattern for pattern in options.only.split(",") if pattern] or [""]
    for pattern in patterns:
        if not any(pattern in name for name in parts):
            parser.error(f"--only: {pattern!r} matches none of {', '.join(parts)}")
    shares = {name: share for name, (share, _) in parts.items() if any(pattern in name for pattern in patterns)}
    if options.quick:
        budget = {name: QUICK_SECONDS * share for name, share in shares.items()}
    else:
        budget = split_minutes(options.minutes, shares)

    failed = 0
    for name, seconds in budget.items():
        _, run_part = parts[name]
        known = len(report.figures)
        try:
            run_part(seconds)
        except RuntimeError as error:  # keep the other jobs' results
            failed += 1
            report.note(f"FAILED: {name}: {error}")
            progress(f"{name} failed: {error}")
        for made in report.figures[known:]:
            progress(f"  {made.name} {made.value:.3f} +- {made.se:.3f} {made.unit}")
    bench.windows()
    if options.quick:
        report.note("--quick is a smoke test; these results are not meaningful")
    report.print(as_json=options.json)
    if failed:
        raise SystemExit(1)


if __name__ == "__main__":
    main()
