# Installs other interpreters into .venv/tools, for tests/platforms. Sourced after scripts/prepare.sh.
# shellcheck shell=bash

# requirements NAMES...: print what baftd, its build and its test runner need, and these extras or packages.
requirements() {
    .venv/bin/python - "$@" <<'PYTHON'
import sys, tomllib
with open("pyproject.toml", "rb") as file:
    config = tomllib.load(file)
wanted = [*config["build-system"]["requires"], *config["project"]["dependencies"]]
for name in ("hypothesis", "pytest", "pytest-timeout", *sys.argv[1:]):
    wanted += config["project"]["optional-dependencies"].get(name, [name])
print(*wanted, sep="\n")
PYTHON
}

# install_requirements TARGET REQUIREMENTS PIP...: run this pip command on REQUIREMENTS, unless TARGET has them.
# A failure is an error: users who have this interpreter could not install baftd either.
install_requirements() {
    local target=$1 wanted=$2 inputs
    inputs=$(cat - scripts/constraints.txt <<<"$wanted" | cksum)
    if [ "$(cat "$target/.installed" 2>/dev/null)" = "$inputs" ]; then
        return
    fi
    say "installing packages into $target"
    "${@:3}" -qq --disable-pip-version-check --progress-bar off --constraint scripts/constraints.txt \
        --requirement /dev/stdin <<<"$wanted" || die "pip could not install the packages of $target: see above"
    printf '%s\n' "$inputs" >"$target/.installed"
}

# prepare_python VERSION NAMES...: create the environment .venv/tools/python-VERSION with these extras or packages.
prepare_python() {
    local version=$1 interpreter=python$1 target
    target=$(realpath .venv)/tools/python-$version
    if [ ! -x "$target/bin/pip" ]; then
        if ! "$interpreter" -c 'import ensurepip' 2>/dev/null || ! python=$interpreter can_build; then
            interpreter=$target/interpreter/bin/python
            if [ ! -x "$interpreter" ] && ! { command -v micromamba >/dev/null 2>&1 &&
                quietly micromamba create -y -p "$target/interpreter" -c conda-forge "python=$version"; }; then
                say "missing: python$version with venv and headers, or micromamba to fetch it; its tests will be skipped"
                return
            fi
        fi
        "$interpreter" -m venv "$target"
    fi
    install_requirements "$target" "$(requirements "${@:2}")" "$target/bin/python" -m pip install
}

# unpack_debian ARCHITECTURE ROOT PACKAGES...: unpack Debian's packages and their dependencies into ROOT.
# apt gets a state of its own, so the host's architectures and package lists stay as they are.
unpack_debian() {
    local root=$2 state=$2.apt archive
    local apt=(apt-get -o "APT::Architecture=$1" -o "APT::Architectures=$1"
        -o "Dir::State=$state" -o "Dir::State::status=$state/status" -o "Dir::Cache=$state")
    mkdir -p "$state"/{lists,archives}/partial && touch "$state/status" || return 1
    quietly "${apt[@]}" update || return 1
    quietly "${apt[@]}" install --download-only --no-install-recommends -y "${@:3}" || return 1
    for archive in "$state"/archives/*.deb; do
        dpkg -x "$archive" "$root" || return 1
    done
    [ -e "$root/lib" ] || ln -s usr/lib "$root/lib"
    rm -r "$state"
}

# Create the environment .venv/tools/aarch64, whose Python runs under qemu-user with 64 KiB pages.
prepare_aarch64() {
    local tools=(qemu-user gcc-aarch64-linux-gnu libc6-dev-arm64-cross) target version
    target=$(realpath .venv)/tools/aarch64
    if ! { command -v qemu-aarch64 && command -v aarch64-linux-gnu-gcc; } >/dev/null && ! install_packages "${tools[@]}"; then
        say "missing: ${tools[*]}; the aarch64 tests will be skipped (as root: apt-get install ${tools[*]})"
        return
    fi
    if [ ! -x "$target/bin/python" ]; then
        say "unpacking an arm64 Python into $target"
        if ! unpack_debian arm64 "$target/sysroot" python3 libpython3-dev libstdc++6 libxxhash-dev; then
            say "apt-get could not fetch arm64 packages (see above); the aarch64 tests will be skipped"
            return
        fi
        mkdir -p "$target/bin"
        printf 'home = %s\ninclude-system-site-packages = false\n' "$target/sysroot/usr/bin" >"$target/pyvenv.cfg"
        # With -0, this script is sys.executable, so child processes are emulated too and need no binfmt_misc entry.
        # The CPU is an ARMv8.2, like the Kunpeng 920 of Ascend servers.
        cat >"$target/bin/python" <<'SCRIPT'
#!/bin/sh
root=${0%/bin/python}/sysroot
exec qemu-aarch64 -cpu neoverse-n1 -p 65536 -L "$root" -0 "$0" "$root/usr/bin/python3" "$@"
SCRIPT
        chmod +x "$target/bin/python"
    fi
    if [ "$("$target/bin/python" -c 'import mmap; print(mmap.PAGESIZE)')" != 65536 ]; then
        rm -f "$target/.installed"
        say "this qemu-aarch64 cannot emulate 64 KiB pages (7.2 can); the aarch64 tests will be skipped"
        return
    fi
    version=$("$target/bin/python" -c 'import sys; print(*sys.version_info[:2], sep=".")')
    # pip evaluates markers for the host, and so misses that redis needs async-timeout before Python 3.11.3.
    install_requirements "$target" "$(requirements async-timeout)" \
        .venv/bin/python -m pip install --upgrade --only-binary :all: \
        --python-version "$version" --platform=manylinux{2014,_2_28}_aarch64 --target "$target/lib/python$version/site-packages"
}

prepare_platforms() {
    prepare_python 3.10 mindspore transformers torchdata
    prepare_python 3.14 transformers torchdata
    prepare_python 3.15 safetensors
    prepare_aarch64
}
