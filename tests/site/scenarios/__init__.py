"""What the site runs. Each scenario gets a started `cluster.Site`, and is followed by `Site.check`.

All times are virtual. These modules must not import baftd at the top, since they load before the site is installed.
"""

import importlib
import pkgutil

from tests.site.registry import EXPECTED_FAILURES, SCENARIOS

__all__ = ["EXPECTED_FAILURES", "SCENARIOS"]

for module in pkgutil.iter_modules(__path__):
    importlib.import_module(f"{__name__}.{module.name}")
