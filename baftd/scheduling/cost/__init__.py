"""The cost of a snapshot: its measured stall, plus its copy time multiplied by a slowdown factor."""
