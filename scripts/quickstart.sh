#!/usr/bin/env bash
# Quickstart: train a small GPT as a 2-stage pipeline, kill a process, restore and compare every loss.
#
#   scripts/quickstart.sh
#
# Creates .venv, installs the project and runs scripts/examples/quickstart.py, passing on any options. Works as root on
# bare Debian, or as a regular user if a compiler and headers are installed. Writes to .quickstart/ and to private
# directories in /dev/shm and /tmp, and starts a private daemon, which it stops at the end.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/prepare.sh
. scripts/prepare.sh
prepare_system
prepare_venv torch
exec .venv/bin/python scripts/examples/quickstart.py "$@"
