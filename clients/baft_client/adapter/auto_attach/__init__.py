"""The framework-independent part of `baftd run --auto-attach`: give each training of a command its own job.

The order of the `train()` calls does not identify them, because a restarted script may skip finished stages or draw
other hyperparameters. A training is therefore matched to a job by its `Signature`.
"""
