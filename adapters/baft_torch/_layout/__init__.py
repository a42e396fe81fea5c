"""How each tensor is sharded and replicated across ranks."""
