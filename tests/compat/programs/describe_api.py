"""Print the public interface of each argument (a module, "core" or "metrics") as JSON, one entry per name."""

import argparse
import enum
import importlib
import inspect
import json
import pkgutil
import sys

CORE_MODULES = (
    "baft_client", "baft_client.arrays", "baft_client.loop", "baft_client.session", "baft_client.source",
    "baftd.checkpoint.mesh", "baftd.cli.main", "baftd.errors", "baftd.settings", "baftd.telemetry",
    "baftd.wire.messages",
)  # fmt: skip
CORE_PACKAGES = ("baftd.formats", "baftd.pipeline")
ATTACHED = ("Checkpointer", "ArrayCheckpointer", "DeepSpeedCheckpointer", "MegatronCheckpointer")


def is_ours(value):
    return str(getattr(value, "__module__", "")).startswith("baft")


def literal(value):
    """Return the repr of a plain value, and "..." for one whose repr may depend on the machine."""
    return repr(value) if type(value) in (type(None), bool, int, float, str) else "..."


def signature(function):
    described = {"positional": [], "required": [], "optional": {}, "variadic": []}
    for name, parameter in inspect.signature(function).parameters.items():
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            described["variadic"].append(parameter.kind.name)
        elif name != "self":
            if parameter.kind != parameter.KEYWORD_ONLY:
                described["positional"].append(name)
            if parameter.default is parameter.empty:
                described["required"].append(name)
            else:
                described["optional"][name] = literal(parameter.default)
    return {key: value for key, value in described.items() if value or key == "required"}


def describe_class(path, cls):
    bases = [base for base in cls.__mro__ if is_ours(base)]
    members = {name for base in bases for name in vars(base) if name[0] != "_" or name in ("__enter__", "__exit__")}
    if issubclass(cls, enum.Enum):
        described = {"values": {member.name: literal(member.value) for member in cls}}
        members -= set(cls.__members__)
    elif issubclass(cls, Exception):
        described = {"bases": [base.__name__ for base in bases]}
        described |= {name: getattr(cls, name, None) for name in ("code", "exit_code")}
    elif getattr(cls, "_is_protocol", False) or cls.__name__ in ATTACHED:
        described = {}  # users get checkpointers from attach()
    elif cls.__name__ == "Settings":
        described = {"required": signature(cls)["required"]}  # each setting has its own entry
    else:
        described = signature(cls)
    yield path, {**described, "members": sorted(members)}
    for name in members:
        if inspect.isroutine(method := getattr(cls, name)) and is_ours(method):
            yield f"{path}.{name}", signature(method)


def describe_module(name):
    module = importlib.import_module(name)
    for export in getattr(module, "__all__", ()):
        path, value = f"{name}.{export}", getattr(module, export)
        if inspect.isclass(value) and is_ours(value):
            yield from describe_class(path, value)
        else:
            yield path, signature(value) if inspect.isroutine(value) and is_ours(value) else {}


def describe_command(path, parser):
    required, positional = [], []
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, child in action.choices.items():
                yield from describe_command(f"{path} {name}", child)
            continue
        names = action.option_strings or [f"<{len(positional)}>"]
        positional += [] if action.option_strings else names
        required += names[:1] if action.required else []
        for name in names:
            described = {"takes_value": action.nargs != 0, "choices": list(action.choices or ())}
            yield f"{path} {name}", {**described, "default": literal(action.default)}
    yield path, {"required": required}


def describe_core():
    import baftd
    from baftd.cli.main import VERBS, build_parser
    from baftd.settings import OTHER_VARIABLES, SETTINGS

    yield "baftd.__version__", {"type": type(baftd.__version__).__name__}
    for name in CORE_MODULES:
        yield from describe_module(name)
    for package in CORE_PACKAGES:
        for module in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
            yield from describe_module(module.name)
    for verb in VERBS:
        for path, described in describe_command("baftd", build_parser(verb)):
            if path.split()[1:2] in ([verb], ["--version"]):
                yield path, described
    for setting in SETTINGS.values():
        default = setting.default if isinstance(setting.default, str) else "..."
        yield f"setting {setting.name}", {"variable": setting.variable, "default": default}
    yield "environment variables", {"names": sorted(OTHER_VARIABLES)}


def describe_metrics():
    from baftd.daemon.http.metrics import METRICS

    for metric in METRICS:
        yield metric.name, {"type": metric.kind, "labels": list(metric.labels)}


def describe(name):
    special = {"core": describe_core, "metrics": describe_metrics}
    return special[name]() if name in special else describe_module(name)


print(json.dumps({path: entry for name in sys.argv[1:] for path, entry in describe(name)}))
