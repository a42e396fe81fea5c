"""Run a training command, restart it when it fails, and make its last step durable before exiting.

    baftd run -- torchrun --nproc-per-node 8 train.py
    baftd run --job gpt --nnodes 4 -- torchrun --nproc-per-node 8 train.py

A daemon is started if none is running, and keeps running afterward. Signals are forwarded.
"""

from __future__ import annotations

import argparse
import contextlib
import errno
import os
import re
import shutil
import sys
from dataclasses import replace
from functools import partial
from math import inf
from typing import TYPE_CHECKING

from baftd.cli.common.help import Parser, mark_advanced
from baftd.cli.common.options import (
    add_settings,
    duration_argument,
    environment_with_flags,
    integer_argument,
    job_name,
    resolve_settings,
)
from baftd.cli.common.render import printable
from baftd.errors import UsageError
from baftd.settings import SETTINGS, Settings
from baftd.system.deadline import check_responsive

if TYPE_CHECKING:
    from baftd.wire.messages import StatusReply

_JOIN_TIMEOUT = 1800.0
_MAX_NODES = 4096
_EXIT_STATUS = """\
The command is not restarted after SIGTERM, SIGINT, SIGHUP or SIGQUIT. The exit status is the
command's, 128+N if signal N killed it, 124 after a hang or a lost rank, 126 or 127 if it cannot be
executed, 125 after `baftd cancel`, and 5 if it succeeded but its last step could not be made durable,
or if a divergence recurs."""


class _GivenLimit(argparse.Action):
    """Stores a --crash-loop-limit, which overrides `unattended` even if it equals the default."""

    def __call__(
        self, parser: object, namespace: argparse.Namespace, values: object, option_string: object = None
    ) -> None:
        namespace.crash_loop_limit = namespace.given_limit = values


def add_arguments(parser: Parser) -> None:
    """Add the arguments of `baftd run`."""
    parser.usage = "baftd run [OPTIONS] [SETTINGS] -- COMMAND [ARGUMENT ...]"
    parser.full_description = f"{__doc__}\n{_EXIT_STATUS}"
    parser.add_argument("--job", type=job_name, help="name of the job [the name that the script attaches with]")
    parser.add_argument(
        "--nnodes",
        type=_nnodes,
        metavar="N|MIN:MAX",
        help="assign the node ranks, and keep further nodes as spares; requires --job and Redis",
    )
    parser.add_argument(
        "--health-check", metavar="COMMAND", help="with --nnodes, a shell command that must succeed before each attempt"
    )
    parser.add_argument(
        "--join-timeout",
        type=_hang_timeout,
        default=_JOIN_TIMEOUT,
        metavar="DURATION",
        help="with --nnodes, exit if the job has had too few nodes for this long [30 min]",
    )
    parser.add_argument(
        "--on-incident", metavar="COMMAND", help="a shell command that reads each incident and the run's end as JSON"
    )
    parser.add_argument("--max-restarts", type=integer_argument, metavar="N", help="restart at most N times [no limit]")
    parser.add_argument(
        "--crash-loop-limit",
        type=partial(integer_argument, positive=True),
        default=3,
        action=_GivenLimit,
        metavar="N",
        help="stop after N failures in a row that committed no newer step [3; unattended, an hour]",
    )
    parser.add_argument(
        "--restart-delay",
        type=duration_argument,
        metavar="DURATION",
        help="wait before a restart; doubles with each failure without progress, up to 1 min "
        "[none after progress, otherwise 1 s]",
    )
    parser.add_argument(
        "--hang-timeout",
        type=_hang_timeout,
        metavar="DURATION",
        help="restart a job that has not finished a step for this long [off; unattended, learned]",
    )
    parser.add_argument(
        "--start-timeout",
        type=_hang_timeout,
        metavar="DURATION",
        help="restart a command that has not finished its first step after this long [off; unattended, learned]",
    )
    parser.add_argument(
        "--auto-attach",
        action="store_true",
        help="checkpoint an unmodified Transformers, Lightning, Megatron-LM or MindSpore script; requires --job",
    )
    parser.add_argument(
        "--warm-restart",
        action=argparse.BooleanOptionalAction,
        help="restart from a copy of the first attempt, after its imports (default); if given, report when ready",
    )
    parser.add_argument(
        "--no-start-daemon", action="store_true", help="never start a daemon; wait for the node's own instead"
    )
    mark_advanced(
        parser, ["--crash-loop-limit", "--restart-delay", "--start-timeout", "--join-timeout", "--no-start-daemon"]
    )
    parser.set_defaults(given_limit=None)
    add_settings(parser, SETTINGS)
    parser.add_argument("command", nargs=argparse.REMAINDER, metavar="COMMAND", help=argparse.SUPPRESS)


def run(arguments: argparse.Namespace) -> int:
    """Supervise the command and return its exit status."""
    from baftd.run.attempt import CannotExecute
    from baftd.run.daemon import DaemonExited
    from baftd.run.daemon_watch import DaemonWatch
    from baftd.run.hook import IncidentHook
    from baftd.run.launchers import is_msrun
    from baftd.run.member import Member, MemberOptions
    from baftd.run.private_directory import PrivateDirectory
    from baftd.run.relay import OutputRelay
    from baftd.run.signals import SignalInbox
    from baftd.run.supervisor import RunOptions, Supervisor
    from baftd.run.warm.pool import WarmPool

    command = arguments.command[1:] if arguments.command[:1] == ["--"] else arguments.command
    _check_usage(arguments, command)
    if arguments.nnodes and shutil.which(command[0]) is None:  # a spare would notice only when it is needed
        missing = CannotExecute(command[0], errno.EACCES if os.path.exists(command[0]) else errno.ENOENT)
        _report(str(missing))
        return missing.exit_code
    hook = IncidentHook(arguments.on_incident, _report) if arguments.on_incident else None
    options = RunOptions(
        command, arguments.job, arguments.max_restarts, arguments.given_limit, arguments.restart_delay,
        arguments.hang_timeout, arguments.auto_attach, arguments.start_timeout, hook.notify if hook else None,
    )  # fmt: skip
    settings = resolve_settings(arguments)
    check_responsive("run_dir", settings.run_dir)
    if not arguments.no_start_daemon and not os.path.exists(settings.socket):
        if arguments.nnodes and not settings.redis:
            hint = "Run `baftd init` to write the settings of a cluster, or pass --redis."
            raise UsageError("--nnodes needs Redis, but `redis` is not set.", hint=hint)
        _check_durable_flag(settings)
    daemon = DaemonWatch(
        settings, environment_with_flags(arguments), may_start=not arguments.no_start_daemon, report=_report
    )
    with SignalInbox(settings.save_signal) as signals, contextlib.closing(daemon):
        try:
            found = daemon.start(cancelled=lambda: signals.termination is not None)
        except DaemonExited as error:
            _report(str(error))  # its hint may end with a command
            _report(f"the daemon's log is {error.log}.")
            return error.exit_code
        if found is not None and is_msrun(command):
            from baftd.tools.selftest.automatic import prepare_launch_callback

            prepare_launch_callback(
                settings,
                arguments.job,
                environment_with_flags(arguments),
                _report,
                lambda: signals.termination is not None,
            )
        if found is None or signals.termination is not None:
            _report("terminated before the command was started.")
            return 128 + (signals.termination or 0)
        status, has_started = found
        _describe_daemon(settings, status, has_started)
        options = replace(options, is_clustered="://" in status.coordinator, has_durable_tier=bool(status.durable_dir))
        environment = _command_environment(settings)
        with contextlib.closing(PrivateDirectory(settings)) as directory, contextlib.ExitStack() as stack:
            output = stack.enter_context(contextlib.closing(OutputRelay()))
            output.start(_report, can_evict=bool(arguments.nnodes))
            if hook is not None:
                stack.callback(hook.close)
            warm = member = None
            if arguments.warm_restart is not False:
                try:
                    warm = WarmPool(_report, directory.path(), reports_readiness=bool(arguments.warm_restart))
                    stack.callback(warm.close)
                except OSError as error:
                    _report(f"warm restart: not ready: {error}.")
            if arguments.nnodes:
                terms = MemberOptions(
                    arguments.nnodes, arguments.health_check, arguments.join_timeout, command, options.notify
                )
                member = Member(arguments.job, terms, settings, signals, _report)
                stack.callback(member.close)
            return Supervisor(
                options, settings, environment, directory, signals, daemon, _report, warm, member, output
            ).run()


def _check_usage(arguments: argparse.Namespace, command: list[str]) -> None:
    from baftd.run.attempt import check_command
    from baftd.run.launchers import check_conflicts

    check_command(command, "run")
    if arguments.auto_attach and arguments.job is None:
        raise UsageError(
            "--auto-attach requires --job.", hint="Choose a name for the job. The same name resumes it later."
        )
    if arguments.nnodes:
        if arguments.job is None:
            raise UsageError("--nnodes requires --job.", hint="Pass the name that the script attaches with.")
        check_conflicts(command, os.environ)
    elif arguments.health_check is not None or arguments.join_timeout != _JOIN_TIMEOUT:
        hint = "Move the number of nodes from the launcher to `baftd run --nnodes`."
        raise UsageError("--health-check and --join-timeout require --nnodes.", hint=hint)


def _check_durable_flag(settings: Settings) -> None:
    """Refuse a --durable-dir that cannot be created, before a daemon that keeps the setting is started."""
    from baftd.cli.doctor.durable_tier import MISSING, check_durable_tier

    if settings.durable_dir is None or settings.origin("durable_dir") != "--durable-dir":
        return
    finding = check_durable_tier(settings)
    if finding.text == MISSING and finding.state == "fail":
        raise UsageError(f"{settings.durable_dir} does not exist and cannot be created.", hint=finding.advice)


def _command_environment(settings: Settings) -> dict[str, str]:
    """Return this process's environment with the flags that trainers read. The others may hold passwords."""
    names = [
        name
        for name, setting in SETTINGS.items()
        if settings.origin(name) == setting.flag and setting.reader not in ("daemon", "run")
    ]
    # The command may change its directory, and would then miss a baftd.toml that sets these two.
    names += ["run_dir", "save_signal"] if settings.save_signal else ["run_dir"]
    return {**os.environ, **{SETTINGS[name].variable: settings.shown(name) for name in names}}


def _describe_daemon(settings: Settings, status: StatusReply, started: bool) -> None:
    """Print what needs the user's attention. A healthy start adds at most the tier that baftd has chosen."""
    from baftd.cli.doctor.startup import warn_about_new_daemon

    if started:
        if settings.is_tier_automatic:
            _report(f"durable checkpoints go to {status.durable_dir}.")
        warn_about_new_daemon(settings, status)
    if status.http_url and settings.shown("http_listen").endswith(":0"):  # the system chose the port
        _report(f"web page at {status.http_url}, metrics at {status.http_url}metrics.")


def _report(message: str) -> None:
    """Print a message in one write, so that it does not mix with the command's output."""
    with contextlib.suppress(OSError):  # a closed terminal or pipe must not prevent the final save
        os.write(2, f"baftd: {printable(message)}\n".encode(sys.getfilesystemencoding(), "backslashreplace"))


def _nnodes(text: str) -> tuple[int, int]:
    match = re.fullmatch(r"([0-9]{1,9})(?::([0-9]{1,9}))?", text.strip())
    if match is None or not 1 <= int(match[1]) <= int(match[2] or match[1]) <= _MAX_NODES:
        raise argparse.ArgumentTypeError(f"{text!r} is invalid: expected N or MIN:MAX, from 1 to {_MAX_NODES}")
    return int(match[1]), int(match[2] or match[1])


def _hang_timeout(text: str) -> float:
    if text.strip().lower() == "off":
        return inf
    if (seconds := duration_argument(text)) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is too short: expected at least 1 s, or off")
    return seconds
