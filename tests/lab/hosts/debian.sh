#!/usr/bin/env bash
# Makes the lab's Debian guest as a qcow2 image, the format of cloud images, and prints its path:
#
#   debian.sh OUT    ->  OUT/debian-HASH.qcow2
#
# It is the disk of tests/linux/disk.sh with the files of debian/ added, and is kept until one of those changes.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")
out=$(readlink -f "$1")
disk=../../linux/disk.sh
cd "$here"
hash=$(find debian.sh "$disk" debian ! -type d | LC_ALL=C sort | xargs sha256sum | sha256sum | cut -c1-16)
image=$out/debian-$hash.qcow2

if [ ! -f "$image" ]; then
    echo "making a disk image of Debian; this takes minutes, once" >&2
    work=$(mktemp -d "$out/debian.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    # Without root, disk.sh works there under another user id.
    chmod 755 "$work"
    "$disk" "$work" debian >&2
    # Not compressed: that takes minutes to unpack on an emulated host.
    qemu-img convert -f raw -O qcow2 "$work/debian.raw" "$work/debian.qcow2"
    rm -f "$out"/debian-*.qcow2
    mv "$work/debian.qcow2" "$image"
fi
echo "$image"
