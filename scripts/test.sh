#!/usr/bin/env bash
# Create the virtual environment .venv, install the test dependencies and run the tests in parallel.
#
#   scripts/test.sh                   the default group: every package, and a real kill-and-resume per framework
#   scripts/test.sh --slow            the slow group: fault matrices, long jobs and benchmarks
#   scripts/test.sh --full            both groups, plus the larger matrices and random examples
#   scripts/test.sh tests/wire -n 0   any pytest arguments; a path selects from both groups
#   scripts/test.sh --prepare         only set up the environment
#
# As root on Debian, it installs a missing compiler, headers and Redis server, and starts no service. Other users need
# them installed. A second run skips whatever is already set up.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/prepare.sh
. scripts/prepare.sh
prepare_system
prepare_venv dev,torch
prepare_cluster
prepare_devices
prepare_prometheus
prepare_browser
prepare_mindspore
prepare_frameworks scripts/frameworks/*.txt
if [[ " $* " == *" --full "* ]]; then
    prepare_frameworks scripts/frameworks/full/*.txt
fi

if [ "${1:-}" = "--prepare" ]; then
    exit 0
fi
# More workers than cores would starve the daemons' idle-priority threads and trip the fault tests' timeouts.
workers=$(($(nproc) < 8 ? $(nproc) : 8))
# Idle OpenMP threads would spin on the cores that the other workers need.
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-1}
# The tests start thousands of processes. Without a bytecode cache, each would compile the project again.
unset PYTHONDONTWRITEBYTECODE
exec .venv/bin/python -m pytest --numprocesses "$workers" --dist loadfile --max-worker-restart 0 "$@"
