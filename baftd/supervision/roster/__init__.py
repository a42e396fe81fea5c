"""The rules by which `baftd run --nnodes` assigns node ranks. `rules` applies the other modules. No I/O."""
