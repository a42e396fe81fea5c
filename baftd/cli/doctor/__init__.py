"""The checks that `baftd doctor` runs."""
