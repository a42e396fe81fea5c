#!/bin/busybox sh
# The first process of the emulated machine, in its initial RAM disk: mount the disks, and run boot.sh.
# shellcheck shell=dash
set -e
[ $$ = 1 ]
busybox mkdir -p /dev /disk
busybox mount -t devtmpfs devices /dev
busybox modprobe -a virtio_pci virtio_blk virtio_console crc32c_generic ext4
busybox mount -t ext4 -o noatime,noinit_itable /dev/vda /disk
busybox mkdir /disk/checkout
busybox mount -t ext4 -o noatime,noinit_itable /dev/vdb /disk/checkout
exec busybox switch_root /disk /bin/dash /checkout/tests/machine/guest/boot.sh
