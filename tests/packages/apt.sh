#!/usr/bin/env bash
# Installs, upgrades and purges the packages with apt, in a new Debian system that is then thrown away:
#
#   apt.sh SUITE PACKAGE.deb...
#
# The upgrade starts from the same files under a lower version; `cargo xtask upgrade-test` covers older programs.
# The system is a chroot, so its units are enabled but never started.
set -euo pipefail

inside() {
    local names=(bellwether-cli bellwether-agent bellwether-controller) program unit
    local apt=(apt-get --yes --quiet=2 --no-install-recommends -o Dpkg::Use-Pty=0)
    trap 'echo "apt.sh: failed: $BASH_COMMAND" >&2' ERR
    "${apt[@]}" install /packages/old/*.deb
    getent passwd bellwether
    # Each recommended package exists in this release.
    dpkg-query --show --showformat '${Recommends},' "${names[@]}" | tr , ' ' | xargs "${apt[@]}" --simulate install
    echo '# edited' >>/etc/bellwether/agent.toml
    echo state >/var/lib/bellwether/state

    "${apt[@]}" install /packages/new/*.deb
    [ "$(dpkg-query --show --showformat '${Version}' bellwether-agent)" != 0.0 ]
    grep -qx '# edited' /etc/bellwether/agent.toml
    for program in /usr/bin/bell*; do "$program" --version; done
    for unit in bellwether-agent bellwether-controller; do systemctl is-enabled "$unit"; done

    "${apt[@]}" purge "${names[@]}"
    [ -z "$(find /etc /usr -name 'bellwether*' -o -name bell | tee /dev/stderr)" ]
    grep -qx state /var/lib/bellwether/state
}

if [ "$1" = inside ]; then
    inside >/dev/null
    exit
fi

suite=$1
shift
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work"/packages/{old,new}
cp "$0" "$work/packages/apt.sh"
for package; do
    cp "$package" "$work/packages/new"
    dpkg-deb --raw-extract "$package" "$work/tree"
    sed -i 's/^Version:.*/Version: 0.0/' "$work/tree/DEBIAN/control"
    dpkg-deb -Znone --build "$work/tree" "$work/packages/old" >/dev/null
    rm -r "$work/tree"
done
# shellcheck disable=SC2016 # mmdebstrap sets $1.
mmdebstrap --variant=apt --format=null --dpkgopt=force-unsafe-io \
    --customize-hook="copy-in $work/packages /" --customize-hook='chroot "$1" /packages/apt.sh inside' \
    "$suite" - "${LAB_MIRROR:-http://deb.debian.org/debian}"
echo "the packages install, upgrade and purge on $suite"
