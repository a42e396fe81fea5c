"""Run daemons, Redis servers and clusters on one machine. Shared by the tests and the benchmarks."""
