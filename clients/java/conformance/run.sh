#!/bin/sh
# Starts the driver, the order service or the checkout service, after `mvn package`.
#
# Usage: run.sh Driver | Orders | Checkout | Training
#
# The suites start one JVM per case, so the flags favour start-up time. Run Training after each build: it writes a class
# data archive, without which the others start more slowly. If it fails, it only warns.
set -eu
target=$(cd "$(dirname "$0")" && pwd)/target
program=$1 archive=$target/classes.jsa
set -- -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData -Xlog:disable \
    -XX:+UnlockDiagnosticVMOptions -XX:-BytecodeVerificationRemote \
    --enable-native-access=ALL-UNNAMED --sun-misc-unsafe-memory-access=allow \
    -cp "$target/claimlock-conformance.jar:$(cat "$target/classpath")" "io.claimlock.conformance.$program"
[ "$program" = Training ] || exec java "-XX:SharedArchiveFile=$archive" "$@"

# A truncated archive can crash the JVM, so only a complete one gets its name.
if ! { timeout --foreground -s KILL 300 java "-XX:ArchiveClassesAtExit=$archive.$$" "$@" && mv -f "$archive.$$" "$archive"; }; then
    rm -f "$archive.$$" "$archive"
    echo "warning: cannot write $archive; the Java programs will start more slowly" >&2
fi
