"""The end-to-end test behind `baftd selftest`. It imports no framework.

`runner` starts a private daemon and a sequence of trainer processes, and `verdict` judges their reports. Each adapter
has a trainer program, `_selftest`, that implements `trainer.Backend` and calls `trainer.main`. With `--ranks`,
`ranks` then runs several trainers as one job.
"""
