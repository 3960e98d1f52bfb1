#!/usr/bin/env bash
# Searches each configuration of quorum.pml completely. Each control then removes one safeguard, and must find a counterexample.
#
#   tests/spin/search.sh [PARAMETER=VALUE...]    with parameters, searches only that configuration
set -euo pipefail
model=$(realpath "$(dirname "${BASH_SOURCE[0]}")/quorum.pml")
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

DEFAULTS=(ACQUIRES_A=1 ACQUIRES_B=1 RENEWALS=0 TRANSFERS_C=0 TRANSFERS_D=0 IN_TURN=0 LEASE_A=1 LEASE_B=1 MAX_LEASE=1 TIMEOUT=5
    RESTARTS=0 STRAYS=0 RELEASE=0 UNDO=0 ROLL_BACK=0 AHEAD=0 WITHOUT=NOTHING)

search() { # the property that must fail, or 'none'; parameter...
    local expected=$1 parameter violation
    local -A definitions
    shift
    for parameter in "${DEFAULTS[@]}" "$@"; do definitions[${parameter%=*}]=-D$parameter; done
    cp "$model" quorum.pml
    # A search stops at the first violation, so a control checks only its own property.
    [[ $expected == none ]] || sed "/$expected/! s/assert(.*)/skip/" "$model" >quorum.pml
    spin "${definitions[@]}" -a quorum.pml
    # Partial order reduction does not apply to one process.
    nice gcc -O1 -w -DSAFETY -DNOREDUCE -DMEMLIM=6000 -o pan pan.c
    timeout --verbose 300 nice ./pan -n -b >log
    violation=$(sed -n 's/^pan:1: assertion violated *!(\([a-z_]*\)).*/\1/p' log)
    if grep -q 'errors: 0' log && ! grep -qE 'not completed|too small|MEMLIM' log; then violation=none; fi
    printf '%9s states, violation: %-24s  %s\n' "$(awk '/states, stored/ { print $1 }' log)" "${violation:-unknown}" "$*"
    [[ $violation != "$expected" ]] || return 0
    cat log
    # The steps of the counterexample. The members are sorted after each, so their numbers change.
    [[ ${violation:-none} == none ]] || ./pan -S
    echo "error: expected violation: $expected" >&2
    exit 1
}

if [[ $# -gt 0 ]]; then
    search none "$@"
    exit
fi

faults=(RESTARTS=1 STRAYS=1 RELEASE=1)
admission=("${faults[@]}" MAX_LEASE=2 LEASE_B=2)
renewal=("${faults[@]}" RENEWALS=1)
repair=("${renewal[@]}" IN_TURN=1 MAX_LEASE=2 LEASE_A=2)
transfer=(ACQUIRES_B=0 TRANSFERS_C=1)
transfer_faults=("${transfer[@]}" RENEWALS=1 RESTARTS=1 STRAYS=1)

search none RESTARTS=3 UNDO=1 AHEAD=2
search none ACQUIRES_A=2 UNDO=1
search none ACQUIRES_A=2 RESTARTS=1 STRAYS=1 AHEAD=2
search none ACQUIRES_A=2 RENEWALS=1
search none "${admission[@]}"
search none "${renewal[@]}"
search none "${repair[@]}"
search none "${transfer[@]}" TRANSFERS_D=1 UNDO=1 ROLL_BACK=1
search none "${transfer[@]}" TRANSFERS_C=2 UNDO=1
search none TRANSFERS_C=1 UNDO=1 ROLL_BACK=1 IN_TURN=1
search none "${transfer_faults[@]}" RELEASE=1

# Each comment names the test in tests/it/faults/quorum that checks the safeguard on the server.
stale=renews_after_later_grant
search leases_overlap WITHOUT=QUARANTINE RESTARTS=1 IN_TURN=1 # resynchronized_member_is_quarantined
search fence_decreases WITHOUT=MARK                           # rolling_restart_keeps_lock_and_mark
search fence_decreases WITHOUT=ADOPTION RESTARTS=1 IN_TURN=1  # rolling_restart_keeps_lock_and_mark
search fence_decreases WITHOUT=CAP                            # pause_gives_no_lower_fence
search $stale WITHOUT=COPY_EXPIRY STRAYS=1                    # late_call_revives_no_grant::copy_after_expiry
search $stale WITHOUT=RESTART_CHECK "${faults[@]}"            # late_call_revives_no_grant::copy_after_restart
search $stale WITHOUT=ONLY_COPIES "${admission[@]}"           # admission_gives_no_lower_fence
search $stale WITHOUT=ADMISSION_CHECK "${admission[@]}"       # admission_gives_no_lower_fence
search $stale WITHOUT=OVERTAKE_CHECK "${renewal[@]}"          # overtaken_attempt_grants_nothing
search $stale WITHOUT=REPAIR_EXPIRY "${repair[@]}"            # slow_renewal_repairs_nothing
search $stale WITHOUT=BACKDATING "${repair[@]}"               # late_call_prolongs_no_repair

search two_adopters WITHOUT=OVERTAKE_CHECK "${transfer_faults[@]}" TRANSFERS_D=1 # overtaken_transfer_grants_nothing
search leases_overlap WITHOUT=RESTORING TRANSFERS_C=1 ROLL_BACK=1 IN_TURN=1      # failed_transfer_leaves_ticket_valid
search ticket_is_lost WITHOUT=SPENDING "${transfer[@]}" ROLL_BACK=1              # one_adopter_wins_on_two_members
# The replay checks these two.
search ticket_is_lost WITHOUT=UNDO_MARK "${transfer[@]}" UNDO=1
search $stale WITHOUT=RETRY_MARK "${transfer[@]}" TRANSFERS_C=2 UNDO=1
