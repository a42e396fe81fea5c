"""Show every setting with its value.

baftd config show              values and descriptions
baftd config show --origin     values, and the flag, variable or file:line that set each one
"""

from __future__ import annotations

import argparse

from baftd.cli.common.options import add_json, add_settings, print_json, resolve_settings
from baftd.cli.common.render import print_table
from baftd.cli.common.setting_groups import group_settings
from baftd.settings import SETTINGS
from baftd.settings.explicit import describe_value


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd config`."""
    actions = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    show = actions.add_parser("show", help="print all settings", description=__doc__)
    form = show.add_mutually_exclusive_group()
    form.add_argument("--origin", action="store_true", help="print where each value comes from")
    form.add_argument("--markdown", action="store_true", help="print the settings reference as Markdown")
    add_json(form)
    add_settings(show, SETTINGS)


def markdown() -> str:
    """Return the settings reference as one Markdown table per topic. A test compares it with the docs."""
    sections = []
    for topic, names in group_settings(list(SETTINGS)).items():
        lines = [
            f"## {topic.capitalize()}",
            "",
            "| setting | value | default | read by | meaning |",
            "|---|---|---|---|---|",
        ]
        for name in names:
            setting = SETTINGS[name]
            default = setting.default_text if "`" in setting.default_text else f"`{setting.default_text}`"
            lines.append(f"| `{name}` | {setting.kind} | {default} | {setting.reader} | {setting.help} |")
        sections.append("\n".join(lines))
    return "\n\n".join(sections)


def run(arguments: argparse.Namespace) -> int:
    """Print the settings."""
    settings = resolve_settings(arguments)
    if arguments.markdown:
        print(markdown())
    elif arguments.json:
        rows = [
            {
                "name": name,
                "value": settings.shown(name),
                "origin": settings.origin(name),
                "default": setting.default_text.replace("`", ""),
                "kind": setting.kind,
                "variable": setting.variable,
                "flag": setting.flag,
                "reader": setting.reader,
                "help": setting.help,
            }
            for name, setting in SETTINGS.items()
        ]
        print_json("settings", {"settings": rows, "socket": str(settings.socket)})
    elif arguments.origin:
        origins = [[name, describe_value(settings, name), settings.origin(name)] for name in SETTINGS]
        print_table(["setting", "value", "origin"], origins)
    else:
        meanings = [[name, describe_value(settings, name), setting.help] for name, setting in SETTINGS.items()]
        print_table(["setting", "value", "meaning"], meanings)
    return 0
