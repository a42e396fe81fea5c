#!/usr/bin/env bash
# Cluster demo: run eight ranks on four simulated nodes with Redis, kill a rank, a daemon, Redis and then all ranks, and
# compare every loss with an uninterrupted run.
#
#   scripts/examples/cluster.sh
#
# Creates .venv, installs the project and a Redis server (needs root; starts no service), and runs
# scripts/examples/cluster.py. As root, each node gets a network namespace; otherwise all nodes share the loopback
# address. Writes to .quickstart/ and to private directories in /dev/shm and /tmp, and stops every process it starts.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/prepare.sh
. scripts/prepare.sh
prepare_system
prepare_venv
prepare_cluster
exec .venv/bin/python scripts/examples/cluster.py "$@"
