#!/usr/bin/env bash
# Runs jobs for the machine type pc-1 on an emulated host that sees this machine's files, read-only:
#
#   run.sh OUT VMM CHECK JOB...   ->  OUT/console.log, OUT/run/JOB/*.{log,png}
#
# LONGEST is the time limit of one job, in seconds.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")
out=$(readlink -f "$1")
vmm=$(readlink -f "$2")
check=$(readlink -f "$3")
shift 3
longest=${LONGEST:-1200}
PATH=$PATH:/usr/sbin:/sbin
. "$here/prepare"

prepare_jobs() {
    mkdir -p "$out/run/bin"
    strip -S -o "$out/run/bin/bellwether-vmm" "$vmm"
    cp "$here/common" "$out/run/"
    for name; do
        rm -rf "${out:?}/run/$name"
        mkdir -p "$out/run/$name/files"
        cp "$here/jobs/$name" "$out/run/$name/job"
        (cd "$out/run/$name/files" && prepare() { :; } && . ../job && prepare)
    done
}

# Reads the screenshots that jobs hand out, because that would take the emulated host too long.
read_screenshots() {
    while sleep 0.2; do
        [ -e "$out/run/read.png" ] || continue
        OMP_THREAD_LIMIT=1 "$here/read-screen" "$out/run/read.png" >"$out/run/read.new" || true
        rm "$out/run/read.png"
        mv "$out/run/read.new" "$out/run/read.txt"
    done
}

prepare_jobs "$@"
cd "$out"
make_initrd amd64 host.initrd kvm-amd bridge tun virtio_pci virtio-rng 9p 9pnet_virtio <"$here/host-init"
rm -f run/read.*
read_screenshots &
trap 'kill $!' EXIT
jobs=$(IFS=, && echo "$*")
# The emulated AMD-V does not intercept XSETBV, and is unreliable with several processors.
"$here/../run-host" console.log $((longest * $# + 120)) \
    -accel tcg,tb-size=512 -cpu max,+svm,+npt,-xsave,-avx,-avx2,-erms -machine q35,usb=off,vmport=off -m 3072 -smp 1 \
    -virtfs local,path=/,mount_tag=root,security_model=none,readonly=on,multidevs=remap \
    -virtfs local,path=run,mount_tag=run,security_model=none \
    -kernel "$(kernel_of amd64)" -initrd host.initrd \
    -append "console=ttyS0 quiet panic=-1 mitigations=off norandmaps init_on_alloc=0 tsc=reliable no_timer_check longest=$longest jobs=$jobs"
