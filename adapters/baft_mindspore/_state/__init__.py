"""Finding, naming and tracking the state of networks, optimizers and datasets."""
