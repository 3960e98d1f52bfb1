#!/usr/bin/env bash
# Adds what a release's client tests need from the rest of its source to a directory. The tests of steps then start PostgreSQL
# with the release's application schema.
#
#   tests/compat/link-release.sh target/released/COMMIT/source DIRECTORY
set -euo pipefail
source=$1 tree=$2
ln -s "$source"/{docs,scripts,src} "$tree"
cp -R "$source/tests" "$tree"
# Since 0.6.0, this script gets the schema from CLAIMLOCK_BIN, which is today's server.
script=$tree/tests/system/effects/postgres.sh
[[ ! -f $script ]] || sed -i "2i CLAIMLOCK_BIN=${source%/*}/claimlock" "$script"
