#!/usr/bin/env bash
# Creates root filesystems that stand in for the Dockerfile's base images, so that the tests need no image registry.
#
#   tests/system/deploy/bases.sh DIRECTORY BUILD_SUITE EMBEDDED_SUITE
#
# Writes DIRECTORY/{build,slim,embedded}; an empty BUILD_SUITE leaves out the first. Delete DIRECTORY to refresh them.
set -euo pipefail
mkdir -p "$1"
cd "$1"
[[ ! -e complete ]] || exit 0
rm -rf build slim embedded

if [[ -n $2 ]]; then
    debootstrap --variant=minbase --include=gcc,libc6-dev "$2" build
    toolchain=$(rustc --print sysroot)
    cp -a "$toolchain/bin" "$toolchain/lib" build/usr/local/
    # Cargo must trust the same CAs as this machine.
    install -D -m 644 /etc/ssl/certs/ca-certificates.crt build/etc/ssl/certs/ca-certificates.crt
fi

debootstrap --variant=minbase "$3" embedded
# Debian's images start no services when packages are installed.
printf '#!/bin/sh\nexit 101\n' >embedded/usr/sbin/policy-rc.d
chmod 755 embedded/usr/sbin/policy-rc.d

# A subset of distroless/cc: two libraries and no shell.
mkdir -p slim/usr/lib slim/usr/lib64
ln -s usr/lib usr/lib64 slim/
for package in libc6 libgcc-s1; do
    dpkg-deb --extract embedded/var/cache/apt/archives/"$package"_*.deb slim
done

rm -f {build,embedded}/var/cache/apt/archives/*.deb
touch complete
