#!/usr/bin/env bash
# Create the virtual environment .venv, install the test dependencies and run the tests in parallel.
#
#   scripts/test.sh                   the default group: every package, and a real kill-and-resume per adapter
#   scripts/test.sh --slow            the slow group: real processes, fault matrices and integrations
#   scripts/test.sh --full            both groups, plus benchmarks, larger matrices, other Pythons and emulated machines
#   scripts/test.sh --latest          the adapters on Python 3.12, with the newest release of each framework
#   scripts/test.sh tests/wire -n 0   any pytest arguments; a path selects from both groups
#   scripts/test.sh --prepare         only install what both groups need, or with --full what that needs
#
# As root on Debian, it installs a missing compiler, headers and Redis server, and starts no service. Other users need
# them installed. A second run skips whatever is already set up.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/prepare.sh
. scripts/prepare.sh
# shellcheck source=scripts/prepare_platforms.sh
. scripts/prepare_platforms.sh
# shellcheck source=scripts/prepare_machines.sh
. scripts/prepare_machines.sh

selects_slow_tests() {
    local argument
    for argument in "$@"; do
        if [[ $argument =~ ^--(slow|full|prepare)$ || -e ${argument%%::*} ]]; then
            return 0
        fi
    done
    return 1
}

# Idle OpenMP threads would spin on the cores that the other workers need.
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-1}
# The tests start thousands of processes. Without a bytecode cache, each would compile the project again.
unset PYTHONDONTWRITEBYTECODE

if [ "${1:-}" = "--latest" ]; then
    exec scripts/latest/run.sh "${@:2}"
fi
prepare_system
prepare_venv dev,torch
prepare_cluster
prepare_devices
prepare_mindspore
prepare_frameworks scripts/frameworks/jax.txt
if selects_slow_tests "$@"; then
    trap wait EXIT
    prepare_frameworks scripts/frameworks/*.txt &
    prepare_prometheus
    prepare_browser
    wait $!
fi
if [[ " $* " == *" --full "* ]]; then
    prepare_frameworks scripts/frameworks/full/*.txt
    prepare_shells
    prepare_platforms
    prepare_machines
fi

if [[ " $* " == *" --prepare "* ]]; then
    exit 0
fi
# Tests often wait for a lease or a timeout, which leaves time for one more worker. Many more would starve the
# daemons' idle-priority threads.
cores=$(env -u OMP_NUM_THREADS nproc) # nproc would report that variable
workers=$((cores < 8 ? cores + 1 : 8))
exec .venv/bin/python -m pytest --numprocesses "$workers" --dist loadfile --max-worker-restart 0 \
    --junit-xml build/junit.xml "$@"
