#!/bin/sh
# A small Ceph cluster for tests, from Debian's ceph-mon, ceph-osd, ceph-mds and ceph-common.
# Its data is in memory. Run it in a network namespace that has ADDRESS.
#
#   cluster.sh up DIR ADDRESS [OSDS [MDSS]]   start one monitor, the OSDs (1) and the MDSs (1)
#   cluster.sh start DIR DAEMON               start a daemon again, such as osd.1 or mds.m0
#   cluster.sh down DIR                       kill all daemons
#
# The file system is `bellwether`. DIR/ceph.conf is for every client, and DIR/DAEMON.pid has a daemon's
# PID. The user `bellwether`, in DIR/ceph.client.bellwether.keyring, has the permissions that
# docs/howto/ceph.md gives it. OSD_BYTES in the environment is the size of each OSD (2 GiB).
set -eu

usage() {
    sed -n 's/^#   //p' "$0" >&2
    exit 2
}

[ $# -ge 2 ] || usage
verb=$1
dir=$(realpath -m "$2")
export CEPH_CONF="$dir/ceph.conf"

start() {
    "ceph-${1%%.*}" --id "${1#*.}" --pid-file "$dir/$1.pid" </dev/null >>"$dir/$1.out" 2>&1
}

write_settings() {
    cat >"$CEPH_CONF" <<END
[global]
fsid = $fsid
mon host = [v2:$address:3300,v1:$address:6789]
public addr = $address
keyring = $dir/ceph.\$name.keyring
run dir = $dir
crash dir = $dir
log file = $dir/\$name.log
mon cluster log file = $dir/cluster.log
mon data = $dir/\$name
osd data = $dir/\$name
mds data = $dir/\$name
mon data avail crit = 1
auth allow insecure global id reclaim = false
osd objectstore = memstore
memstore device bytes = ${OSD_BYTES:-2147483648}
osd crush chooseleaf type = 0
osd crush update on start = false
osd class update on start = false
osd pool default size = $((osds < 3 ? osds : 3))
osd pool default pg autoscale mode = off

[client]
public addr =
admin socket =
log file =
END
}

# Makes the key of $1 with the permissions that follow, for the monitor to start with.
add_key() {
    name=$1
    shift
    ceph-authtool --create-keyring "$dir/ceph.$name.keyring" --gen-key --name "$name" "$@" >/dev/null
    cat "$dir/ceph.$name.keyring" >>"$dir/all.keyring"
}

write_keys() {
    add_key mon. --cap mon 'allow *'
    add_key client.admin --cap mon 'allow *' --cap osd 'allow *' --cap mds 'allow *'
    add_key client.bellwether --cap mds 'allow * fsname=bellwether' \
        --cap mon 'allow r fsname=bellwether, allow command "osd blocklist" with blocklistop=add' \
        --cap osd 'allow rw tag cephfs data=bellwether'
    for n in $(seq 0 $((osds - 1))); do
        add_key "osd.$n" --cap mon 'allow profile osd' --cap osd 'allow *'
    done
    for n in $(seq 0 $((mdss - 1))); do
        add_key "mds.m$n" --cap mon 'allow profile mds' --cap osd 'allow *' --cap mds 'allow'
    done
}

up() {
    mkdir -p "$dir"
    [ ! -e "$CEPH_CONF" ] || { echo "$dir already has a cluster; use an empty directory" >&2; exit 1; }
    fsid=$(cat /proc/sys/kernel/random/uuid)
    write_settings
    write_keys
    monmaptool --create --fsid "$fsid" --addv a "[v2:$address:3300,v1:$address:6789]" "$dir/monmap" >/dev/null
    ceph-mon --mkfs --id a --monmap "$dir/monmap" --keyring "$dir/all.keyring"
    start mon.a
    for n in $(seq 0 $((osds - 1))); do
        uuid=$(cat /proc/sys/kernel/random/uuid)
        ceph osd create "$uuid" "$n" >/dev/null
        ceph osd crush add "osd.$n" 1 root=default
        mkdir "$dir/osd.$n"
        ceph-osd --mkfs --id "$n" --osd-uuid "$uuid"
        start "osd.$n"
    done
    ceph config set mon mon_osd_blocklist_default_expire 315360000
    ceph osd pool create metadata 8
    ceph osd pool create data 8
    ceph fs new bellwether metadata data
    for n in $(seq 0 $((mdss - 1))); do
        mkdir "$dir/mds.m$n"
        start "mds.m$n"
    done
    for _ in $(seq 120); do
        if ceph mds stat | grep -q up:active; then return; fi
        sleep 0.5
    done
    echo "no MDS became active; see the logs in $dir" >&2
    exit 1
}

down() {
    for file in "$dir"/*.pid; do
        # The file of a daemon that was killed may name another process by now.
        if pid=$(cat "$file" 2>/dev/null) && grep -qsF "$file" "/proc/$pid/cmdline"; then
            kill -KILL "$pid"
        fi
        rm -f "$file"
    done
}

case $verb in
up)
    [ $# -ge 3 ] || usage
    address=$3 osds=${4:-1} mdss=${5:-1}
    up
    ;;
start)
    [ $# -eq 3 ] || usage
    start "$3"
    ;;
down) down ;;
*) usage ;;
esac
