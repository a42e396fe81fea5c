"""Look at this machine, its settings and its daemon, and say for each thing whether it is fine and what to do.

Exit code 5 when something must be mended (`fail`); a `warn` is a thing to know.
"""

from __future__ import annotations

import argparse
import re
from dataclasses import asdict
from typing import TYPE_CHECKING

from baftd import __version__
from baftd.cli.common.options import add_json, add_settings, ask, connect, print_json, settings_of
from baftd.cli.common.render import age, print_table
from baftd.errors import BaftError, Degraded, Unreachable

if TYPE_CHECKING:
    from baftd.cli.doctor.host import Finding
    from baftd.settings import Settings

_TROUBLE = ("internal_errors", "journal_repairs")
"""Counters of the daemon that somebody should know of."""
_OURSELVES = re.compile(r" `baftd doctor` \w+ [^`.]*\.")
"""Advice of the daemon's to do what is being done."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Arguments of `baftd doctor`."""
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
    """Check and print."""
    from baftd.cli.doctor.host import check_machine, check_settings

    settings = settings_of(arguments)
    findings = [check_settings(settings), *check_machine(settings)]
    if settings.redis:
        from baftd.cli.doctor.redis_server import check_redis  # its library takes 0.1 s

        findings += check_redis(settings)
    findings += _check_daemon(settings)
    failed = [finding for finding in findings if finding.state == "fail"]
    if arguments.json:
        print_json("doctor", {"ok": not failed, "findings": [asdict(finding) for finding in findings]})
    else:
        rows = [[finding.state, finding.name, finding.text] for finding in findings]
        print_table(["", "what", "found"], rows)
        advice = [finding for finding in findings if finding.advice]
        if advice:
            print()
        for finding in advice:
            print(f"{finding.name}: {finding.advice}")
    return Degraded.exit_code if failed else 0


def _check_daemon(settings: Settings) -> list[Finding]:
    """Whether it runs, is of this version, and has these settings."""
    from baftd.cli.doctor.host import Finding
    from baftd.cli.doctor.replication import check_copies
    from baftd.settings import SETTINGS
    from baftd.wire.messages import StatusReply, StatusRequest

    if not settings.socket.exists():
        return [Finding("daemon", "warn", "does not run", "`baftd start`.")]
    try:
        with connect(settings) as connection:
            status = ask(connection, StatusRequest(look=True), StatusReply, timeout=20)
    except Unreachable as error:
        advice = f"{error.hint} Its log is {settings.run_dir / 'baftd.log'}."
        return [Finding("daemon", "fail", error.message, advice)]
    except BaftError as error:
        return [Finding("daemon", "fail", str(error), "Stop the daemon and start the one of this version.")]
    found = [Finding("daemon", "ok", f"runs on {status.node}, pid {status.pid}, up {age(status.uptime)}")]
    restart = "`baftd stop`, then `baftd start`."
    if status.version != __version__:
        text = f"has version {status.version}, this command {__version__}"
        found.append(Finding("daemon version", "warn", text, restart))
    other = [
        f"{name} is {there or 'off'} there, {settings.shown(name) or 'off'} here"
        for name, there in status.settings.items()
        if name in SETTINGS and SETTINGS[name].reader != "trainer" and there != settings.shown(name)
    ]
    if other:
        advice = "The daemon goes by its own. To give it these: `baftd stop`, then `baftd start`."
        found.append(Finding("daemon settings", "warn", ", ".join(other), advice))
    if status.disagreement:
        advice = "Set them alike on all nodes, and start those daemons again."
        found.append(Finding("cluster settings", "fail", status.disagreement, advice))
    lost = [f"{node.name} (for {age(node.silent)})" for node in status.nodes if not (node.alive or node.stopped)]
    if lost:
        advice = "`baftd start` there, if these machines still run: that brings back what their memory holds."
        found.append(Finding("nodes", "warn", f"silent: {', '.join(lost)}", advice))
    for job in status.jobs:
        if job.durable_failure:
            why = _OURSELVES.sub("", job.durable_failure)
            advice = f"Mend that: newer steps are tried all the time. `baftd status --job {job.job}` shows it."
            found.append(Finding("durable steps", "fail", f"job {job.job}: {why}", advice))
    found += check_copies(status, wanted=settings.redundancy != "none")
    trouble = [f"{name} {status.counters[name]}" for name in _TROUBLE if status.counters.get(name)]
    if trouble:
        log = settings.run_dir / "baftd.log"
        found.append(Finding("daemon counters", "warn", ", ".join(trouble), f"See {log}."))
    return found
