# Sets up the emulated machine and runs the agent. As process 1, this shell also reaps orphans.
# shellcheck shell=dash
set -e
[ $$ = 1 ]
export PATH=/usr/sbin:/usr/bin:/sbin:/bin:/applets LANG=C.UTF-8 HOME=/tmp OMP_NUM_THREADS=1
export PYTHONPATH=/checkout:/checkout/clients

busybox mkdir -p /applets /dev /proc /run /sys /tmp
busybox mount -t proc proc /proc
busybox --install -s /applets
mount -t sysfs sysfs /sys
mount -t devtmpfs devices /dev
mount -t tmpfs -o mode=755 tmpfs /run
mkdir /dev/shm
mount -t tmpfs -o size=4G tmpfs /dev/shm # larger than the memory, so never the tightest limit
chmod 1777 /tmp
ln -s /proc/mounts /etc/mtab

cat >/etc/passwd <<END
root:x:0:0::/tmp:/bin/sh
_rpc:x:100:65534::/:/bin/false
statd:x:101:65534::/:/bin/false
user:x:1000:1000::/tmp:/bin/sh
END
hostname machine
echo '127.0.0.1 localhost machine' >/etc/hosts
ip link set lo up

python3 -m tests.machine.guest.agent /dev/vport*
echo 'the agent has ended'
