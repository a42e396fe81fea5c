"""Import this in a script that must restart warm. On a fast machine, NumPy alone loads too quickly for a template."""

import importlib
import os
import sys

sys.path.append(os.path.join(os.path.dirname(__file__), "site-packages"))
importlib.import_module("slow_library")
