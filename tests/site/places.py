"""Where the host thread of a rank on an accelerator blocks. baftd's own probe reads these frames and their lines.

Each function takes the arguments of `wait_for`, which stands for the native call.
"""

from types import SimpleNamespace

from tests.site.kernel import kernel, wait_for

native = SimpleNamespace(**dict.fromkeys(["item", "read", "launch", "run_backward"], wait_for))


def load_batch(*wait):
    native.read(*wait)


def forward(*wait):
    """Block in a launch, or in a compiler that reads its cache."""
    native.launch(*wait)


def custom_backward(*wait):
    """Call the autograd engine as Megatron does, so that no frame is named backward."""
    native.run_backward(*wait)


def fused_update(*wait):
    """Block in a launch that nothing in the stack gives away."""
    native.launch(*wait)


def dispatch(*wait):
    """Wait without releasing the GIL, as DeepEP does."""
    with kernel.process.holding_gil():
        native.launch(*wait)


def log_loss(*wait):
    native.item(*wait)


EARLY_WAITS = {place.__name__: place for place in (forward, custom_backward, fused_update, dispatch)}
"""Where a rank can wait for the others before it has enqueued its own collective, as a later pipeline stage does."""
