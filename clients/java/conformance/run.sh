#!/bin/sh
# Starts the driver, the order service or the checkout service, after `mvn package`.
#
# Usage: run.sh Driver | Orders | Checkout | Training
#
# The suites start one JVM per case, so the flags favour start-up time. Run Training after each build: it writes a class
# data archive, without which the others start more slowly.
set -eu
target=$(cd "$(dirname "$0")" && pwd)/target
archive=SharedArchiveFile
[ "$1" = Training ] && archive=ArchiveClassesAtExit
exec java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData -Xlog:disable "-XX:$archive=$target/classes.jsa" \
    -cp "$target/claimlock-conformance.jar:$(cat "$target/classpath")" "io.claimlock.conformance.$1"
