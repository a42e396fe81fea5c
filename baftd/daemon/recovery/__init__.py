"""Recovery: choosing the checkpoint to resume from and loading its shards on every node."""
