#!/usr/bin/env bash
# Build wheels that run on any Linux with glibc 2.17 or newer, and on every supported version of Python.
#
#   scripts/build_wheels.sh                    both architectures, into dist/
#   scripts/build_wheels.sh x86_64             one of x86_64 and aarch64
#   WHEEL_DIR=DIR scripts/build_wheels.sh      into another directory
#
# Needs an x86-64 host with micromamba, but neither root nor a compiler. The first run installs the toolchain from
# conda-forge into .venv/tools/wheels. The wheels contain the files that git tracks, with any uncommitted changes.
set -euo pipefail
output=$(realpath -m "${WHEEL_DIR:-$(dirname "$0")/../dist}")
cd "$(dirname "$0")/.."
# shellcheck source=scripts/prepare.sh
. scripts/prepare.sh

tools=$(realpath -m .venv/tools/wheels)

# An extension requires the glibc that it was linked with, and older Pythons do not find one that Python 3.15 has built.
# The toolchain therefore has an old glibc and the oldest supported Python, whatever the host has.
prepare_toolchain() {
    local programs=(python=3.10 pip patchelf xxhash=0.8.3 gcc_impl_linux-{64,aarch64}"=14" sysroot_linux-{64,aarch64}"=2.17")
    local packages=(auditwheel==6.8.2 setuptools==84.2.1)
    if [ "$(cat "$tools/.installed" 2>/dev/null)" = "${programs[*]} ${packages[*]}" ]; then
        return
    fi
    command -v micromamba >/dev/null 2>&1 ||
        die "micromamba was not found. Install it, or build a wheel for this machine: pip wheel --no-deps -w dist ."
    say "installing the toolchain into $tools"
    rm -rf "$tools"
    quietly micromamba create -y -p "$tools" -c conda-forge "${programs[@]}" || die "micromamba failed: see above"
    quietly "$tools/bin/python" -I -m pip install "${packages[@]}" || die "pip failed: see above"
    echo "${programs[*]} ${packages[*]}" >"$tools/.installed"
}

# build ARCHITECTURE: build in a copy of the sources, so that nothing from an earlier build can enter the wheel.
build() {
    local copy=$scratch/$1 compiler=$1-conda-linux-gnu-gcc extension
    mkdir "$copy"
    git ls-files -z adapters baftd clients pyproject.toml README.md LICENSE | xargs -0 cp --parents -t "$copy"
    # xxHash is compiled in, so the wheel must carry its license, which is the header's first comment.
    printf '\nThe C extensions include xxHash:\n\n%s\n' "$(sed '\|\*/|q' "$tools/include/xxhash.h")" >>"$copy/LICENSE"
    # Both architectures are little-endian LP64, so the host's headers describe the stable ABI of either.
    env -C "$copy" CC="$compiler" LDSHARED="$compiler -shared" CFLAGS="-DNDEBUG -fwrapv -Wall" LDFLAGS= \
        CPPFLAGS="-idirafter '$tools/include'" _PYTHON_HOST_PLATFORM="linux-$1" \
        python -I -c 'from setuptools.build_meta import build_wheel; build_wheel("dist")' >"$copy/log" 2>&1 ||
        die "the build for $1 failed:"$'\n'"$(cat "$copy/log")"
    # setuptools leaves out an optional extension that does not compile, and reports success.
    for extension in baftd/_digest baft_client/_engine; do
        [[ $(python -I -m zipfile --list "$copy"/dist/*.whl) == *"$extension.abi3.so"* ]] ||
            die "$extension did not compile for $1:"$'\n'"$(grep -vE '^(adding|copying|creating) ' "$copy/log")"
    done
    quietly python -I -m auditwheel repair --wheel-dir "$copy/audited" "$copy"/dist/*.whl ||
        die "auditwheel rejected the wheel for $1: see above"
    install -D -m 644 -t "$output" "$copy"/audited/*manylinux_2_17*.whl
    say "built $output/$(ls "$copy/audited")"
}

[ $# -gt 0 ] || set -- x86_64 aarch64
for architecture in "$@"; do
    [[ $architecture =~ ^(x86_64|aarch64)$ ]] ||
        die "unknown architecture '$architecture'. Usage: scripts/build_wheels.sh [x86_64] [aarch64]"
done
[ "$(uname -m)" = x86_64 ] || die "the toolchain needs an x86-64 host. For this machine, run: pip wheel --no-deps -w dist ."
prepare_toolchain
PATH=$tools/bin:$PATH
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
for architecture in "$@"; do
    build "$architecture"
done
