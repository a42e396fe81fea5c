"""Checkpoint PyTorch Lightning training with one callback. Works with `lightning.pytorch` and `pytorch_lightning`.

Example:
    Trainer(max_epochs=3, callbacks=[BaftCallback(job="gpt")]).fit(module, loader)
"""

from baft_torch.integrations.lightning._callback import BaftCallback

__all__ = ["BaftCallback"]
