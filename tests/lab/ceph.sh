#!/usr/bin/env bash
# The lab's Ceph: three monitors, three OSDs and two MDSs that run on this machine, not in emulated hosts.
#
#   ceph.sh run DIR SOCKET MAC       start them, and join the storage network at SOCKET; prints the hosts' key
#   ceph.sh kill DIR osd|mds|mon     kill an OSD, the active MDS or the leading monitor
#   ceph.sh freeze DIR               stop all daemons
#   ceph.sh thaw DIR                 let them continue
#   ceph.sh heal DIR                 thaw, start those that were killed, and wait for them
#
# `run` is the first process of new network, mount and PID namespaces, and the others enter them.
set -euo pipefail
self=$(readlink -f "$0")
cluster=$(dirname "$self")/../ceph/cluster.sh
verb=$1 dir=$2
export CEPH_CONF=$dir/ceph.conf PATH=$PATH:/usr/sbin
# hosts/init and hosts/layer/usr/bin/ceph know these.
declare -A monitors=([a]=10.71.0.101 [b]=10.71.0.102 [c]=10.71.0.103)
port=7000
daemons='mon.a mon.b mon.c osd.0 osd.1 osd.2 mds.m0 mds.m1'

# A QEMU without a machine copies frames between the tap and the lab's switch.
join_network() {
    ip link set lo up
    ip tuntap add storage mode tap
    ip link set storage address "$2" up
    for address in "${monitors[@]}"; do ip address add "$address/24" dev storage; done
    qemu-system-x86_64 -machine none -nodefaults -no-user-config -display none \
        -netdev tap,id=tap,ifname=storage,script=no,downscript=no -netdev hubport,id=a,hubid=0,netdev=tap \
        -netdev "stream,id=lab,server=off,addr.type=unix,addr.path=$1" -netdev hubport,id=b,hubid=0,netdev=lab &
}

add_monitors() {
    ceph mon getmap -o "$dir/monmap"
    for name in b c; do
        printf '\n[mon.%s]\npublic addr = %s\n' "$name" "${monitors[$name]}" >>"$CEPH_CONF"
        ceph-mon --mkfs --id "$name" --monmap "$dir/monmap" --keyring "$dir/all.keyring"
        "$cluster" start "$dir" "mon.$name"
    done
    sed -i "s/^mon host = .*/mon host = ${monitors[*]}/" "$CEPH_CONF"
}

is_whole() {
    local status
    status=$(timeout 20 ceph status) &&
        [[ $status == *'quorum a,b,c'* && $status == *'3 osds: 3 up'* && $status == *'1/1 daemons up, 1 standby'* ]]
}

await_whole() {
    until is_whole; do
        [ $SECONDS -lt 180 ] || { echo "Ceph did not recover in 180 s; its logs are in $dir" >&2; exit 1; }
        sleep 1
    done
}

# The PID of a daemon, if it runs.
pid_of() {
    local pid
    pid=$(cat "$dir/$1.pid" 2>/dev/null) && grep -qsF "$dir/$1.pid" "/proc/$pid/cmdline" && echo "$pid"
}

signal_all() {
    for daemon in $daemons; do
        if pid=$(pid_of "$daemon"); then kill "-$1" "$pid"; fi
    done
}

victim() {
    case $1 in
    # Its data is in memory. It is always the same one, so that the other two have everything.
    osd) echo osd.0 ;;
    mds) ceph mds stat | sed -n 's/.*0=\([^=]*\)=up:active.*/mds.\1/p' ;;
    mon) ceph mon stat | sed -n 's/.* leader [0-9]* \([a-z]*\),.*/mon.\1/p' ;;
    esac
}

# Runs `ceph` for a host, on one connection. It reads the number of arguments, one argument per line, and then the
# command's input up to a line with a dot. Each line of the reply begins with 1 (output), 2 (errors) or the word `exit`.
answer() {
    local count arguments status=0
    read -r count
    mapfile -t -n "$count" arguments
    { { ceph "${arguments[@]}" < <(sed -u '/^\.$/Q') | prefix 1 >&3; } 2>&1 | prefix 2; } 3>&1 || status=$?
    echo "exit $status"
}

prefix() {
    while IFS= read -r line || [ -n "$line" ]; do printf '%s %s\n' "$1" "$line"; done
}

case $verb in
run)
    {
        join_network "$3" "$4"
        # Without their common key under these names, monitors do not authenticate each other.
        for name in "${!monitors[@]}"; do ln -s ceph.mon..keyring "$dir/ceph.mon.$name.keyring"; done
        "$cluster" up "$dir" "${monitors[a]}" 3 2
        add_monitors
        await_whole
        busybox nc -ll -p $port -e "$self" answer "$dir" &
    } >&2
    ceph-authtool --print-key --name client.bellwether "$dir/ceph.client.bellwether.keyring"
    wait
    ;;
answer) answer ;;
kill)
    daemon=$(victim "$3")
    pid=$(pid_of "$daemon") || { echo "no such daemon is running: $3" >&2; exit 1; }
    kill -KILL "$pid"
    echo "$daemon"
    ;;
freeze) signal_all STOP ;;
thaw) signal_all CONT ;;
heal)
    signal_all CONT
    for daemon in $daemons; do
        pid_of "$daemon" >/dev/null || "$cluster" start "$dir" "$daemon"
    done
    await_whole
    ;;
esac
