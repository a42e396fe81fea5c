# Installs system packages and .venv. Sourced from the repository root by scripts/test.sh and scripts/quickstart.sh.
# shellcheck shell=bash

say() { printf '== %s\n' "$*"; }

die() { printf 'error: %s\n' "$*" >&2; exit 1; }

# Set $python to a Python of version 3.10 or later.
find_python() {
    local candidate
    for candidate in "${PYTHON:-}" python3 python3.13 python3.12 python3.11 python3.10; do
        if [ -n "$candidate" ] && command -v "$candidate" >/dev/null 2>&1 &&
            "$candidate" -c 'import sys; sys.exit(sys.version_info < (3, 10))' 2>/dev/null; then
            python=$candidate
            return 0
        fi
    done
    return 1
}

# Succeed if C extensions can be built for $python: needs a compiler, libc headers and Python headers.
can_build() {
    printf '#include <Python.h>\n' |
        "${CC:-cc}" -I"$("$python" -c 'import sysconfig; print(sysconfig.get_paths()["include"])')" -E - >/dev/null 2>&1
}

has_xxhash() { printf '#include <xxhash.h>\n' | "${CC:-cc}" -E - >/dev/null 2>&1; }

# Run a command and show its output only if it fails.
quietly() {
    local output
    output=$("$@" 2>&1) || { printf '%s\n' "$output" >&2 && return 1; }
}

# install_packages NAMES...: install Debian packages. Return 1 if not root or apt-get is missing.
install_packages() {
    [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null 2>&1 || return 1
    say "installing $*"
    quietly apt-get update || die "apt-get update failed: check the network connection"
    DEBIAN_FRONTEND=noninteractive quietly apt-get install --no-install-recommends -y "$@" ||
        die "apt-get could not install $*"
}

# Install the Debian packages that the build needs. Without root, list the missing ones.
prepare_system() {
    local missing=() needs_python=""
    if ! find_python; then
        needs_python=yes
        missing+=(python3 python3-venv python3-dev)
    elif [ ! -x .venv/bin/python ] && ! "$python" -c 'import ensurepip, venv' >/dev/null 2>&1; then
        needs_python=yes
        missing+=(python3-venv)
    fi
    command -v "${CC:-cc}" >/dev/null 2>&1 || missing+=(gcc libc6-dev)
    if [ -n "${python:-}" ] && ! can_build; then
        missing+=(libc6-dev python3-dev)
    fi
    has_xxhash || missing+=(libxxhash-dev)
    if [ ${#missing[@]} -gt 0 ] && ! install_packages "${missing[@]}"; then
        if [ -n "$needs_python" ]; then
            die "missing: ${missing[*]}. As root: apt-get install ${missing[*]}"
        fi
        say "missing: ${missing[*]}; continuing with a slower copy engine (as root: apt-get install ${missing[*]})"
    fi
    find_python || die "Python 3.10 or later was not found; set PYTHON=/path/to/python3"
}

# Compile the packages of .venv on all cores. pip would use one, and spend half of its time on files that are rarely
# imported. Like pip, ignore the files that a package ships for other versions of Python.
compile_packages() {
    .venv/bin/python -W ignore -m compileall -qq -j 0 \
        -x 'site-packages/(.*/tests?|transformers/models|moto|selenium)/' .venv/lib || true
}

# prepare_venv [EXTRAS]: install baftd (editable) and these extras into .venv, pinned by scripts/constraints.txt.
# pip's configuration and variables apply; for example, PIP_EXTRA_INDEX_URL can select a smaller, CPU-only torch.
prepare_venv() {
    local extras=${1:-} stamp=.venv/.baftd-prepared inputs had_extras="" had_inputs="" extra
    if [ ! -x .venv/bin/python ]; then
        say "creating the virtual environment .venv ($("$python" --version 2>&1))"
        "$python" -m venv .venv
    fi
    # Fingerprint everything that affects the installation, including whether a compiler is available.
    inputs=$(cat pyproject.toml scripts/constraints.txt {baftd,clients/baft_client}/csrc/*.[ch] | cksum)
    can_build && inputs+=" compiler" && has_xxhash && inputs+=" xxhash"
    if [ -e "$stamp" ]; then
        { read -r had_extras && read -r had_inputs; } <"$stamp" || true
    fi
    # Keep the extras that earlier runs installed.
    for extra in ${had_extras//,/ }; do
        [[ ",$extras," == *",$extra,"* ]] || extras+="${extras:+,}$extra"
    done
    for extra in ${extras//,/ }; do
        [[ ",$had_extras," == *",$extra,"* ]] || had_inputs="" # a new extra forces a reinstall
    done
    if [ "$had_inputs" != "$inputs" ] || ! .venv/bin/python -c 'import baft_client' 2>/dev/null; then
        local wanted="${extras:+[$extras]}"
        say "installing baftd$wanted and its dependencies into .venv (the first run takes a few minutes)"
        .venv/bin/python -m pip install -qq --disable-pip-version-check --progress-bar off --no-compile \
            --constraint scripts/constraints.txt --editable ".$wanted" ||
            die "pip could not install baftd$wanted: see above"
        compile_packages
        printf '%s\n' "$extras" "$inputs" >"$stamp"
        .venv/bin/python -c 'import baft_client._engine' 2>/dev/null ||
            say "the native copy engine was not built (compiler or headers missing); using the Python fallback"
    fi
}

# Install the C++ compiler for the simulated PyTorch device and MindSpore's launch callback.
prepare_devices() {
    command -v "${CXX:-g++}" >/dev/null 2>&1 || install_packages g++ ||
        say "missing: g++; the accelerator tests will fail (as root: apt-get install g++)"
}

# Install what simulated clusters need: a Redis server and network namespace tools. Call after prepare_venv.
# Debian's redis-server package would start a service, now and at every boot. redis-tools ships the same binary as
# redis-check-rdb, which acts as the server when run through a link named redis-server.
prepare_cluster() {
    local missing=() program=/usr/bin/redis-check-rdb
    has_redis || [ -x "$program" ] || missing+=(redis-tools)
    if [ "$(id -u)" = 0 ]; then # only root can create network namespaces
        command -v ip >/dev/null 2>&1 || missing+=(iproute2)
        command -v nft >/dev/null 2>&1 || missing+=(nftables)
    fi
    if [ ${#missing[@]} -gt 0 ] && ! install_packages "${missing[@]}"; then
        say "missing: ${missing[*]}; multi-node runs will be skipped (as root: apt-get install ${missing[*]})"
    fi
    has_redis || [ ! -x "$program" ] || ln -sf "$program" .venv/bin/redis-server
}

has_redis() {
    [ -x .venv/bin/redis-server ] || command -v redis-server >/dev/null 2>&1 || command -v valkey-server >/dev/null 2>&1
}

# Unpack Debian's Prometheus and promtool into .venv/tools for the tests of the alert rules. Installing the package would
# start a service. Call after prepare_venv.
prepare_prometheus() {
    local target=.venv/tools/prometheus packages=(prometheus) archive
    if [ -x "$target/usr/bin/promtool" ] || { command -v prometheus && command -v promtool; } >/dev/null 2>&1; then
        return
    fi
    if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null 2>&1; then
        say "missing: prometheus and promtool; the tests of the alert rules will be skipped"
        return
    fi
    say "unpacking prometheus into $target"
    quietly apt-get update || die "apt-get update failed: check the network connection"
    if apt-cache show promtool 2>/dev/null | grep '^Package:' >/dev/null; then # a separate package after Debian 12
        packages+=(promtool)
    fi
    mkdir -p "$target"
    (cd "$target" && quietly apt-get download "${packages[@]}") || die "apt-get could not download ${packages[*]}"
    for archive in "$target"/*.deb; do
        dpkg -x "$archive" "$target"
        rm "$archive"
    done
}

# Install Chromium and its driver, for the test of the web page. Neither has a service.
prepare_browser() {
    command -v chromedriver >/dev/null 2>&1 || install_packages chromium chromium-driver ||
        say "missing: chromium chromium-driver; the browser test will be skipped (as root: apt-get install both)"
}

# Install the shells whose completion is tested, and the linter for the deployment scripts.
prepare_shells() {
    local missing=() program
    for program in zsh fish shellcheck; do
        command -v "$program" >/dev/null 2>&1 || missing+=("$program")
    done
    if [ ${#missing[@]} -gt 0 ] && ! install_packages "${missing[@]}"; then
        say "missing: ${missing[*]}; their tests will be skipped (as root: apt-get install ${missing[*]})"
    fi
}

# Install MindSpore (800 MB) if it has a wheel for this platform. Without it, its tests are skipped with a message.
prepare_mindspore() {
    local stamp=.venv/.mindspore-prepared inputs
    inputs=$(cksum <scripts/constraints.txt)
    if [ "$(cat "$stamp" 2>/dev/null)" = "$inputs" ]; then
        return
    fi
    say "installing MindSpore into .venv"
    if .venv/bin/python -m pip install -qq --disable-pip-version-check --progress-bar off --no-compile \
        --constraint scripts/constraints.txt mindspore "numpy<2"; then
        compile_packages
        printf '%s\n' "$inputs" >"$stamp"
    else
        say "MindSpore could not be installed (see above): its tests are skipped"
    fi
}

# prepare_frameworks LISTS...: install each list NAME.txt into .venv/site-packages/NAME, without dependencies. Tests put
# that directory first on the path. These frameworks conflict with .venv, or change how other libraries behave.
# Outside a directory named site-packages, the adapters would treat them as part of the training script.
prepare_frameworks() {
    local list name target
    for list in "$@"; do
        name=$(basename "$list" .txt)
        target=.venv/site-packages/$name
        if cmp -s "$list" "$target/.installed"; then
            continue
        fi
        say "installing $name into $target"
        rm -rf "$target"
        if DS_BUILD_OPS=0 .venv/bin/python -m pip install -qq --disable-pip-version-check --progress-bar off --no-compile \
            --no-deps --target "$target" --requirement "$list"; then
            cp "$list" "$target/.installed"
        elif [ -n "${CI:-}" ]; then
            die "pip could not install $list: see above"
        else
            say "$name could not be installed (see above): its tests are skipped"
        fi
    done
}
