#!/usr/bin/env bash
# Makes the image of one of the lab's Debian guests, or of its libvirt host, and prints its path:
#
#   debian.sh OUT workload|uefi|lean|static|cloud|database|libvirt    ->  OUT/VARIANT-HASH.FORMAT
#
# It is the disk of tests/linux/disk.sh with the files of debian/common and debian/VARIANT added, and is kept until
# one of those changes.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")
out=$(readlink -f "$1") variant=$2
parts=(debian/common "debian/$variant")
case $variant in
workload) format=qcow2 packages= ;;
uefi) format=qcow2 packages=efibootmgr,mtools parts+=(debian/workload) ;;
lean) format=qcow2 packages=iproute2 parts+=(debian/workload) ;;
static) format=qcow2 packages=ifupdown,qemu-guest-agent parts=(debian/{common,workload,lean,static}) ;;
# Raw, so that the hosts need no qemu-img to import it.
cloud) format=raw packages=cloud-init,cloud-guest-utils,ifupdown,netbase,openssh-server,qemu-guest-agent,sudo ;;
database) format=raw packages=postgresql,qemu-guest-agent ;;
libvirt) format=raw parts=(debian/libvirt)
    packages=libvirt-daemon-system,libvirt-clients,qemu-system-x86,qemu-utils,guestfish,busybox ;;
*) echo "the variants are workload, uefi, lean, static, cloud, database and libvirt" >&2 && exit 2 ;;
esac
disk=../../linux/disk.sh
cd "$here"
recipe=(debian.sh "$disk" "${parts[@]}")
hash=$(find "${recipe[@]}" ! -type d | LC_ALL=C sort | xargs sha256sum | sha256sum | cut -c1-16)
image=$out/$variant-$hash.$format

# Appends an EFI system partition with GRUB in the path for removable media, and removes the BIOS boot code.
boot_by_uefi_only() {
    local esp=$work/esp sectors=$(($(stat -c %s "$1") / 512))
    grub-mkimage -O x86_64-efi -p "(,msdos1)/boot/grub" -o "$work/grub.efi" part_msdos ext2 normal linux
    mformat -C -T 8192 -h 2 -s 32 -i "$esp" ::
    mmd -i "$esp" ::EFI ::EFI/BOOT
    mcopy -i "$esp" "$work/grub.efi" ::EFI/BOOT/BOOTX64.EFI
    cat "$esp" >>"$1"
    echo "start=$sectors, size=8192, type=ef" | /sbin/sfdisk --quiet --append "$1" >&2
    dd if=/dev/zero of="$1" bs=440 count=1 conv=notrunc status=none
}

if [ ! -f "$image" ]; then
    echo "making the $variant image of Debian; this takes minutes, once" >&2
    work=$(mktemp -d "$out/debian.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    # Without root, disk.sh works there under another user id.
    chmod 755 "$work"
    mkdir "$work/files"
    cp -r "${parts[@]/%//.}" "$work/files"
    "$disk" "$work" "$work/files" "$packages" >&2
    [ "$variant" != uefi ] || boot_by_uefi_only "$work/debian.raw"
    # Not compressed: that takes minutes to unpack on an emulated host.
    qemu-img convert -f raw -O "$format" "$work/debian.raw" "$work/image"
    rm -f "$out/$variant"-*."$format"
    mv "$work/image" "$image"
fi
echo "$image"
