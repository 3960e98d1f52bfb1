#!/bin/sh
# Copies the files in server/ to /etc/claimlock on one host after another, and restarts and checks each instance. Run it again
# after any change to them. It needs SSH access as root, or as a user who may use sudo without a password.
#
#   install.sh [PACKAGE.deb]    with a package, also installs that
set -euf
instances="ADDRESSES"
if [ $# -gt 1 ]; then
    echo "expected at most one package, but got: $*" >&2
    exit 2
fi
files=$(mktemp -d)
trap 'rm -rf "$files"' EXIT
cp -RL "$(dirname "$0")/server/." "$files"
[ $# -eq 0 ] || cp "$1" "$files/.package.deb"

# Runs as root on each host, with the instance's URL. It must not contain a single quote.
# shellcheck disable=SC2016
install='
refuse() { echo "this host is unchanged: $1" >&2; exit 1; }
new=$(mktemp -d /etc/claimlock.XXXXXX)
trap "rm -rf $new" EXIT
tar -C "$new" --no-same-owner -xf -
if [ -e /etc/claimlock/.installed ]; then
    grep "^[^#]" "$new/sealing-keys" | grep -qxFf - /etc/claimlock/sealing-keys || refuse "it belongs to another deployment"
    # A revoked credential or an added key must not be undone.
    cd /etc/claimlock
    for file in *; do
        [ ! -e "$new/$file" ] || cmp -s "$file" "$new/$file" || sha256sum "$file" | grep -qxFf - .installed ||
            refuse "$file was changed on this host; first copy it to server/"
    done
elif [ -e /etc/claimlock ] || [ -e /var/lib/claimlock/appendonlydir ]; then
    refuse "it has another deployment, in /etc/claimlock or /var/lib/claimlock"
fi
if [ ! -L /etc/claimlock.toml ] && grep -qs "^[^#]" /etc/claimlock.toml; then
    refuse "/etc/claimlock.toml has settings of its own"
fi
cd "$new"
sha256sum -- * >.installed || refuse "server/ may contain only files"

[ ! -e .package.deb ] || apt-get install --yes --no-install-recommends --option Dpkg::Options::=--force-confold "$new/.package.deb"
claimlock config --config claimlock.toml >/dev/null
mkdir -p -m 750 /etc/claimlock
chgrp claimlock /etc/claimlock ./*
chmod 640 ./*
mv ./* .installed /etc/claimlock
ln -sf claimlock/claimlock.toml /etc/claimlock.toml
systemctl enable claimlock
systemctl restart claimlock
for _ in $(seq 30); do
    if claimlock health --endpoint "$1" --call-timeout 2s --config /etc/claimlock.toml >/dev/null 2>&1; then break; fi
    sleep 1
done
claimlock doctor --endpoint "$1" --config /etc/claimlock.toml'

for instance in $instances; do
    host=$(echo "${instance%:*}" | tr -d "[]")
    echo "== $host"
    # shellcheck disable=SC2029
    tar -C "$files" -cf - . | ssh "$host" "\$([ \$(id -u) = 0 ] || echo sudo) sh -euc '$install' sh 'https://$instance'"
done
