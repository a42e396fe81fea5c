"""How a job is parallelized, and how each parameter is sharded across ranks."""
