#!/usr/bin/env bash
# Runs the Java tests on the newest stable Spring Boot and ShedLock, in a copy. The server is $CLAIMLOCK_BIN.
#
#   tests/newest/java.sh [MAVEN_OPTION...]
set -euo pipefail
CLAIMLOCK_BIN=$(realpath "$CLAIMLOCK_BIN")
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
copy=target/newest/java
rm -rf "$copy"
mkdir -p "$copy"
tar -c --exclude target proto clients/java scripts/reserve-port.sh tests/system/effects/postgres.sh tests/compat/v4/schema.sql | tar -xC "$copy"
cd "$copy/clients/java"
export MAVEN_OPTS='-XX:TieredStopAtLevel=1 -XX:+UseSerialGC'

# The plugin updates only a property that the same POM defines and uses.
define() { sed -i "s|</parent>|&<properties>$(grep -m1 "<$2>" pom.xml)</properties>|" "$1/pom.xml"; }
define spring-boot-starter spring-boot.version
define shedlock shedlock.version
mvn --batch-mode --quiet org.codehaus.mojo:versions-maven-plugin:2.26.1:update-properties \
    -DincludeProperties=spring-boot.version,shedlock.version -Dmaven.version.ignore='.*-.*'
grep -oE '<(spring-boot|shedlock).version>[^<]+' ./*/pom.xml
mvn --batch-mode --projects '!conformance' --fail-at-end "$@" test
