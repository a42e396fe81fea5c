"""Define and load baftd's settings, and record where each value came from.

The sources, from highest to lowest precedence:

    flag > BAFTD_* variable > ./baftd.toml > /etc/baftd/baftd.toml > default

Example:

    settings = load_settings(flags={"durable_dir": "/ckpt"})
    settings.durable_dir, settings.origin("durable_dir")        # PosixPath('/ckpt'), '--durable-dir'
"""

from baftd.settings.load import FILES, OTHER_VARIABLES, load_settings
from baftd.settings.table import SETTINGS, Setting, Settings
from baftd.settings.units import (
    Every,
    format_duration,
    format_share,
    format_size,
    parse_duration,
    parse_every,
    parse_rate,
    parse_share,
    parse_size,
    parse_steps,
)

__all__ = [
    "FILES",
    "OTHER_VARIABLES",
    "SETTINGS",
    "Every",
    "Setting",
    "Settings",
    "format_duration",
    "format_share",
    "format_size",
    "load_settings",
    "parse_duration",
    "parse_every",
    "parse_rate",
    "parse_share",
    "parse_size",
    "parse_steps",
]
