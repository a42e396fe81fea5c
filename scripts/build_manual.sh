#!/usr/bin/env bash
# Pack what the wheels lack: the manual, the deployment files and the examples, as of the last commit.
#
#   scripts/build_manual.sh        write dist/baftd-VERSION-manual.tar.gz
#   scripts/build_manual.sh DIR    write it into another directory
#
# The files keep their paths, so the manual's commands and links find them in the unpacked directory.
set -euo pipefail
if [ $# -gt 1 ] || [[ ${1:-} == -* ]]; then
    echo "Usage: scripts/build_manual.sh [DIRECTORY]" >&2
    exit 2
fi
output=$(realpath -m "${1:-$(dirname "$0")/../dist}")
cd "$(dirname "$0")/.."

name=baftd-$(git show HEAD:baftd/__init__.py | grep '^__version__' | cut -d '"' -f 2)-manual
mkdir -p "$output"
git -c tar.umask=022 archive --prefix "$name/" --output "$output/$name.tar.gz" HEAD \
    README.md CHANGELOG.md LICENSE .github/SECURITY.md docs scripts/deploy scripts/examples scripts/bench/README.md tests/README.md
echo "built $output/$name.tar.gz"
