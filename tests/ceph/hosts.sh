#!/usr/bin/env bash
# Hosts in namespaces, for managed Ceph. It needs root and KVM. Host N has the addresses 10.81.0.N (`management`) and 10.82.0.N
# (`storage`), and the loop devices /dev/sdb and /dev/sdc. It sees no other disk. DIR/N is its /srv.
#
#   hosts.sh DIR boot N              power a host on, and start Bellwether if it is set up in /srv/bw
#   hosts.sh DIR on N COMMAND...     run a command on it, with the caller's PATH
#   hosts.sh DIR cut N NETWORK...    drop its frames
#   hosts.sh DIR heal N NETWORK...
#   hosts.sh DIR freeze N            cut both networks, and stop its processes
#   hosts.sh DIR thaw N
#   hosts.sh DIR off N               cut both networks, and then kill it, so that no connection is reset
#   hosts.sh DIR crash N             kill its agent and controller, and start them again
#   hosts.sh DIR break N sdb|sdc     make a disk fail
#   hosts.sh DIR down                end everything
#
# The hosts end with the process OWNER_PID, if that is set.
# AGENT_SETTINGS in the environment is added to a new host's agent.toml.
set -euo pipefail
self=$(readlink -f "$0")
[ $# -ge 2 ] || { sed -n 's/^#   //p' "$self" >&2; exit 2; }
dir=$(realpath -m "$1") verb=$2 n=${3:-}
shift $(($# < 3 ? $# : 3))
PATH=$PATH:/usr/sbin

# The first process of a host or of the switch, if it runs.
pid_of() {
    local pid
    pid=$(cat "$dir/$1.pid" 2>/dev/null) && grep -qsF "$dir" "/proc/$pid/cmdline" && echo "$pid"
}

on() {
    local pid
    pid=$(pid_of "$1") || { echo "host $1 is off" >&2; return 1; }
    shift
    nsenter --target "$pid" --net --mount --pid --uts env -u XDG_CONFIG_HOME HOME=/srv "$@"
}

start() {
    rm -f "$dir/$1.pid"
    setsid unshare --net --mount --pid --uts --fork "$self" "$dir" init "$1" </dev/null >>"$dir/$1.out" 2>&1 &
    until pid_of "$1" >/dev/null; do
        kill -0 $! || { cat "$dir/$1.out" >&2; exit 1; }
        sleep 0.05
    done
}

# The loop devices are released when the host's last process ends.
make_devices() {
    local dev=/run/dev loop held
    mkdir -p $dev/shm
    for name in null zero random urandom fuse kvm userfaultfd net fd stdin stdout stderr; do
        [ ! -e /dev/$name ] || cp -a /dev/$name $dev/
    done
    for disk in sdb sdc; do
        [ -e "$dir/$n.$disk" ] || truncate --size 6G "$dir/$n.$disk"
        [ -s "$dir/$n.$disk" ] || continue
        loop=$(losetup --find --show "$dir/$n.$disk")
        exec {held}<"$loop"
        losetup --detach "$loop"
        cp -a "$loop" $dev/
        ln -s "$loop" $dev/$disk
    done
    mount --bind $dev /dev
}

write_settings() {
    mkdir -p -m 755 "$dir/$n" "$dir/$n/bw"
    {
        printf '%s\n' 'runtime_dir = "/srv/bw/run"' 'manage_networks = false' 'vcpu_overcommit = 16' "${AGENT_SETTINGS:-}"
        echo 'reboot_command = ["/usr/bin/touch", "/srv/reboot"]'
    } >"$dir/$n/bw/agent.toml"
}

init() {
    local pid
    read -r pid _ </proc/self/stat
    mount -t proc proc /proc
    ip link set lo up
    if [ "$n" = switch ]; then
        for network in management storage; do ip link add $network up type bridge; done
    else
        [ -e "$dir/$n" ] || write_settings
        hostname "n$n"
        mount -t tmpfs -o mode=755 tmpfs /run
        cat /proc/sys/kernel/random/uuid >/run/boot_id
        mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
        mount --bind "$dir/$n" /srv
        make_devices
    fi
    echo "$pid" >"$dir/$n.pid"
    while :; do sleep 1000 || :; done
}

plug() {
    local switch
    switch=$(pid_of switch)
    on switch ip link delete "$1$n" 2>/dev/null || :
    nsenter --target "$switch" --net ip link add "$1$n" master "$1" up type veth \
        peer name "$1" address "02:00:00:00:$2:0$n" netns "$(pid_of "$n")"
    on "$n" sh -c "ip address add 10.$2.0.$n/24 dev $1 && ip link set $1 up"
}

cut() { for network; do on switch ip link set "$network$n" nomaster; done; }
heal() { for network; do on switch ip link set "$network$n" master "$network"; done; }

end() {
    local pid
    pid=$(pid_of "$1") || return 0
    kill -KILL "$pid"
    while [ -e "/proc/$pid" ]; do sleep 0.05; done
}

start_bellwether() {
    [ "$n" = 1 ] && again=setup || again=join
    on "$n" setsid -f bell $again --dir /srv/bw --timeout 10m </dev/null >>"$dir/$n.out" 2>&1
}

crash() {
    local pid
    for pid in $(on "$n" pgrep --full '^[^ ]*bellwether-(agent|controller) run'); do
        on "$n" sh -c "kill -KILL $pid; tail --pid $pid --follow --sleep-interval 0.05 /dev/null"
    done
}

case $verb in
init) init ;;
reap) tail --pid "$OWNER_PID" --follow /dev/null && exec "$self" "$dir" down ;;
boot)
    ! pid_of "$n" >/dev/null || { echo "host $n is on" >&2; exit 1; }
    mkdir -p "$dir"
    if ! pid_of switch >/dev/null; then
        start switch
        [ -z "${OWNER_PID:-}" ] || setsid -f "$self" "$dir" reap </dev/null >/dev/null 2>&1
    fi
    start "$n"
    plug management 81
    plug storage 82
    [ ! -e "$dir/$n/bw/agent" ] || start_bellwether
    ;;
on) on "$n" "$@" ;;
cut | heal) $verb "$@" ;;
freeze) cut management storage && on "$n" sh -c 'kill -STOP -1' ;;
thaw) on "$n" sh -c 'kill -CONT -1' && heal management storage ;;
off) cut management storage && end "$n" && rm -rf "$dir/$n/bw/run" ;;
crash) crash && start_bellwether ;;
break) truncate --size 0 "$dir/$n.$1" && on "$n" losetup --set-capacity "/dev/$1" ;;
down) for file in "$dir"/*.pid; do end "$(basename "$file" .pid)"; done ;;
*) exec "$self" ;;
esac
