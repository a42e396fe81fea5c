"""Benchmark single-node snapshots: copy speed, training stall, durable write, restore and the daemon's footprint."""

from __future__ import annotations

from pathlib import Path

from _baseline import checkout, compare_stall, compare_standby
from _copy_engine import bench_copy_engine
from _host_time import bench_host_time
from _report import Report, make_parser
from _training import bench_training

MIB = 1 << 20


def main() -> None:
    """Run the benchmark and print the report. A missed goal does not change the exit code."""
    parser = make_parser(__doc__ or "")
    parser.add_argument("--disk", type=Path, default=Path("/var/tmp"), help="directory on the disk to measure")
    parser.add_argument("--only", choices=["copying", "training", "host"], help="run only this part")
    parser.add_argument(
        "--baseline",
        type=checkout,
        help="only compare the stall with this other, built checkout; with --only host, for a step without a snapshot",
    )
    options = parser.parse_args()
    quick: bool = options.quick
    report = Report("snapshot")
    nbytes, work = (24 * MIB, 0.05) if quick else (10**9, 1.0)
    if options.baseline is not None:
        if options.only == "host":
            compare_standby(report, options.baseline, quick=quick, disk=options.disk)
        else:
            rounds = 3 if quick else 100
            compare_stall(report, options.baseline, nbytes=nbytes, rounds=rounds, work=work, disk=options.disk)
    parts = [] if options.baseline else [options.only] if options.only else ["copying", "training", "host"]
    if "copying" in parts:
        bench_copy_engine(report, nbytes=(32 if quick else 1024) * MIB, rounds=3 if quick else 60)
    if "training" in parts:
        bench_training(
            report,
            nbytes=nbytes,
            rounds=3 if quick else 12,
            durable_rounds=2 if quick else 8,
            work=work,
            idle=0.4 if quick else 10.0,
            disk=options.disk,
        )
    if "host" in parts:
        bench_host_time(report, rounds=2 if quick else 30, quick=quick, disk=options.disk)
    if quick:
        report.note("--quick is a smoke test; these results are not meaningful")
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
