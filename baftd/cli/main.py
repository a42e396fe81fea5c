"""Entry point of `baftd SUBCOMMAND ...`: parse the arguments and turn errors into exit codes.

Exit codes: 0 ok, 1 error, 2 usage, 3 nothing restorable, 4 verification failed, 5 degraded, 6 daemon or coordinator
unreachable, 75 try again, 130 interrupted. After SIGTERM or SIGHUP, a command cleans up and dies of that signal.
"""

from __future__ import annotations

import argparse
import contextlib
import difflib
import importlib
import io
import os
import sys
import threading
from collections.abc import Sequence

from baftd import __version__
from baftd.cli.common.help import Parser, mark_advanced
from baftd.cli.common.interrupt import exit_if_terminated, report_interrupt, unwind_on_termination
from baftd.cli.common.options import print_error
from baftd.errors import BaftError, UsageError

__all__ = ["build_parser", "main"]

_GROUPS = {
    "train and recover": {
        "start": "start the daemon on this node",
        "restore": "select the checkpoint to resume from",
        "run": "run a training command, restart it on failure and save its last step",
        "check": "test whether a training command resumes exactly after a kill",
        "status": "show the state of the jobs and the daemon",
        "save": "save the newest finished step of a job now",
        "restart": "save a job's last step and start a new attempt",
        "cancel": "save a job's last step and end it on all nodes",
    },
    "manage checkpoints": {
        "list": "list checkpoints",
        "show": "show one step and its tensors",
        "verify": "check checkpoints against their digests",
        "pin": "keep a checkpoint until it is unpinned",
        "fork": "create a new job from a copy of a checkpoint",
        "rm": "remove a checkpoint or a whole job",
        "export": "write a checkpoint as safetensors, Hugging Face, DCP or MindSpore files",
        "import": "import a MindSpore or DCP checkpoint as a step of a job",
    },
    "replace nodes": {
        "nodes": "list the members, spares and evicted nodes of each job",
        "drain": "save the current step and move a node's ranks to a spare",
        "readmit": "let an evicted or drained node return",
    },
    "set up a node": {
        "init": "write the settings, secrets and Redis configuration of a cluster",
        "stop": "stop the daemon; training continues",
        "doctor": "check this machine, the settings and the daemon",
        "config": "show the settings and where each value comes from",
    },
    "advanced": {
        "plan": "estimate checkpoint cost and fault tolerance",
        "selftest": "verify checkpointing on this machine's framework and device",
        "trace": "write a timeline of a job's steps",
        "unpin": "remove pins from a checkpoint",
        "gc": "free the shared memory of idle jobs",
        "adopt": "migrate single-node jobs to Redis",
        "keygen": "generate this node's key for connecting to other nodes",
        "completion": "print the script that enables tab completion in a shell",
        "version": "print versions",
    },
}
VERBS = {name: summary for group in _GROUPS.values() for name, summary in group.items()}
"""Subcommands and their summaries. Each has a module in `baftd.cli.commands`."""

_MODULES = {"list": "list_", "import": "import_"}
"""Module names of subcommands that collide with a Python keyword or builtin."""

_OWN_SIGNALS = frozenset({"start", "run", "check", "selftest"})
"""Subcommands that handle SIGTERM and SIGHUP themselves."""

_EXIT_CODES = """\
exit codes: 0 ok, 1 error, 2 usage, 3 nothing restorable, 4 verification failed, 5 degraded,
            6 daemon or coordinator unreachable, 75 try again"""


def _describe(*, full: bool) -> str:
    """Return the top-level help. Unless `full` is set, the advanced subcommands are only named."""
    sections = ["A checkpoint daemon for distributed training."]
    for title, group in _GROUPS.items():
        lines = [f"  {name:<12}{summary}" for name, summary in group.items()]
        if title == "advanced" and not full:
            lines = [f"  {', '.join(group)}"]
        sections.append("\n".join([f"{title}:", *lines]))
    more = "`baftd SUBCOMMAND --help` shows the everyday options, and `--help-all` shows everything."
    return "\n\n".join([*sections, _EXIT_CODES if full else more])


def build_parser(verb: str | None = None) -> argparse.ArgumentParser:
    """Build the parser with all subcommands, but import the module and add the arguments only for subcommand `verb`."""
    parser = Parser(prog="baftd", description=_describe(full=False))
    parser.full_description = _describe(full=True)
    parser.add_argument("--version", action="version", version=f"baftd {__version__}", help="print the version")
    mark_advanced(parser, ["--version"])
    subparsers = parser.add_subparsers(dest="verb", metavar="SUBCOMMAND", required=True)
    for name, summary in VERBS.items():
        subparser = subparsers.add_parser(name, help=summary)
        if name == verb:
            module = importlib.import_module(f"baftd.cli.commands.{_MODULES.get(name, name)}")
            subparser.description = module.__doc__
            module.add_arguments(subparser)
            subparser.set_defaults(run=module.run)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code.

    Args:
        argv: The arguments, without the program name. If None, use `sys.argv`; the process may then exit directly.
    """
    if argv is not None:
        return _run(list(argv))
    if "_ARGCOMPLETE" in os.environ:
        from baftd.cli.common.completion import complete

        complete(build_parser)
    code = _run(sys.argv[1:])
    if _OWN_SIGNALS.isdisjoint(sys.argv[1:2]):
        exit_if_terminated(code)
    if "obstore" in sys.modules:
        _exit_without_finalizing(code)
    return code


def _exit_without_finalizing(code: int) -> None:
    """Exit without finalizing the interpreter.

    An obstore thread that is still returning from a completed request would abort the process if the interpreter were
    gone.
    """
    for thread in threading.enumerate():
        if thread is not threading.current_thread() and not thread.daemon:
            thread.join()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):  # for example after `baftd list | head`
            stream.flush()
    os._exit(code)


def _trainer_setting_hint(argument: str) -> str:
    """Return how to set the trainer setting that an unknown flag names, or "" if it names none."""
    from baftd.settings import SETTINGS

    setting = next((each for each in SETTINGS.values() if each.flag == argument.partition("=")[0]), None)
    if setting is not None and setting.reader == "run":
        return "Only `baftd run` reads this setting."
    if setting is None or setting.reader != "trainer":
        return ""
    return f"Trainers read this setting: set {setting.variable} in their environment, or put it in baftd.toml."


def _run(arguments: list[str]) -> int:
    if arguments and not arguments[0].startswith("-") and arguments[0] not in VERBS:
        near = difflib.get_close_matches(arguments[0], VERBS, n=1)
        hint = f"Did you mean {near[0]!r}?" if near else f"Available subcommands: {', '.join(VERBS)}."
        print(f"baftd: unknown subcommand {arguments[0]!r}. {hint}", file=sys.stderr)
        return 2
    if isinstance(sys.stdout, io.TextIOWrapper):
        # Names can be any Unicode. Escape what the terminal cannot encode instead of raising.
        sys.stdout.reconfigure(errors="backslashreplace")
    try:
        parsed, unknown = build_parser(arguments[0] if arguments else None).parse_known_args(arguments)
        if unknown:
            hint = _trainer_setting_hint(unknown[0]) or f"Run `baftd {parsed.verb} --help` for usage."
            raise UsageError(f"unrecognized arguments: {' '.join(unknown)}.", hint=hint)
        with contextlib.nullcontext() if parsed.verb in _OWN_SIGNALS else unwind_on_termination():
            code = int(parsed.run(parsed))
        sys.stdout.flush()
        return code
    except BaftError as error:
        print_error(error, as_json="--json" in arguments)
        return error.exit_code
    except KeyboardInterrupt as interrupt:
        return report_interrupt(interrupt)
    except BrokenPipeError:
        # The reader closed the pipe (`baftd list | head`). Redirect stdout so that the final flush cannot fail.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1


if __name__ == "__main__":
    sys.exit(main())
