#!/usr/bin/env bash
# Makes what a host of the lab boots from, out of Debian's packages and nothing else:
#
#   image.sh OUT SUITE    ->  OUT/vmlinux, OUT/initrd, OUT/root.ext4
#
# SUITE is bookworm, or trixie, which gets the newest kernel of its backports. SUITE+ceph adds Ceph's daemons.
#
# Needs no root, no loop device, no chroot: packages are unpacked and not configured (what their
# scripts would have done is below), and the file system is made from a directory.
# The same packages give the same bytes. Programs of ours are not in here: see layer.sh.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")
out=$(readlink -f "$1") suite=${2%+ceph} with_ceph=
[ "$suite" = "$2" ] || with_ceph=yes
work=$(mktemp -d "$out/work.XXXXXX")
trap 'rm -rf "$work"' EXIT
tree=$work/root
export SOURCE_DATE_EPOCH=1700000000 E2FSPROGS_FAKE_TIME=1700000000

words() { sed 's/#.*//' "$here/$1" | tr -s ' \n' ' '; }

unpack_packages() {
    local mirror=${LAB_MIRROR:-http://deb.debian.org/debian} packages options=() backports=()
    packages=$(words packages | xargs | tr ' ' ,)${with_ceph:+,ceph-mon,ceph-mgr,ceph-osd,ceph-mds}
    if [ "$suite" = bookworm ]; then
        options=(--hook-dir=/usr/share/mmdebstrap/hooks/merged-usr)
    else
        packages=${packages/linux-image-amd64/linux-image-amd64/$suite-backports},linux-base/$suite-backports
        backports=("deb $mirror $suite-backports main")
    fi
    mmdebstrap --quiet --mode=chrootless --variant=extract "${options[@]}" \
        --include="$packages" "$suite" "$tree" "deb $mirror $suite main" "${backports[@]}"
}

# A kernel has 4000 modules; a host of the lab needs some eighty of them.
keep_needed_modules() {
    index_modules
    local wanted all
    wanted=$(words modules)
    all=$(needed_modules $wanted)
    mkdir "$work/kept"
    (cd "$modules" && for file in $all modules.builtin modules.builtin.modinfo modules.order; do
        mkdir -p "$work/kept/$(dirname "$file")" && mv "$file" "$work/kept/$file"
    done)
    rm -rf "$modules" && mv "$work/kept" "$modules"
    find "$modules" -name '*.ko.xz' -exec xz -d {} +
    index_modules
}

# With the host's own program, so that none is needed on this machine.
index_modules() {
    local libraries=$tree/lib/x86_64-linux-gnu
    "$libraries/ld-linux-x86-64.so.2" --argv0 depmod --library-path "$libraries" \
        "$tree/bin/kmod" -b "$tree" "$version"
}

# The files of the named modules and of all that they need, each after what it needs.
needed_modules() {
    for name; do
        local pattern="/${name//[-_]/[-_]}\.ko"
        if grep -qE "$pattern" "$modules/modules.builtin"; then
            continue
        fi
        grep -m1 -E "$pattern(\.xz)?:" "$modules/modules.dep" >"$work/line" || {
            # Since Linux 6.14, ext4 calls the kernel's CRC library directly.
            [ "$name" != crc32c_generic ] || continue
            echo "the kernel has no module $name" >&2
            exit 1
        }
        tr -d : <"$work/line" | awk '{ for (i = NF; i > 0; i--) print $i }'
    done | awk '!seen[$0]++'
}

drop_what_no_host_needs() {
    [ -n "$with_ceph" ] || rm -rf "$tree"/usr/lib/python3*
    rm -rf "$tree"/usr/share/{doc,man,locale,perl,perl5,bash-completion,zsh,python3,lintian,info,bug} \
        "$tree"/usr/lib/x86_64-linux-gnu/{perl,perl-base,perl5,gconv} \
        "$tree"/usr/lib/tmpfiles.d/{[!sv]*,systemd-[!t]*} \
        "$tree"/var/{cache,lib/{apt,dpkg}} "$tree"/boot "$tree"/etc/{rc?.d,cron.*,init.d}
}

# Each program that runs at a boot costs a tenth of a second under emulation, so only the generator
# that reads fstab is left.
drop_generators() {
    find "$tree"/lib/systemd/system-*generators -type f \
        ! -name systemd-fstab-generator -delete
}

# What the packages' scripts would have done.
configure() {
    cp "$tree/usr/share/base-passwd/passwd.master" "$tree/etc/passwd"
    cp "$tree/usr/share/base-passwd/group.master" "$tree/etc/group"
    echo 'kvm:x:106:' >>"$tree/etc/group"
    echo 'dnsmasq:x:104:65534:dnsmasq:/var/lib/misc:/usr/sbin/nologin' >>"$tree/etc/passwd"
    ldconfig -r "$tree"
    ln -sf /proc/self/mounts "$tree/etc/mtab"
    ln -sf busybox "$tree/bin/awk"
    for unit in $(words masked); do
        ln -sf /dev/null "$tree/etc/systemd/system/$unit"
    done
    ln -sf /lib/systemd/system/multi-user.target "$tree/etc/systemd/system/default.target"
    mkdir -p "$tree"/{proc,sys,dev,run,mnt,root,srv,export,var/{log,tmp,lib/nfs/{rpc_pipefs,v4recovery},lib/bellwether}}
    : >"$tree/var/lib/nfs/etab"
    find "$tree" -newermt "@$SOURCE_DATE_EPOCH" -exec touch -h -d "@$SOURCE_DATE_EPOCH" {} +
}

configure_ceph() {
    echo 'ceph:x:64045:64045::/var/lib/ceph:/usr/sbin/nologin' >>"$tree/etc/passwd"
    echo 'ceph:x:64045:' >>"$tree/etc/group"
    # The layer hides /usr/bin/ceph.
    install -D "$tree/usr/bin/ceph" "$tree/usr/local/bin/ceph"
    local libraries=$tree/lib/x86_64-linux-gnu
    PYTHONHOME=$tree/usr "$libraries/ld-linux-x86-64.so.2" --library-path "$libraries" "$tree/usr/bin/python3" \
        -m compileall -qq --invalidation-mode unchecked-hash "$tree"/usr/lib/python3* "$tree/usr/share/ceph" || true
}

make_root() {
    rm -f "$work/root.ext4"
    mke2fs -q -t ext4 -O ^has_journal,^metadata_csum -m 0 -U 6b5f2c1e-0000-4000-8000-000000000001 \
        -E hash_seed=6b5f2c1e-0000-4000-8000-000000000002,root_owner=0:0 -d "$tree" \
        "$work/root.ext4" "$(($(du -sm --apparent-size "$tree" | cut -f1) * 13 / 10 + 32))M"
    forget_when_it_was_made
}

# The times of this machine's own files, which mke2fs has taken over.
forget_when_it_was_made() {
    for field in atime ctime crtime; do
        find "$tree" -printf "set_inode_field \"/%P\" $field @$SOURCE_DATE_EPOCH\n" \
            -printf "set_inode_field \"/%P\" ${field}_extra 0\n"
    done | debugfs -w -f - "$work/root.ext4" >"$work/times" 2>&1
}

# The kernel would unpack itself in four seconds of emulation; QEMU starts one that is unpacked.
unpack_kernel() {
    local packed=$tree/boot/vmlinuz-$version at format
    [ -f "$packed" ] || packed=$modules/vmlinuz
    # Small Linux guests boot the same kernel.
    install -D -m 644 "$packed" "$tree/usr/share/lab/vmlinuz"
    for format in $'xz:\xfd7zXZ' $'zstd:\x28\xb5\x2f\xfd'; do
        for at in $(LC_ALL=C grep -Fabo "${format#*:}" "$packed" | cut -d: -f1); do
            tail -c "+$((at + 1))" "$packed" | "${format%%:*}" -dc >"$work/vmlinux" 2>/dev/null || true
            if [ "$(head -c 4 "$work/vmlinux")" = $'\x7fELF' ]; then
                return
            fi
        done
    done
    echo "the kernel is packed with neither xz nor zstd: adapt unpack_kernel" >&2
    exit 1
}

make_initrd() {
    local initrd=$work/initrd
    mkdir -p "$initrd"/{bin,modules,proc,sys,dev,base,layer,upper,root}
    cp "$tree/bin/busybox" "$initrd/bin/"
    cp "$here/init" "$initrd/init"
    local at=0
    for file in $(needed_modules virtio_pci virtio_blk virtio_console crc32c_generic ext4 overlay); do
        cp "$modules/$file" "$initrd/modules/$(printf %02d $at)-$(basename "$file")"
        at=$((at + 1))
    done
    find "$initrd" -exec touch -h -d "@$SOURCE_DATE_EPOCH" {} +
    (cd "$initrd" && find . | LC_ALL=C sort |
        busybox cpio -o -H newc -R 0:0 --renumber-inodes --ignore-devno) >"$work/initrd.cpio"
}

unpack_packages
version=$(basename "$tree"/lib/modules/*)
modules=$tree/lib/modules/$version
unpack_kernel
keep_needed_modules
make_initrd
drop_what_no_host_needs
drop_generators
configure
[ -z "$with_ceph" ] || configure_ceph
make_root
mv "$work/vmlinux" "$out/vmlinux"
mv "$work/initrd.cpio" "$out/initrd"
mv "$work/root.ext4" "$out/root.ext4"
