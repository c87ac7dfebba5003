#!/usr/bin/env bash
# The lab's libvirt host. It runs on this machine, because a guest under nested emulation takes minutes to boot.
#
#   run.sh DIR SOCKETS ROOT LAYER GUEST    starts libvirtd, and prints `ready`
#
# DIR gets libvirt's logs. SOCKETS has this host's ports of the lab's networks. ROOT and GUEST are the images `libvirt`
# and `static` of hosts/debian.sh, and LAYER has `bell`.
#
# This is the first process of new network, mount and PID namespaces. Its root becomes ROOT, and what it writes stays in
# memory.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")
dir=$1 sockets=$2 image=$3 layer=$4 guest=$5
root=$dir/memory/root
export PATH=$PATH:/usr/sbin

make_root() {
    mkdir "$dir"/{log,memory}
    mount -t tmpfs -o mode=755 memory "$dir/memory"
    mkdir "$dir"/memory/{base,upper,work,root}
    mount -o loop,ro,offset=$((1 << 20)) "$image" "$dir/memory/base"
    (cd "$dir/memory" && mount -t overlay -o lowerdir=base,upperdir=upper,workdir=work root root)
    mount -t proc proc "$root/proc"
    mount -t sysfs sys "$root/sys"
    mount -t tmpfs -o mode=755 dev "$root/dev"
    (cd / && cp -a --parents dev/{null,zero,full,random,urandom,net/tun,fd,stdin,stdout,stderr} "$root")
    mkdir -p "$root"/{run/lab,var/lib/bellwether,machine}
    mount --bind "$sockets" "$root/run/lab"
    mount --bind "$dir/log" "$root/var/log/libvirt"
}

add_files() {
    debugfs -R "dump -p /usr/bin/bell \"$root/usr/bin/bell\"" "$layer"
    cp "$here"/{define-guest,held} "$root/usr/local/bin/"
    cp "$guest" "$root/var/lib/libvirt/images/guest.qcow2"
}

# A QEMU without a machine copies frames between a tap and the lab's switch.
join_network() {
    ip tuntap add "$1" mode tap
    ip link set "$1" up "${@:2}"
    qemu-system-x86_64 -machine none -nodefaults -no-user-config -display none \
        -netdev "tap,id=tap,ifname=$1,script=no,downscript=no" -netdev hubport,id=a,hubid=0,netdev=tap \
        -netdev "stream,id=lab,server=off,addr.type=unix,addr.path=/run/lab/libvirt.$1" \
        -netdev hubport,id=b,hubid=0,netdev=lab &
}

make_root
add_files
cd "$root"
pivot_root . machine
hash -r
umount --lazy /machine

ip link set lo up
ip link add br0 up type bridge
# tests/lab/src/libvirt.rs knows the host's number, 102.
join_network management address 52:54:00:1a:00:66
join_network guests master br0
ip address add 10.70.0.102/24 dev management

# It returns when the daemon accepts clients.
env -i PATH=/usr/sbin:/usr/bin libvirtd --daemon >&2
echo ready
wait
