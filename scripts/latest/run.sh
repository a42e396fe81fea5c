#!/usr/bin/env bash
# Implements scripts/test.sh --latest: test the adapters with the newest release of each framework that installs.
#
# Each NAME.txt in this directory lists the tests for the environment .venv/latest/NAME. MindSpore has its own, because
# it would keep the other frameworks on NumPy 1. uv links their files from its cache, so each package is stored once.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/prepare.sh
. scripts/prepare.sh

root=$PWD/.venv/latest

uv() { DS_BUILD_OPS=0 "$root/uv/bin/uv" --quiet "$@"; }

# environment NAME EXTRAS PACKAGES...: create or upgrade an environment with baftd, these extras and these packages.
environment() {
    say "installing baftd[$2] without pins into .venv/latest/$1"
    [ -x "$root/$1/bin/python" ] || uv venv --python 3.12 "$root/$1"
    uv pip install --python "$root/$1" --upgrade --editable ".[$2]" "${@:3}"
    [ ! -x .venv/bin/redis-server ] || ln -sf "$PWD/.venv/bin/redis-server" "$root/$1/bin/"
    uv pip freeze --python "$root/$1" >"build/latest/$1.txt"
}

# framework ENVIRONMENT NAME PACKAGES...: install packages with their dependencies where the tests look for NAME.
# They use FBGEMM's CPU build, and the environment's PyTorch unless PACKAGES has another. torchtitan's attn-gym is
# left out, because it has only GPU kernels.
framework() {
    local target=$root/$1/site-packages/$2 excluded=(fbgemm-gpu attn-gym)
    [[ $* == *" torch=="* ]] || excluded+=(torch)
    say "installing ${*:3}"
    uv pip install --python "$root/$1" --target "$target" --upgrade "${@:3}" \
        --excludes <(printf '%s\n' "${excluded[@]}")
    uv pip freeze --python "$root/$1" --target "$target" | tee "$target/.installed" >"build/latest/$2.txt"
}

mkdir -p .venv/bin build/latest
prepare_system
prepare_cluster
prepare_devices
[ -x "$root/uv/bin/pip" ] || "$python" -m venv "$root/uv"
quietly "$root/uv/bin/pip" install --upgrade uv

environment torch dev,torch
framework torch deepspeed deepspeed
framework torch jax jax flax optax orbax-checkpoint
framework torch megatron megatron-core
framework torch quantization bitsandbytes torchao
# FBGEMM 1.N is built for PyTorch 2.(N+5), but does not declare that.
fbgemm=$(uv pip compile --python "$root/torch" --no-deps --no-header --no-annotate - <<<fbgemm-gpu-cpu)
framework torch torchrec torchrec "$fbgemm" "torch==2.$(($(cut -d. -f2 <<<"$fbgemm") + 5)).*"
# torchtitan pins these exactly. If the index lacks such a version, uv would silently choose an older torchtitan.
printf '%s\n' torch_checkpointing torch_remat >"$root/unpinned.txt"
UV_OVERRIDE=.venv/latest/unpinned.txt framework torch torchtitan 'torchtitan>=0.5'
framework torch streams --no-deps litdata mosaicml-streaming # only their sources are read
framework torch trl trl
environment mindspore mindspore hypothesis pytest pytest-timeout pytest-xdist
framework mindspore mindformers mindformers
say "build/latest lists the installed releases"
if [ "${1:-}" = --prepare ]; then
    exit 0
fi

readonly NO_TESTS=5 # pytest's status. An argument such as -k may leave one environment without tests.
status=$NO_TESTS
for name in mindspore torch; do
    mapfile -t tests < <(grep '^tests/' "scripts/latest/$name.txt")
    result=0
    "$root/$name/bin/python" -m pytest --dist loadfile --junit-xml "build/latest/$name.xml" "${tests[@]}" "$@" || result=$?
    if ((result != NO_TESTS && (status == NO_TESTS || status == 0))); then
        status=$result
    fi
done
exit "$status"
