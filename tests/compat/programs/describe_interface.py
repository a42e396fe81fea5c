"""Print the interface that the argument names as JSON, with one entry for each command, flag, setting or metric."""

import argparse
import json
import sys


def literal(value):
    """Return the repr of a plain value, and "..." for one whose repr may depend on the machine."""
    return repr(value) if type(value) in (type(None), bool, int, float, str) else "..."


def subcommands(parser):
    actions = (action for action in parser._actions if isinstance(action, argparse._SubParsersAction))
    return {name: child for action in actions for name, child in action.choices.items()}


def describe_command(path, parser):
    required = []
    positional = []
    for action in parser._actions:
        is_hidden_flag = action.option_strings and action.help == argparse.SUPPRESS
        if is_hidden_flag or isinstance(action, argparse._SubParsersAction):
            continue
        names = action.option_strings
        if not names:
            names = [f"<{len(positional)}>"]
            positional += names
        if action.required:
            required.append(names[0])
        for name in names:
            described = {"takes_value": action.nargs != 0, "choices": list(action.choices or ())}
            yield f"{path} {name}", {**described, "default": literal(action.default)}
    yield path, {"required": required}


def describe_commands():
    from baftd.cli.main import build_parser

    def describe_tree(path, parser):
        yield from describe_command(path, parser)
        for name, child in subcommands(parser).items():
            yield from describe_tree(f"{path} {name}", child)

    yield from describe_command("baftd", build_parser())
    for name in subcommands(build_parser()):  # a parser has the flags of only the subcommand that it is built for
        yield from describe_tree(f"baftd {name}", subcommands(build_parser(name))[name])


def describe_settings():
    from baftd.settings import OTHER_VARIABLES, SETTINGS

    for setting in SETTINGS.values():
        default = setting.default if isinstance(setting.default, str) else "..."
        yield f"setting {setting.name}", {"variable": setting.variable, "default": default}
    yield "environment variables", {"names": sorted(OTHER_VARIABLES)}


def describe_errors():
    from baftd import errors

    for name in errors.__all__:
        if isinstance(error := getattr(errors, name), type):
            bases = [base.__name__ for base in error.__mro__[1:]]
            yield name, {"code": error.code, "exit_code": error.exit_code, "bases": bases}


def describe_metrics():
    from baftd.daemon.http.metrics import METRICS

    for metric in METRICS:
        yield metric.name, {"type": metric.kind, "labels": list(metric.labels)}


DESCRIBERS = {
    "commands": describe_commands,
    "settings": describe_settings,
    "errors": describe_errors,
    "metrics": describe_metrics,
}
print(json.dumps(dict(DESCRIBERS[sys.argv[1]]())))
