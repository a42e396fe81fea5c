"""Finding and naming the state of models, optimizers and other objects."""
