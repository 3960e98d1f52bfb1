#!/usr/bin/env bash
# Runs a release's own Java tests against today's client, except those in java.exceptions. The server is $CLAIMLOCK_BIN.
#
#   tests/compat/clients/java.sh SOURCE [MAVEN_OPTION...]
set -euo pipefail
source=$(realpath "$1")
released=$source/clients/java
shift
[[ -d $released ]] || exit 0
CLAIMLOCK_BIN=$(realpath "$CLAIMLOCK_BIN")
cd "$(dirname "${BASH_SOURCE[0]}")/../../.."
copy=target/compat-clients/java
rm -rf "$copy"
mkdir -p "$copy"
tests/compat/link-release.sh "$source" "$copy"
tar -c --exclude target --exclude src/test/java proto clients/java | tar -xC "$copy"
# TestServer has moved from the tests into the client.
(cd "$released" && tar -c --exclude TestServer.java ./*/src/test) | tar -xC "$copy/clients/java"
# See java.exceptions.
spring=$copy/clients/java/spring-boot-starter/src/test/java/io/claimlock/spring
sed -i -E '/key = "#id"|@Locked\("later"|payments(.constantKey|::later)/d' "$spring"/{Shop,StarterTest}.java

MAVEN_OPTS='-XX:TieredStopAtLevel=1 -XX:+UseSerialGC' mvn --batch-mode --file "$copy/clients/java" --projects '!conformance' \
    --fail-at-end -Dsurefire.excludesFile="$PWD/tests/compat/clients/java.exceptions" "$@" test
