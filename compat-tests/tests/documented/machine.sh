#!/bin/sh
# Boots a copy of this machine with systemd, and ends when that does. The copy has its own processes, devices and control
# groups, and a network of one interface with 127.0.0.1 and 10.0.0.1. Its changes are in memory, except those in TARGET.
#
# Usage: machine.sh DIR REPOSITORY TARGET     DIR: empty; TARGET: cargo's, which becomes REPOSITORY/target
#
# If DIR is a mount point, the changes stay there, and the next boot finds them. NETWORK=/run/netns/NAME gives the copy that
# network instead of its own.
set -eu
if [ $$ != 1 ]; then
    group=$(findmnt -n -t cgroup2 -o TARGET | head -1)$(sed -n 's/^0:://p' /proc/self/cgroup)/dq-manual-$$
    mkdir "$group"
    set -- unshare --mount --pid --uts --ipc --cgroup --kill-child sh "$0" "$@"
    if [ -n "${NETWORK:-}" ]; then set -- nsenter "--net=$NETWORK" "$@"; else set -- unshare --net "$@"; fi
    sh -c 'echo $$ >"$0/cgroup.procs" && exec "$@"' "$group" "$@" &
    # An interrupted test leaves no copy behind.
    trap 'kill -KILL $! || true' INT TERM
    wait $! || true
    while grep -q 'populated 1' "$group/cgroup.events"; do sleep 0.1; done
    find "$group" -depth -type d -delete
    exit
fi

dir=$1 repository=$2 target=$3 root=$1/root
overlay() { # name, original, place
    mkdir -p "$dir/$1" "$dir/$1.work" "$3"
    mount -t overlay -o "lowerdir=$2,upperdir=$dir/$1,workdir=$dir/$1.work" overlay "$3"
}
memory() {
    mkdir -p "$root$1"
    mount -t tmpfs -o mode=755 tmpfs "$root$1"
}
mountpoint -q "$dir" || mount -t tmpfs tmpfs "$dir"
overlay system / "$root"
# None of the original's services starts: some would delete old files, or set the clock.
[ -e "$dir/booted" ] || rm -rf "$root"/etc/systemd/system/* "$root"/lib/systemd/system/*.wants "$root"/lib/systemd/system-generators
touch "$dir/booted"
printf '[Unit]\nWants=multi-user.target systemd-journald.service\n' >"$root/etc/systemd/system/default.target"
# Images for containers forbid packages to start services.
rm -f "$root/usr/sbin/policy-rc.d"
# Each installation would index all manual pages again.
rm -f "$root/var/lib/man-db/auto-update"

memory /tmp
chmod 1777 "$root/tmp"
overlay repository "$repository" "$root$repository"
mkdir -p "$root$repository/target"
mount --bind "$target" "$root$repository/target"

memory /run
memory /dev
for device in null zero full random urandom tty; do cp -a "/dev/$device" "$root/dev"; done
mknod -m 666 "$root/dev/fuse" c 10 229
mkdir "$root/dev/pts"
mount -t devpts -o newinstance,ptmxmode=666 devpts "$root/dev/pts"
ln -s pts/ptmx "$root/dev/ptmx"
mount -t proc proc "$root/proc"
mount --bind -o ro "$root/proc/sys" "$root/proc/sys"
mount -t sysfs -o ro sysfs "$root/sys"
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
ip link set lo up
[ -n "${NETWORK:-}" ] || ip address add 10.0.0.1/32 dev lo

cd "$root"
pivot_root . mnt
umount --lazy /mnt
exec env -i container=other /lib/systemd/systemd
