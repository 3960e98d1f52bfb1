#!/usr/bin/env bash
# Runs the lint and tests for the files that have changed since this branch left BASE, including uncommitted ones.
# It selects by path, so a change can still break a test that only `make test-ci` runs.
#
#   scripts/test-affected.sh [BASE]
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

base=${1:-$(git rev-parse --verify --quiet origin/main || echo main)}
if ! fork=$(git merge-base "$base" HEAD); then
    echo "error: cannot compare with '$base'; set BASE to a branch or commit" >&2
    exit 2
fi

# Make targets to run before and after nextest, and what nextest runs: the clients of some toolchains, and more filters.
before=() after=() toolchains=() filters=('none()')

rust() { # nextest filter
    before+=(fmt layers clippy)
    filters+=('kind(lib)' "$1")
}

# A filter for modules of tests/it.
it() { echo "(binary(it) & test(/^($1)::/))"; }
behaviour_on_redis="($(it behaviour) - test(/::(ledger|quorum)\\z/))"

select_tests() { # path
    case $1 in
        *.md) filters+=("$(it docs)") ;;
        src/store/lock_store.rs | src/coordinator/locks.rs | src/coordinator/queue.rs) filters+=("$behaviour_on_redis" "$(it faults::quorum)") ;;
        clients/python/native/*) before+=(fmt clippy) ;;
        clients/rust/*) toolchains+=(python) ;;
        *.sh | *.lua | *.sql) before+=(script-lint) ;;
    esac
    # The checkout tests of every client are written in Python.
    [[ $1 != clients/* ]] || before+=(python-client)
    # The first match applies.
    case $1 in
        */Cargo.toml | tests/it/main.rs | tests/it/support* | src/lib.rs) return 1 ;;
        src/application/schema* | tests/system/effects/postgres.sh) return 1 ;;
        clients/typescript/*) before+=(typescript-lint) toolchains+=(node) ;;
        clients/python/*) before+=(python-lint) toolchains+=(python) ;;
        clients/go/*) before+=(go-lint go-client) toolchains+=(go) after+=(test-go) ;;
        clients/java/*) before+=(java-lint) toolchains+=(java) after+=(java-tests) ;;
        clients/rust/*)
            toolchains+=(rust) after+=(other-tests)
            rust "package(claimlock-client) | binary(gateway) | binary(effects) | $(it 'rust_client|cli::commands')"
            ;;
        src/store/quorum* | src/store/lock_store.rs | lua/*quorum*) rust "test(quorum) | $(it 'compat|lua::equivalence')" && after+=(go-stubs history-tests) ;;
        src/ledger* | crates/common/src/postgres* | src/coordinator/tiers* | migrations/*) rust "binary(it) & test(ledger) | $(it 'compat|docs')" ;;
        src/store/topology* | src/store/replication.rs) rust "$(it 'faults::(topology|redis_outages|data_loss)|cli::doctor|server')" ;;
        src/doctor*) rust "$(it cli::doctor)" ;;
        src/store* | lua/*) rust "$behaviour_on_redis | ($(it 'lua|model|compat|server|faults|ledger::redis_\w+') - $(it 'faults::(quorum|topology)'))" ;;
        src/coordinator* | crates/domain/* | src/admission.rs) rust "$(it 'behaviour|model|compat|faults::(rollback|overload|redis_outages)')" ;;
        src/rpc* | src/access*) rust "$behaviour_on_redis | $(it 'server|rust_client|faults::(rollback|overload|large_requests|malicious_clients)')" ;;
        crates/gateway/*) before+=(python-client) && rust 'binary(gateway) | test(gateway)' ;;
        examples/shop/* | tests/system/shop/* | docs/guides/payments.md) before+=(client-lint) filters+=('test(/::checkout_shop/)') ;;
        tests/system/effects/* | tests/system/support.py) before+=(python-lint all-clients other-needs) filters+=('test(/::checkout_/)') ;;
        crates/ctl/* | src/cli* | src/main.rs) rust "$(it 'cli|docs')" ;;
        crates/common/* | src/*) rust "$(it 'server|cli::settings|docs|behaviour::drain|faults::stalled_log')" ;;
        tests/it/*) rust "$(it "$(cut -d / -f 3 <<<"${1%.rs}")")" ;;
        README.md | docs/problems.md) before+=(clients) filters+=('test(/^python::test_(readme|http_rules)|^typescript::web_docs/)') ;;
        tests/system/site/*) before+=(python-lint) after+=(test-docs) ;;
        tests/system/docs/test_common_jobs.py | tests/system/docs/myapp/* | */protect-an-endpoint.md | docs/guides/queue-consumers.md | \
            docs/guides/run-on-one-node.md | docs/guides/hand-over-a-lock.md | docs/guides/throttle.md)
            before+=(client-lint all-clients) filters+=('test(common_jobs) | test(python::checkout_manual)')
            ;;
        *generated[-_]stubs* | docs/grpc.md | tests/system/stubs.py | tests/system/docs/*) before+=(python-lint clients other-needs) filters+=('test(generated_stubs)') ;;
        docs/getting-started/*) before+=(clients) filters+=('test(python::checkout_manual)') ;;
        docs/*) filters+=('kind(lib)' "$(it 'docs|cli::doctor|ledger::(backups|own_transaction_docs)|server::(redis_acl|tls)')") ;;
        *.md) ;;
        tests/robustness/*) before+=(go-lint test-needs test-binaries) after+=(history-tests) ;;
        tests/compat/* | tests/macros/*) return 1 ;;
        site/* | mk/docs.mk) before+=(typescript-lint) after+=(test-docs) ;;
        .github/*) before+=(script-lint) ;;
        # `make test-ci` only lints most of these. Their tests are parts of `make test-full`.
        benches/* | deploy/* | examples/* | fuzz/* | tests/*) before+=(lint) filters+=('kind(lib)' "$(it docs)") after+=(other-tests) ;;
        *) return 1 ;;
    esac
}

mapfile -d '' paths < <(git diff -z --name-only --no-renames "$fork" && git ls-files -z --others --exclude-standard)
if [[ ${#paths[@]} -eq 0 ]]; then
    echo "nothing has changed since $base; BASE=HEAD~1 tests the last commit"
    exit
fi
for path in "${paths[@]}"; do
    if ! select_tests "$path"; then
        echo "$path can affect any test, so all of them run"
        exec make --no-print-directory test-ci
    fi
done

unique() { printf '%s\n' "$@" | awk 'NF && !seen[$0]++'; }
[[ ${#filters[@]} -eq 1 && ${#toolchains[@]} -eq 0 ]] || before+=(selected-tests)
mapfile -t targets < <(unique "${before[@]}" "${after[@]}")
exec make --no-print-directory "${targets[@]}" \
    "TOOLCHAINS=$(unique "${toolchains[@]}" | xargs)" "FILTER=$(unique "${filters[@]}" | paste -sd '|')"
