#!/usr/bin/env bash
# Process 1 of a test machine: boot.sh NAME DIR CONTROLLERS...
#
# It runs in new namespaces, and gives the machine private copies of all that podman, containerd and the kubelet write to.
set -euo pipefail
name=$1 disk=$2
hostname "$name"
ip link set lo up

# These mounts show only the machine's own network devices and control groups.
umount --recursive /sys
mount -t sysfs -o ro sysfs /sys
for dir in /run /dev/shm /sys/fs/cgroup; do mount -t tmpfs tmpfs "$dir"; done
for controllers in "${@:3}"; do
    dir=/sys/fs/cgroup/${controllers#name=}
    mkdir "$dir"
    case $controllers in
        unified) mount -t cgroup2 cgroup2 "$dir" ;;
        name=*) mount -t cgroup -o "none,$controllers" cgroup "$dir" ;;
        *) mount -t cgroup -o "$controllers" cgroup "$dir" ;;
    esac
done

# Only the settings under net belong to a namespace. The others become read-only, and those that the kubelet insists on are replaced
# by ordinary files, which already have the values that it wants.
for dir in /proc/sys/{fs,kernel,vm}; do mount --bind -o ro "$dir" "$dir"; done
pretend() {
    echo "$2" >"/run/${1##*/}"
    mount --bind "/run/${1##*/}" "/proc/sys/$1"
}
pretend vm/overcommit_memory 1
pretend kernel/panic 10
pretend kernel/panic_on_oops 1
mount --bind /dev/null /dev/kmsg
echo 1 >/proc/sys/net/ipv4/ip_forward

for dir in /opt /var/lib /var/log /var/tmp; do
    mkdir -p "$disk$dir"
    mount --bind "$disk$dir" "$dir"
done
mkdir -p "$disk"/{etc,overlay}
mount -t overlay -o "lowerdir=/etc,upperdir=$disk/etc,workdir=$disk/overlay" overlay /etc
rm -rf /etc/{cni,hosts,resolv.conf}
echo "nameserver 127.0.0.1" >/etc/resolv.conf
echo "127.0.0.1 localhost $name" >/etc/hosts

mount --make-rshared /
touch "$disk/booted"
exec catatonit -P
