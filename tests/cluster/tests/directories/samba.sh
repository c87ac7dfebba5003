#!/bin/sh
# Creates the domain example.test, NetBIOS name WORKS, in ./samba. Its server is to offer only LDAP, on the address $1.
# Every account has the password $2.
set -eu
address=$1 password=$2 here=$PWD/samba
chmod 600 server-key.pem
mkdir -p "$here/etc" "$here/run"
: >"$here/etc/smb.conf"
tool() { samba-tool "$@" --configfile="$here/etc/smb.conf"; }

tool domain provision --targetdir="$here" --realm=EXAMPLE.TEST --domain=WORKS --host-name=dc --host-ip="$address" \
    --dns-backend=NONE --adminpass="$password" --option="server services=ldap" \
    --option="interfaces=$address/8" --option="bind interfaces only=yes" \
    --option="pid directory=$here/run" --option="ncalrpc dir=$here/run" --option="log file=$here/log" \
    --option="tls keyfile=$PWD/server-key.pem" --option="tls certfile=$PWD/server.pem" --option="tls cafile="

for user in search alice bob carol; do tool user add "$user" "$password"; done
ldbmodify -H "$here/private/sam.ldb" <<LDIF
dn: CN=Partitions,CN=Configuration,DC=example,DC=test
changetype: modify
add: uPNSuffixes
uPNSuffixes: other.test
LDIF
tool user rename alice --upn=alice.smith@other.test
tool user rename carol --upn=carol.jones@other.test
tool user disable bob
for group in Operators Staff "Night Shift"; do tool group add "$group"; done
tool group addmembers Operators Staff
tool group addmembers Staff "Night Shift"
tool group addmembers "Night Shift" alice,bob,carol
