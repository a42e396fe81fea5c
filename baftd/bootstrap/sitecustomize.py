"""Install the auto-attach hooks at interpreter startup, run the `sitecustomize` that this one shadows, and start warm.

`baftd run` puts this directory first on PYTHONPATH for `--auto-attach` and `--warm-restart`, and `baftd check` also
for `--seed`.
"""

import os
import sys


def _main() -> None:
    here = os.path.dirname(os.path.abspath(__file__))
    warm = __import__("_baftd_warm") if "BAFT_WARM_SOCKET" in os.environ and sys.version_info >= (3, 10) else None
    try:
        __import__("_baftd_hooks").install()
        if "BAFT_CHECK_SEED" in os.environ:
            __import__("_baftd_seed").install()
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
            if warm is not None:
                warm.start()


if __name__ == "sitecustomize":
    _main()
