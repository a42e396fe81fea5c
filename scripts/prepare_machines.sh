# Builds the kernels and root disks of tests/machine in .venv/tools. Sourced after scripts/prepare_platforms.sh.
# Their packages are only unpacked, so the host gets no kernel, module or service.
# shellcheck shell=bash

# install_guest_requirements ROOT CPU: install baftd's dependencies for the Python in ROOT.
install_guest_requirements() {
    local root=$1 cpu=$2 interpreter packages
    interpreter=$(readlink "$root/usr/bin/python3")
    packages=$root/usr/local/lib/$interpreter/dist-packages
    # See prepare_aarch64 for async-timeout.
    install_requirements "$packages" "$(requirements async-timeout)" \
        .venv/bin/python -m pip install --no-compile --only-binary :all: --target "$packages" \
        --python-version "${interpreter#python}" --platform=manylinux{2014,_2_28}_"$cpu"
    # If the two Pythons differ, the machine ignores this bytecode and compiles its own at each boot.
    .venv/bin/python -W ignore -m compileall -q -s "$root" -p / -x '/(tests?|_pytest|hypothesis|setuptools|lexers)/' \
        "$root/usr/lib/$interpreter" "$packages"
}

# pack_initrd ROOT STAGING: print an initial RAM disk, which has the modules that are needed to mount the root disk.
pack_initrd() {
    local root=$1 staging=$2 release module
    release=$(ls "$root/lib/modules")
    depmod --basedir "$root" "$release"
    install -D "$root/bin/busybox" "$staging/bin/busybox"
    install tests/machine/guest/init.sh "$staging/init"
    modprobe --dirname "$root" --set-version "$release" --show-depends --all \
        virtio_pci virtio_blk virtio_console crc32c_generic ext4 | sed -n 's/^insmod //p' |
        while read -r module _; do
            install -D "$module" "$staging/${module#"$root"}"
        done
    cp "$root/lib/modules/$release/modules.dep" "$staging/lib/modules/$release"
    (cd "$staging" && find . | cpio --create --format newc --quiet)
}

# decompress_kernel FILE: print the kernel in an x86 boot image, which would be slow to unpack itself under emulation.
# Other kernels are printed as they are.
decompress_kernel() {
    .venv/bin/python - "$1" <<'PYTHON'
import lzma, pathlib, sys
image = pathlib.Path(sys.argv[1]).read_bytes()
if image[0x202:0x206] == b"HdrS":
    image = lzma.LZMADecompressor().decompress(image[image.index(b"\xfd7zXZ\0") :])
sys.stdout.buffer.write(image)
PYTHON
}

# prepare_machine CPU ARCHITECTURE PACKAGES...: create .venv/tools/machine-CPU, with Python and these Debian packages.
prepare_machine() {
    local cpu=$1 architecture=$2 target root inputs
    target=$(realpath .venv)/tools/machine-$cpu
    root=$target/tree
    inputs=$(requirements | cat - scripts/{constraints.txt,prepare_machines.sh} tests/machine/guest/init.sh | cksum)
    if [ "$(cat "$target/.installed" 2>/dev/null)" = "$inputs" ]; then
        return
    fi
    say "building an emulated $cpu machine in $target"
    rm -rf "$target"
    unpack_debian "$architecture" "$root" "linux-image-$architecture" busybox-static python3 libstdc++6 "${@:3}" ||
        die "apt-get could not fetch the packages of $target: see above"
    rm -rf "$root"/lib/modules/*/kernel/{sound,drivers/{gpu,media,net/{ethernet,wireless}}} "$root"/usr/share/{doc,locale,man}
    install_guest_requirements "$root" "$cpu"
    pack_initrd "$root" "$target/staging" >"$target/initrd"
    decompress_kernel "$root"/boot/vmlinuz-* >"$target/kernel"
    quietly mkfs.ext4 -O ^has_journal -d "$root" "$target/root.img" 2G
    rm -r "$root" "$target/staging"
    printf '%s\n' "$inputs" >"$target/.installed"
}

prepare_machines() {
    local tools=(qemu-system-x86 qemu-system-arm cpio e2fsprogs kmod) PATH=$PATH:/usr/sbin:/sbin
    if [ "$(uname -m)" != x86_64 ] || ! grep -qsx VERSION_CODENAME=bookworm /etc/os-release; then
        say "the emulated machines need Debian 12 on x86-64; their tests will be skipped"
        return
    fi
    if ! hash qemu-system-{x86_64,aarch64} cpio mkfs.ext4 depmod 2>/dev/null && ! install_packages "${tools[@]}"; then
        say "missing: ${tools[*]}; tests/machine will be skipped (as root: apt-get install ${tools[*]})"
        return
    fi
    prepare_machine x86_64 amd64 dash e2fsprogs iproute2 libnuma1 mount nfs-kernel-server redis-server util-linux xfsprogs
    prepare_machine aarch64 arm64 dash
}
