"""Check this machine, the settings and the daemon, and suggest a fix for each problem.

Exits with 5 if any check reports `fail`. A `warn` does not affect the exit code.
"""

from __future__ import annotations

import argparse
import re
from dataclasses import asdict
from typing import TYPE_CHECKING

from baftd import __version__
from baftd.cli.common.options import add_json, add_settings, connect, print_json, request_reply, resolve_settings
from baftd.cli.common.render import format_age, print_table
from baftd.errors import BaftError, Degraded, Unreachable

if TYPE_CHECKING:
    from baftd.cli.doctor.host import Finding
    from baftd.settings import Settings

_WARNING_COUNTERS = ("internal_errors", "journal_repairs")
"""Daemon counters that cause a warning when they are not zero."""
_DOCTOR_SUGGESTION = re.compile(r"[.;:] (?:Run )?`baftd doctor` [^`.]*\.")
"""A sentence that suggests running `baftd doctor`, which is redundant in the doctor's own output."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd doctor`."""
    add_json(parser)
    add_settings(
        parser,
        [
            "run_dir",
            "state_dir",
            "shm_dir",
            "durable_dir",
            "durable_url",
            "durable_endpoint",
            "keys_dir",
            "redis",
            "redis_password_file",
            "redis_ca",
        ],
    )


def run(arguments: argparse.Namespace) -> int:
    """Run the checks and print the findings."""
    from baftd.cli.doctor.host import check_machine, check_settings

    settings = resolve_settings(arguments)
    findings = [check_settings(settings), *check_machine(settings)]
    if settings.redis:
        from baftd.cli.doctor.redis_server import check_redis  # importing redis takes 0.1 s

        findings += check_redis(settings)
    findings += _check_daemon(settings)
    failed = [finding for finding in findings if finding.state == "fail"]
    if arguments.json:
        print_json("doctor", {"ok": not failed, "findings": [asdict(finding) for finding in findings]})
    else:
        rows = [[finding.state, finding.name, finding.text] for finding in findings]
        print_table(["", "check", "result"], rows)
        advice = [finding for finding in findings if finding.advice]
        if advice:
            print()
        for finding in advice:
            print(f"{finding.name}: {finding.advice}")
    return Degraded.exit_code if failed else 0


def _check_daemon(settings: Settings) -> list[Finding]:
    """Check that the daemon is running, has the same version and settings as this command, and reports no problems."""
    from baftd.cli.doctor.host import Finding
    from baftd.cli.doctor.replication import check_replication
    from baftd.settings import SETTINGS
    from baftd.wire.messages import StatusReply, StatusRequest

    if not settings.socket.exists():
        return [Finding("daemon", "warn", "not running", "Run `baftd start`.")]
    try:
        with connect(settings) as connection:
            status = request_reply(connection, StatusRequest(look=True), StatusReply, timeout=20)
    except Unreachable as error:
        advice = f"{error.hint} Its log is {settings.run_dir / 'baftd.log'}."
        return [Finding("daemon", "fail", error.message, advice)]
    except BaftError as error:
        return [Finding("daemon", "fail", str(error), "Restart the daemon with this version of baftd.")]
    findings = [Finding("daemon", "ok", f"running on {status.node}, pid {status.pid}, up {format_age(status.uptime)}")]
    restart = "Restart it: `baftd stop`, then `baftd start`."
    if status.version != __version__:
        text = f"the daemon has version {status.version}, but this command has {__version__}"
        findings.append(Finding("daemon version", "warn", text, restart))
    differences = [
        f"{name} is {daemon_value or 'off'} in the daemon, {settings.shown(name) or 'off'} here"
        for name, daemon_value in status.settings.items()
        if name in SETTINGS and SETTINGS[name].reader != "trainer" and daemon_value != settings.shown(name)
    ]
    if differences:
        advice = "The daemon keeps the settings it started with. To apply these, run `baftd stop`, then `baftd start`."
        findings.append(Finding("daemon settings", "warn", ", ".join(differences), advice))
    if status.disagreement:
        advice = "Use the same values on all nodes, and restart the daemons that differ."
        findings.append(Finding("cluster settings", "fail", status.disagreement, advice))
    lost = [f"{node.name} (for {format_age(node.silent)})" for node in status.nodes if not (node.alive or node.stopped)]
    if lost:
        advice = "If these machines are still up, run `baftd start` on them to recover their in-memory checkpoints."
        findings.append(Finding("nodes", "warn", f"no heartbeat: {', '.join(lost)}", advice))
    for job in status.jobs:
        if job.durable_failure:
            why = _DOCTOR_SUGGESTION.sub(".", job.durable_failure)
            advice = (
                f"Fix the cause; the daemon keeps retrying with newer steps. Check with `baftd status --job {job.job}`."
            )
            findings.append(Finding("durable steps", "fail", f"job {job.job}: {why}", advice))
    findings += check_replication(status, enabled=settings.redundancy != "none")
    counters = [f"{name} {status.counters[name]}" for name in _WARNING_COUNTERS if status.counters.get(name)]
    if counters:
        log = settings.run_dir / "baftd.log"
        findings.append(Finding("daemon counters", "warn", ", ".join(counters), f"See {log}."))
    return findings
