#!/usr/bin/env bash
# Quickstart: train a small model, cause a failure, restore and compare every loss with an uninterrupted run.
#
#   scripts/quickstart.sh              # PyTorch: a GPT as a 2-stage pipeline, which loses a process
#   scripts/quickstart.sh mindspore    # MindSpore: an auto-parallel PanGu on two simulated nodes, which loses a node;
#                                      # ends with a picture of the copies in its pipeline bubbles
#
# Creates .venv, installs the project and runs scripts/examples/quickstart.py or quickstart_mindspore.py, passing on any
# options. Works as root on bare Debian, or as a regular user if a compiler and headers are installed. MindSpore also
# needs g++, a Redis server's binary and Python 3.12 or older. Writes to .quickstart/ and to private directories in
# /dev/shm and /tmp, and stops every process that it starts.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/prepare.sh
. scripts/prepare.sh

supports_mindspore() { "$1" -c 'import sys; sys.exit(not (3, 10) <= sys.version_info < (3, 13))' 2>/dev/null; }

# Check or install everything else first, because MindSpore is a download of 800 MB.
prepare_mindspore_demo() {
    local candidate missing=()
    for candidate in python3 python3.12 python3.11 python3.10; do
        if [ -z "${PYTHON:-}" ] && supports_mindspore "$candidate"; then
            PYTHON=$candidate
        fi
    done
    prepare_system
    if [ -x .venv/bin/python ]; then
        supports_mindspore .venv/bin/python || die "MindSpore needs Python 3.10 to 3.12; remove .venv, which has another"
    else
        supports_mindspore "$python" || die "MindSpore needs Python 3.10 to 3.12; set PYTHON=/path/to/python3.12"
    fi
    command -v g++ >/dev/null 2>&1 || missing+=(g++)
    has_redis || [ -x /usr/bin/redis-check-rdb ] || missing+=(redis-tools)
    if [ ${#missing[@]} -gt 0 ]; then
        install_packages "${missing[@]}" || die "missing: ${missing[*]}. As root: apt-get install ${missing[*]}"
    fi
    prepare_venv mindspore
    has_redis || ln -sf /usr/bin/redis-check-rdb .venv/bin/redis-server # see prepare_cluster
}

case "${1:-}" in
mindspore)
    prepare_mindspore_demo
    exec .venv/bin/python scripts/examples/quickstart_mindspore.py "${@:2}"
    ;;
"" | -*)
    prepare_system
    prepare_venv torch
    exec .venv/bin/python scripts/examples/quickstart.py "$@"
    ;;
*) die "unknown demo '$1'. Usage: scripts/quickstart.sh [mindspore] [OPTIONS]" ;;
esac
