#!/usr/bin/env bash
# Build the manual and the API reference as a website. A broken link or an unlisted page fails the build.
#
#   scripts/docs.sh          write it to build/site
#   scripts/docs.sh serve    serve it on localhost, and rebuild it after each change
#
# Installs MkDocs into .venv/tools/docs. Neither baftd nor a framework needs to be installed.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=scripts/prepare.sh
. scripts/prepare.sh
# shellcheck source=scripts/prepare_platforms.sh
. scripts/prepare_platforms.sh

venv=$(realpath -m .venv/tools/docs)
if [ ! -x "$venv/bin/pip" ]; then
    find_python || die "Python 3.10 or later was not found; set PYTHON=/path/to/python3"
    "$python" -m venv "$venv"
fi
install_requirements "$venv" "$(cat docs/site/requirements.txt)" "$venv/bin/python" -m pip install
[ $# -gt 0 ] || set -- build --strict
PATH=$venv/bin:$PATH exec mkdocs "$@" --config-file docs/site/mkdocs.yml
