"""Check this machine, the settings and the daemon, and suggest a fix for each problem.

Exits with 5 if any check reports `fail`. A `warn` does not affect the exit code.
"""

from __future__ import annotations

import argparse
import re
import shlex
from dataclasses import asdict, replace
from typing import TYPE_CHECKING

from baftd import __version__
from baftd.cli.common.options import add_json, add_settings, ask_daemon, print_json, resolve_settings
from baftd.cli.common.render import print_table
from baftd.cli.doctor.finding import Finding
from baftd.errors import BaftError, Degraded, Unreachable
from baftd.inspection.final_save import final_save_line, final_save_warning
from baftd.inspection.health import peer_faults
from baftd.settings import SETTINGS, Settings
from baftd.text.display import format_age, format_bytes, join_limited

if TYPE_CHECKING:
    from baftd.wire.messages import StatusReply

_TIER_SETTINGS = ("durable_dir", "durable_url", "durable_endpoint", "durable_incremental")
_DAEMON_TIMEOUT = 12.0
"""Seconds for the daemon to answer, which includes its own checks of other nodes."""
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
            "redis_sentinel_password_file",
            "redis_ca",
        ],
    )


def run(arguments: argparse.Namespace) -> int:
    """Run the checks and print the findings."""
    from baftd.cli.doctor.durable_tier import (
        check_disk_loss,
        check_durable_tier,
        check_incremental,
        check_upload_cleanup,
    )
    from baftd.cli.doctor.host import check_settings, start_machine_checks
    from baftd.cli.doctor.shard_write import check_shard_write
    from baftd.settings.durable_tier import select_durable_tier

    settings = resolve_settings(arguments)
    machine_findings = start_machine_checks(settings)
    status = _query_daemon(settings)
    effective = settings if isinstance(status, Finding) else _with_daemon_tier(settings, status)
    findings = [check_settings(settings), *machine_findings(), tier := check_durable_tier(effective)]
    if tier.state != "fail":
        checks = (check_disk_loss, check_incremental, check_shard_write, check_upload_cleanup)
        selected = select_durable_tier(effective)
        findings += filter(None, (check(selected) for check in checks))
    if settings.durable_place not in ("", effective.durable_place):
        findings.append(check_durable_tier(settings))
    if settings.redis:
        from baftd.cli.doctor.redis_server import check_redis  # importing redis takes 0.1 s

        findings += check_redis(settings)
    findings += [status] if isinstance(status, Finding) else _check_daemon(settings, status)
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


def _query_daemon(settings: Settings) -> StatusReply | Finding:
    """Return the daemon's status, or a finding that says why there is none."""
    from baftd.cli.doctor.file_systems import nearest_existing, start_check
    from baftd.wire.credentials import check_socket_access
    from baftd.wire.messages import StatusReply, StatusRequest

    def look_up_socket() -> list[Finding]:
        nearest_existing(settings.socket)
        return []

    for failure in start_check("daemon", look_up_socket)():
        return Finding("daemon", "fail", f"cannot be asked, because its run directory is {failure.text}")
    try:
        if not check_socket_access(settings.socket):
            return Finding("daemon", "warn", "not running", "Run `baftd start`.")
        return ask_daemon(settings, StatusRequest(look=True), StatusReply, timeout=_DAEMON_TIMEOUT)
    except Unreachable as error:
        return Finding("daemon", "fail", error.message, f"{error.hint} Its log is {settings.run_dir / 'baftd.log'}.")
    except BaftError as error:
        return Finding("daemon", "fail", error.message, error.hint or "Restart the daemon with this version of baftd.")


def _with_daemon_tier(settings: Settings, status: StatusReply) -> Settings:
    """Return `settings` with the durable tier that the daemon uses, unless it has none and they name one."""
    values = {name: SETTINGS[name].parse(status.settings[name]) for name in _TIER_SETTINGS if name in status.settings}
    if values.get("durable_dir") or values.get("durable_url"):
        return replace(settings, **values)
    if settings.is_tier_automatic and not status.durable_dir:
        return replace(settings, origins={**settings.origins, "durable_dir": "the daemon"})
    return settings


def _compare_settings(settings: Settings, status: StatusReply) -> tuple[list[Finding], str]:
    """Compare the daemon's settings with this command's.

    Returns:
        A finding if they differ, and a `baftd start` command that applies the values that are set here and keeps the
        daemon's others. It never turns the durable tier off.
    """
    differing = {
        name: value
        for name, value in status.settings.items()
        if name in SETTINGS and SETTINGS[name].reader in ("daemon", "both") and value != settings.shown(name)
    }
    if settings.is_tier_automatic and status.durable_dir == str(settings.default_durable_dir):
        differing.pop("durable_dir", None)
    requested = {name for name in differing if settings.origin(name) != "default"}
    locations = differing.keys() & {"durable_dir", "durable_url"}
    # The two locations exclude each other, so both come from the same side.
    requested = requested | locations if settings.durable_place else requested - locations
    flags = {name: settings.shown(name) for name in settings.origins if settings.origin(name) == SETTINGS[name].flag}
    flags.update({name: value for name, value in differing.items() if name not in requested})
    start = shlex.join(["baftd", "start", *(word for name in flags for word in (SETTINGS[name].flag, flags[name]))])
    if not differing:
        return [], start
    text = ", ".join(
        f"{name} is {value or 'off'} in the daemon, {settings.shown(name) or 'off'} here"
        for name, value in differing.items()
    )
    if not requested:
        advice = f"To keep the daemon's values the next time you start it, put them in baftd.toml or use `{start}`."
        return [Finding("daemon settings", "ok", text, advice)], start
    advice = (
        f"The daemon keeps the settings it started with. To apply {', '.join(sorted(requested))}, run `baftd stop`, "
        f"then `{start}`."
    )
    return [Finding("daemon settings", "warn", text, advice)], start


def _fault_findings(status: StatusReply) -> list[Finding]:
    """Report the faults that the daemons see. Their mounts and credentials may differ from this command's."""
    return [
        Finding(f"{fault.dependency} on {join_limited(nodes)}", "fail", fault.message, fault.hint)
        for fault, nodes in (*((fault, [status.node]) for fault in status.faults), *peer_faults(status))
    ]


def _check_daemon(settings: Settings, status: StatusReply) -> list[Finding]:
    """Check that the running daemon has the same version and settings as this command, and reports no problems."""
    from baftd.cli.doctor.file_systems import start_check
    from baftd.cli.doctor.host import check_shared_memory
    from baftd.cli.doctor.replication import check_network, check_replication

    findings = [Finding("daemon", "ok", f"running on {status.node}, pid {status.pid}, up {format_age(status.uptime)}")]
    findings += _fault_findings(status)
    differences, start = _compare_settings(settings, status)
    if status.version != __version__:
        text = f"the daemon has version {status.version}, but this command has {__version__}"
        findings.append(Finding("daemon version", "warn", text, f"Restart it: `baftd stop`, then `{start}`."))
    findings += differences
    findings += start_check("daemon's memory", lambda: check_shared_memory(settings.shm_dir, status))()
    if status.available_memory is not None:
        text = f"the daemon can allocate another {format_bytes(status.available_memory)}"
        findings.append(Finding("free for slots", "ok", text))
    findings += [Finding("protocol", "fail", text) for text in status.incompatible]
    if status.disagreement:
        advice = "Use the same values on all nodes, and restart the daemons that differ."
        findings.append(Finding("cluster settings", "fail", status.disagreement, advice))
    down = [node for node in status.nodes if not (node.alive or node.stopped or node.retired)]
    if lost := [f"{node.name} (for {format_age(node.silent)})" for node in down]:
        advice = "If these machines are still up, run `baftd start` on them to recover their in-memory checkpoints."
        findings.append(Finding("nodes", "warn", f"no heartbeat: {', '.join(lost)}", advice))
    for job in status.jobs:
        if job.final_save is not None:
            text, advice = f"job {job.job}: {final_save_line(job.final_save)}", final_save_warning(job.final_save)
            findings.append(Finding("final save", "warn" if advice else "ok", text, advice))
        if job.durable_failure:
            why = _DOCTOR_SUGGESTION.sub(".", job.durable_failure)
            advice = (
                f"Fix the cause; the daemon keeps retrying with newer steps. Check with `baftd status --job {job.job}`."
            )
            findings.append(Finding("durable steps", "fail", f"job {job.job}: {why}", advice))
    findings += check_network(status, settings.bulk_listen)
    findings += check_replication(status, enabled=settings.redundancy != "none")
    counters = [f"{name} {status.counters[name]}" for name in _WARNING_COUNTERS if status.counters.get(name)]
    if counters:
        log = settings.run_dir / "baftd.log"
        findings.append(Finding("daemon counters", "warn", ", ".join(counters), f"See {log}."))
    return findings
