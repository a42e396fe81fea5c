"""Install the auto-attach hooks at interpreter startup, then run the `sitecustomize` that this module shadows.

`baftd run --auto-attach` puts this directory first on PYTHONPATH.
"""

import os
import sys


def _main() -> None:
    here = os.path.dirname(os.path.abspath(__file__))
    try:
        __import__("_baftd_hooks").install()
    finally:
        sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != here]
        this = sys.modules.pop("sitecustomize")
        try:
            __import__("sitecustomize")
        except ImportError as error:
            if error.name != "sitecustomize":
                raise
        finally:
            sys.modules.setdefault("sitecustomize", this)


if __name__ == "sitecustomize":
    _main()
