"""The libraries behind `baftd plan`, `baftd check` and `baftd selftest`, which run before a job does."""
