#!/bin/sh
# Copies the files in server/ to /etc/claimlock on one host after another, and restarts and checks each instance. Run it again
# after any change to them. It needs SSH access as root, or as a user who may use sudo without a password.
#
#   install.sh [--allow-outage] [--allow-store-change] [--allow-older-copy] [PACKAGE.deb]
#
#   PACKAGE.deb            also install this package, which may be older than the installed one
#   --allow-outage         restart an instance even if it is the last of several that serves
#   --allow-store-change   move to a store with other data. Keep clients out until every instance has moved
#   --allow-older-copy     install these files even if they undo a change that was made from another copy of this directory
#
# Exit codes: 0 success, 1 refused, 2 invalid argument or setting, 83 a check failed, 100 apt failed, 255 SSH failed.
set -eu
instances="ADDRESSES"

# A running instance reloads these files, so a change to only them needs no restart.
reloaded_files='credentials\.toml|tls\.crt|tls\.key'
# A host's exit codes for outcomes that the caller must tell apart.
wrong_copy=90 installed_but_unhealthy=91 other_data=92
keep_clients_out="Keep clients out until every instance has moved"

say() { printf '%s\n' "$@" >&2; }

# Whether a list, with a space before each word, has this word.
contains() { case "$1 " in *" $2 "*) ;; *) return 1 ;; esac; }

# ---- On each host, as root ----

refuse() { # reason, exit code
    say "this host is unchanged: $1"
    exit "${2:-1}"
}

is_serving() { claimlock health --endpoint "$url" --call-timeout 5s --config /etc/claimlock.toml >/dev/null 2>&1; }

random() { od -An -N4 -tu4 /dev/urandom | tr -d " "; }

# Changes whenever systemd starts the service.
invocation() { systemctl show --property InvocationID --value claimlock; }

# A new host often runs cloud-init or unattended-upgrades, and apt itself waits for only one of its locks.
apt_get() {
    deadline=$(($(date +%s) + patience))
    until LC_ALL=C DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 apt-get "$@" >"$work/apt.log" 2>&1 </dev/null; do
        if ! grep "Could not get lock" "$work/apt.log" >&2 || [ "$(date +%s)" -ge "$deadline" ]; then
            cat "$work/apt.log" >&2
            return 100
        fi
        say "waiting for the other package manager"
        sleep 5
    done
}

apt_install() {
    apt_get install --yes --reinstall --allow-downgrades --no-install-recommends --option Dpkg::Options::=--force-confold "$@"
}

check_ownership() {
    if [ -e /etc/claimlock/.installed ]; then
        grep "^[^#]" "$new/sealing-keys" | grep -qxFf - /etc/claimlock/sealing-keys ||
            refuse "it belongs to another deployment" $wrong_copy
        # A revoked credential or an added key must not be undone.
        cd /etc/claimlock
        for file in *; do
            [ ! -e "$new/$file" ] || cmp -s "$file" "$new/$file" || sha256sum "$file" | grep -qxFf - .installed ||
                refuse "$file was changed on this host; first copy it to server/"
        done
    elif [ -e /etc/claimlock ] || [ -e /var/lib/claimlock/appendonlydir ]; then
        refuse "it has another deployment, in /etc/claimlock or /var/lib/claimlock" $wrong_copy
    fi
    if [ ! -L /etc/claimlock.toml ] && grep -qs "^[^#]" /etc/claimlock.toml; then
        refuse "/etc/claimlock.toml has settings of its own"
    fi
}

# A host's history lists what it has had, oldest first: "DIGEST  FILE" for each version of a file, and "DIGEST token" for each token.
# A copy's history lists each version that it has installed or seen as "known", and those that it last put on every host as "current".
versions() (cd "$1" && for file in *; do [ ! -f "$file" ] || sha256sum -- "$file"; done) # directory
tokens() { grep -sv "^[[:space:]]*#" "$1/credentials.toml" | grep -oE "[[:xdigit:]]{64}" | sed "s/$/ token/"; } # directory
latest_version() { sed "s#\$#/#" "$history" | grep -F "  $1/" | tail -n 1 | tr -d /; } # file
first_key() { grep -m1 "^[^#]" /etc/claimlock/sealing-keys | grep -oE "[[:alnum:]+/]{43}="; }
add_unseen() { grep -vxFf "$1" >"$work/unseen" || true; cat "$work/unseen" >>"$1"; } # history

read_histories() {
    [ ! -e "$new/.history" ] || mv "$new/.history" "$copy_history"
    cp /etc/claimlock/.history "$history" 2>/dev/null || : >"$history"
    # Earlier scripts keep no history. A version that one has put back is not taken for the latest.
    [ ! -e /etc/claimlock ] || { versions /etc/claimlock && tokens /etc/claimlock; } | add_unseen "$history"
}

# Records the files of a directory that is about to be installed.
add_to_history() { # directory
    tokens "$1" | add_unseen "$1/.history"
    while read -r version; do
        [ "$version" = "$(latest_version "${version#*  }")" ] || echo "$version"
    done <"$1/.installed" >>"$1/.history"
}

restores_a_token() { # whether the new credentials are the latest
    tokens /etc/claimlock >"$work/accepted"
    tokens "$new" >"$work/offered"
    # An earlier script has brought back a revoked token, and this run must be free to remove it.
    if $1 && grep -qvxFf "$work/offered" "$work/accepted"; then return 1; fi
    grep -xFf "$history" "$work/offered" | grep -qvxFf "$work/accepted"
}

# Prints what this copy's version of a file would undo, if anything.
undone_by() { # its line of `versions`
    file=${1#*  }
    latest=$(latest_version "$file") is_latest=false
    [ "${latest:-$1}" != "$1" ] || is_latest=true
    # Tokens and keys are checked without the copy's history, which version control does not turn back with the files.
    if [ "$file" = credentials.toml ] && restores_a_token $is_latest; then
        echo "$file has a token that was revoked"
    elif $is_latest; then
        return 0
    elif [ "$file" = sealing-keys ] && first_key >"$work/key" && ! grep -qFf "$work/key" "$new/$file"; then
        echo "$file lacks the key that this host encrypts with"
    elif [ -e "$copy_history" ] && ! grep -qxF "known $latest" "$copy_history"; then
        echo "$file has been changed from another copy"
    # A deliberate revert differs from what this copy last installed.
    elif grep -qxF "$1" "$history" && { [ ! -e "$copy_history" ] || grep -qxF "current $1" "$copy_history"; }; then
        echo "$file is a version that has been replaced"
    fi
}

check_copy() {
    undone=$(versions "$new" | while read -r version; do undone_by "$version"; done)
    [ -z "$undone" ] || refuse "this copy of server/ seems to be out of date:
$undone
Use the newest copy, or bring its changes into this one. To install these files as they are, add --allow-older-copy.
$keep_clients_out to them, if they change a key or a store." $wrong_copy
}

# Sets `binary` to the one that will serve, and `package` to the package if it is not installed yet.
prepare_package() {
    binary=$(command -v claimlock) || true
    package=
    if [ ! -e "$work/package.deb" ]; then
        [ -n "$binary" ] || refuse "Claimlock is not installed; pass its package"
        return
    fi
    dpkg-deb --extract "$work/package.deb" "$work/unpacked" || refuse "the package is damaged" 100
    installed=$(dpkg-query --show --showformat '${db:Status-Status} ${Version}' claimlock 2>/dev/null) || true
    if [ "$installed" = "installed $(dpkg-deb --field "$work/package.deb" Version)" ] &&
        cmp -s "$binary" "$work/unpacked/usr/bin/claimlock"; then
        return
    fi
    binary=$work/unpacked/usr/bin/claimlock package=$work/package.deb
    [ -x "$binary" ] || refuse "the package is not Claimlock's"
    if ! apt_install --download-only "$package"; then
        # A new host has no package lists, which a missing dependency needs.
        { grep -qi "dependencies" "$work/apt.log" && apt_get update && apt_install --download-only "$package"; } ||
            refuse "apt cannot install the package" 100
    fi
}

# Sets `change` to none, reload or restart. Keeps the installed files in `old`, and adds those that only this host has to `new`.
prepare_files() {
    cd "$new"
    sha256sum -- * >.installed || refuse "server/ may contain only files"
    change=restart
    if [ -e /etc/claimlock ]; then
        cp -a /etc/claimlock/. "$old"
        if [ -z "$package" ] && ! grep -vxFf "$old/.installed" .installed | grep -qvE "  ($reloaded_files)\$"; then
            change=reload
            ! cmp -s .installed "$old/.installed" || change=none
        fi
    fi
    ! getent passwd claimlock >/dev/null || chgrp claimlock . ./* "$work"
    chmod 640 ./*
    chmod 750 . "$work"
    cp "$history" .history
    add_to_history "$new"
    for file in "$old"/*; do
        [ ! -e "$file" ] || [ -e "${file##*/}" ] || cp -a "$file" .
    done
}

# With the service's permissions and strict mode, once the package has created its user.
as_service() {
    if getent passwd claimlock >/dev/null; then set -- runuser -u claimlock -- "$@"; fi
    CLAIMLOCK_STRICT=true "$@"
}

# Prints doctor's failures, except those of the running instance, which is about to be replaced.
failures() { # binary, directory
    as_service "$1" doctor --endpoint "$url" --config "$2/claimlock.toml" >"$work/doctor.log" || [ $? = 83 ] || return
    sed -E "/^FAIL  /!d; /^FAIL  (service|health):/d; s#$2#/etc/claimlock#g" "$work/doctor.log"
}

check_files() {
    as_service "$binary" config --config "$new/claimlock.toml" >/dev/null || refuse "the new files or package cannot start" $?
    known=
    [ ! -e "$old/.installed" ] || known=$(failures claimlock "$old" 2>/dev/null) || true
    found=$(failures "$binary" "$new") || refuse "claimlock doctor cannot check the new files" $?
    if [ $change = reload ]; then
        # Nothing that is wrong with the stores may delay a revocation.
        found=$(echo "$found" | grep "^FAIL  certificate:") || true
    else
        # After a password has changed, an instance may be serving on connections that it could not open again.
        known=$(echo "$known" | grep -vE "^FAIL  (store|topology|ledger|lock quorum):") || true
        # Acknowledging a loss needs a running instance, so only an upgrade of one waits for that.
        if [ -z "$package" ] || ! is_serving; then found=$(echo "$found" | grep -v "^FAIL  data loss:") || true; fi
    fi
    if [ -n "$found" ] && echo "$found" | grep -qvxF "$known"; then
        grep -A1 "^FAIL" "$work/doctor.log" | sed -E "/^--/d; /^FAIL  (service|health):/,+1d" >&2
        [ $change != none ] || refuse "it has these files already, and a restart is unsafe" $installed_but_unhealthy
        refuse "the new files fail these checks" 83
    fi
}

# Writes a directory's settings, and the IDs of its stores. Either binary may be too old for the files, or to read IDs.
describe_stores() { # directory
    for reader in "$binary" claimlock; do
        ! CLAIMLOCK_STRICT=false XDG_DATA_HOME=/var/lib "$reader" config --config "$1/claimlock.toml" >"$work/settings" || break
    done 2>/dev/null
    sed -E "s/ +# from [a-z ]+$//; s/, read from .*//; s/^# ([a-z-]+):/\1 =/; s/\"//g; s#$1/##g" "$work/settings" >"$1.settings"
    for reader in "$binary" claimlock; do
        ! as_service "$reader" doctor --store-ids "$nonce" --config "$1/claimlock.toml" >"$1.ids" || break
    done 2>/dev/null
}

# Prints a store's URLs without what cannot select data, or "none".
address() { # directory, store
    sed -n "s/^$2-url = //p" "$1.settings" | sed -E "s/^not set.*/none/; s#rediss#redis#g; s#//[^/@]*@#//#g" |
        sed -E "s/[?&](ssl[a-z]*|password[a-z_]*)=[^&,]*//g" | tr ", " "[\n*]" | grep . | sort | paste -sd , -
    # The embedded store.
    [ "$2" != redis ] || ! grep -q "^redis-url = not set" "$1.settings" || grep "^data-dir" "$1.settings"
}

# The IDs are lines of "STORE LIVE LASTING". A live ID is the same only for one writable store; its replicas share the lasting one.
# The line "imported" says that the ledger has finished its import, and "paired" that it was set up with this Redis.
live_id() { grep "^$2 " "$1.ids" | cut -d " " -f 2; } # directory, store
lasting_id() { grep "^$2 " "$1.ids" | cut -d " " -f 3; } # directory, store

has_same_data() { # store
    if [ -n "$(live_id "$old" "$1")" ] && [ -n "$(live_id "$new" "$1")" ]; then
        [ "$(live_id "$old" "$1")" = "$(live_id "$new" "$1")" ]
    else
        # As after a failover, or after a password has changed. A quorum has no ID: it is its members' addresses.
        [ "$(address "$old" "$1")" = "$(address "$new" "$1")" ] || grep -qxF "$(store_record "$1" "$new" "$old")" "$history"
    fi
}

# A line of the host's history, which says that some data was found at an address.
store_record() { # store, directory of the ID, directory of the address
    echo "store $1 $(lasting_id "$2" "$1") at $(address "$3" "$1" | cksum)"
}

# Lets a later run recognize the data when the installed settings no longer reach it.
record_stores() {
    describe_stores "$new"
    for store in redis ledger; do
        [ -z "$(lasting_id "$new" $store)" ] || store_record $store "$new" "$new"
    done | add_unseen /etc/claimlock/.history
}

check_stores() {
    describe_stores "$old"
    describe_stores "$new"
    stores="redis ledger lock-quorum"
    if [ "$(address "$old" ledger)" = none ]; then
        # An added ledger imports the claims in Redis, or has done so for another host.
        if ! grep -qx imported "$new.ids" || grep -qx paired "$new.ids"; then stores="redis lock-quorum"; fi
        [ "$(address "$new" ledger)" = none ] || echo "adds-ledger $url $(systemctl is-active claimlock)"
    elif grep -qx imported "$new.ids" && [ "$(address "$new" lock-quorum)" != none ]; then
        # Redis is only a cache.
        stores="ledger lock-quorum"
    fi
    for store in $stores; do
        has_same_data "$store" || refuse "the new $store setting is not known to reach this host's data, so paid keys could run again \
and locks have two holders.
  from: $(address "$old" "$store")
  to:   $(address "$new" "$store")
If that is a mistake, correct it. To move on purpose, see docs/backup.md, and add --allow-store-change.
$keep_clients_out." $other_data
    done
}

# apt keeps no copy of a local package, so this rebuilds the installed one from its files.
save_package() {
    mkdir -p "$work/saved/DEBIAN"
    dpkg-query --listfiles claimlock | grep "^/usr" | tar -cf - --no-recursion --ignore-failed-read -T - 2>/dev/null |
        tar -C "$work/saved" -xf -
    dpkg-query --status claimlock | grep -vE "^(Status:|Config-Version:|Conffiles:| /)" >"$work/saved/DEBIAN/control"
    for script in postinst prerm postrm; do
        install "$(dpkg-query --control-path claimlock $script)" "$work/saved/DEBIAN/$script"
    done
    dpkg-deb -Znone --build "$work/saved" "$work/saved.deb" >/dev/null
}

# Each file is renamed into place, because the server may be reading it.
copy_files() { # directory
    rm -rf "$work/copy" && cp -a "$1" "$work/copy" || return
    sync "$work/copy"/* "$work/copy/.installed" "$work/copy/.history"
    for file in "$new"/*; do
        [ -e "$1/${file##*/}" ] || rm -f "/etc/claimlock/${file##*/}"
    done
    for file in "$work/copy"/* "$work/copy/.installed" "$work/copy/.history"; do
        [ -d "$file" ] || mv "$file" /etc/claimlock || return
    done
}

# Succeeds if the instance then serves with these files and this package.
activate() { # directory, package or nothing
    before=$(invocation)
    copy_files "$1" || return
    if [ "$action" = reload ]; then
        # Longer than the server takes to notice a changed file.
        sleep 5
        is_serving
        return
    fi
    # Otherwise systemd may refuse to start a service that has failed repeatedly.
    systemctl reset-failed claimlock 2>/dev/null || true
    [ -z "$2" ] || apt_install "$2" || return
    # The package restarts a running service itself.
    if [ -n "$2" ] && [ "$(invocation)" != "$before" ]; then verb=start; else verb=restart; fi
    systemctl $verb claimlock || return
    started=$(invocation) deadline=$(($(date +%s) + 60))
    until is_serving; do
        systemctl is-active --quiet claimlock && [ "$(date +%s)" -lt "$deadline" ] || return 1
        sleep 1
    done
    # The response may have come from another process on the port, or just before a crash.
    sleep 2
    systemctl is-active --quiet claimlock && [ "$(invocation)" = "$started" ]
}

# Makes a request to this instance with the application's settings, and prints the exit code. The lease and the lock delay are
# the client libraries' defaults. A claim is completed, so that it raises no alert.
try() { # claim or lock
    case $1 in claim) set -- once --retention 1s ;; lock) set -- lock --lease 30s --lock-delay 0s ;; esac
    settings=$work/application/claimlock.toml
    # The application's URL for this host, unless it uses a load balancer.
    endpoint=$(grep -s "^endpoint" "$settings" | tr '", ' "[\n*]" | grep -F "${url%:*}:" | head -n 1)
    "$binary" "$@" "install.sh-$(random)" --config "$settings" --endpoint "${endpoint:-$url}" --call-timeout 5s -- true \
        >"$work/try.log" 2>&1 && echo 0 || echo $?
}

has_outage() { ! is_serving || failures "$binary" "$new" | grep -qvxF "$known"; }

# Reports a request that fails, and fails only if a restart is to blame.
check_request() { # claim or lock, its exit code before the change
    for attempt in 1 2; do
        code=$(try "$1")
        [ "$code" != 0 ] || return 0
        # 77 is for a credential, a quota or a data loss. 2 is for an invalid request, which no outage explains.
        if [ "$action" = reload ] || [ "$code" = 77 ] || [ "$code" = "$2" ] || { [ "$code" != 2 ] && has_outage; }; then
            say "warning: a $1 with the settings in application/ failed: $(cat "$work/try.log")"
            return 0
        fi
        [ $attempt = 2 ] || sleep 2
    done
    say "since the restart, a $1 with the settings in application/ fails: $(cat "$work/try.log")"
    return 1
}

# Adds the new credentials to the old files, so that a rollback undoes no revocation.
keep_credentials() {
    if [ ! -e "$new/credentials.toml" ] || cmp -s "$new/credentials.toml" "$old/credentials.toml"; then return; fi
    # Only a new source of JWT keys can make them the reason that an instance does not serve.
    if ! $has_served && grep jwks "$new/credentials.toml" | grep -qvxFf "$old/credentials.toml"; then return; fi
    for file in "$new"/*; do
        [ -e "$old/${file##*/}" ] || cp -a "$file" "$old"
    done
    cp -a "$new/credentials.toml" "$old"
    sed -i "s/.*  credentials\.toml$/$(grep "  credentials\.toml$" "$new/.installed")/" "$old/.installed"
    add_to_history "$old"
    say "the rollback keeps the new credentials.toml"
}

# Activates the new files and package, or else the old ones again.
switch() {
    has_served=false
    activate "$new" "$package" && has_served=true && check_request claim "$claim_before" && check_request lock "$lock_before" && return
    failure=$?
    [ $failure = 100 ] || failure=83
    say "the change failed. The instance's log ends with:"
    journalctl --unit claimlock --lines 10 --output cat --no-pager >&2 || true
    # A first installation has nothing to restore. A host that was not serving must not regain a revoked token or lose an added ledger.
    if [ ! -e "$old" ] || [ $change = none ] ||
        { ! $was_serving && { [ $change = reload ] || $has_served || contains "$options" --adds-ledger; }; }; then
        return $installed_but_unhealthy
    fi
    cp "$history" "$old/.history"
    keep_credentials
    patience=600
    if activate "$old" "$saved_package"; then
        say "rolled back: this host has its old files${saved_package:+ and package}, and is serving"
    else
        say "this host does NOT serve after its rollback either; see journalctl -u claimlock there." \
            "Fix the cause, and run this script again${saved_package:+ with the package that last worked}."
    fi
    return $failure
}

install_files() { # a reason not to restart a serving instance, or nothing
    was_serving=false action=restart saved_package='' claim_before='' lock_before=''
    ! is_serving || was_serving=true
    if [ $change = reload ] && systemctl is-active --quiet claimlock; then
        action=reload
    elif [ -n "$1" ] && { $was_serving || contains "$options" --no-start; }; then
        [ $change != none ] || refuse "it has these files already" 0
        refuse "$1"
    else
        claim_before=$(try claim) lock_before=$(try lock)
    fi
    if [ -n "$package" ] && [ -n "$(dpkg-query --control-path claimlock postinst 2>/dev/null)" ]; then
        save_package
        saved_package=$work/saved.deb
    fi
    install -d -m 750 /etc/claimlock
    chgrp claimlock /etc/claimlock
    ln -sf claimlock/claimlock.toml /etc/claimlock.toml
    systemctl enable --quiet claimlock
    say "installing, with a $action"
    # This must finish even if the connection drops, so it does not write to the connection.
    trap '' HUP
    status=0
    switch >"$work/switch.log" 2>&1 || status=$?
    cat "$work/switch.log" >&2
    [ $status = 0 ] || exit $status
    record_stores
    claimlock doctor --endpoint "$url" --config /etc/claimlock.toml || exit $installed_but_unhealthy
}

# Reads the archive of the files and the package from standard input.
on_host() { # check or install, the instance's URL, the argument of install_files, options
    url=$2 options=$4 work=/etc/claimlock.install
    new=$work/server old=$work/old history=$work/history copy_history=$work/copy-history nonce=$(random)
    # Seconds to wait for a lock. An installation relies on the other instances still serving, so it cannot wait for long.
    if [ "$1" = check ]; then patience=600; else patience=30; fi
    umask 022
    exec 9>/var/run/claimlock-install.lock
    flock --nonblock 9 || { say "waiting for another run of this script" && flock --timeout $patience 9; } ||
        refuse "another run of this script is changing it"
    trap 'rm -rf "$work"' EXIT
    trap 'exit 1' HUP INT PIPE TERM
    rm -rf "$work"
    mkdir -m 700 "$work"
    tar -C "$work" --no-same-owner -xzf -
    chmod 700 "$work/application"
    check_ownership
    read_histories
    contains "$options" --allow-older-copy || check_copy
    prepare_package
    # The first package creates the user whose group must own the files.
    if [ "$1" = install ] && [ -n "$package" ] && ! getent passwd claimlock >/dev/null; then
        apt_install "$package"
        package=
    fi
    prepare_files
    check_files
    if [ "$1" = install ]; then
        install_files "$3"
        return
    fi
    if [ $change = restart ] && [ -e "$old" ] && ! contains "$options" --allow-store-change; then check_stores; fi
    # For check_added_ledger and the copy's history.
    [ -e "$old" ] || echo "new-host $url"
    sed -n "/  /s/^/known /p" "$history"
    sed "s/^/current /" "$new/.installed"
}

if [ "${1-}" = --on-host ]; then
    shift
    on_host "$@"
    exit
fi

# ---- On this machine ----

host_of() { echo "${1%:*}" | tr -d "[]"; }

quote() { printf "'%s' " "$(printf %s "$1" | sed "s/'/'\\\\''/g")"; }

# Runs a command as root. The options end a connection to a host that hangs.
remotely() { # instance, command...
    host=$(host_of "$1") words=
    shift
    for word; do words=$words$(quote "$word"); done
    ${time_limit-} ssh -T -o ConnectTimeout=15 -o ServerAliveInterval=5 -o ServerAliveCountMax=6 "$host" \
        "\$([ \$(id -u) = 0 ] || echo sudo -n) $words"
}

run_on() { # instance, check or install, the argument of install_files
    remotely "$1" sh -c "$(cat "$0")" install.sh --on-host "$2" "https://$1" "${3-}" "$options" <"$files/archive"
}

# Returns 0 if the instance is serving, 1 if it is not, and 255 if its host is unreachable.
probe() (
    # For a login that hangs. macOS has no such command.
    ! command -v timeout >/dev/null || time_limit="timeout --foreground 60"
    remotely "$1" sh -c 'exec "$@" 2>/dev/null' sh \
        claimlock health --endpoint "https://$1" --call-timeout 5s --config /etc/claimlock.toml >/dev/null </dev/null ||
        case $? in 124 | 255) exit 255 ;; *) exit 1 ;; esac
)

# Prints why the instance must keep serving, if it must.
reason_to_keep() { # instance
    if contains "$options" --no-start; then
        echo "it is not restarted, because a change of store was refused"
        return
    elif $serving_host_failed; then
        echo "it is not restarted, because the change failed on another host"
        return
    fi
    ! contains "$options" --allow-outage || return 0
    reason=
    for other in $instances; do
        [ "$other" != "$1" ] || continue
        # Does not wait again for a host that was unreachable.
        if contains "$serving$broken" "$other" && probe "$other" 2>/dev/null; then return; fi
        reason="no other instance is known to be serving. To restart this one anyway, add --allow-outage"
    done
    echo "$reason"
}

# Refuses to start an instance with an added ledger while another may be running without it.
check_added_ledger() {
    grep -q "^adds-ledger " "$files/reports" || return 0
    options="$options --adds-ledger"
    first=$(grep -m1 -E "^(adds-ledger|new-host) " "$files/reports" | cut -d " " -f 2)
    for other in $instances; do
        state=$(grep -F "adds-ledger https://$other " "$files/reports" | cut -d " " -f 3)
        contains "$ready" "$other" || state=unknown
        if [ "https://$other" = "$first" ] || contains " inactive failed" "${state:-inactive}"; then continue; fi
        say "no host is changed: $(host_of "$other") may keep serving without the added ledger, so paid keys could run again." \
            "Run \"systemctl stop claimlock\" on every host first, or add --allow-store-change." "$keep_clients_out."
        exit 1
    done
}

record() { # instance, its host's exit code
    case $2 in
        0 | "$installed_but_unhealthy") updated="$updated $1" ;;
        "$wrong_copy") exit 1 ;;
        "$other_data") options="$options --no-start" && set -- "$1" 1 ;;
    esac
    [ "$2" != "$installed_but_unhealthy" ] || unhealthy="$unhealthy $(host_of "$1")"
    [ "$exit_code" != 0 ] || exit_code=$2
    [ "$exit_code" != "$installed_but_unhealthy" ] || exit_code=83
    if contains "$serving" "$1" && ! contains "$updated" "$1"; then serving_host_failed=true; fi
}

# Adds the versions that the hosts have reported to this copy's history.
remember() { # whether every host has these files
    cat "$files/server/.history" "$files/reports" 2>/dev/null | sed -nE "s/^(known|current) /known /p" >"$files/history"
    ! $1 || grep "^current " "$files/reports" >>"$files/history"
    sort -u -o "$(dirname "$0")/server/.history" "$files/history" || say "warning: this copy's history is not saved"
}

# shellcheck disable=SC2317  # A trap calls it.
summarise() {
    outdated=
    for instance in $instances; do
        contains "$updated" "$instance" || outdated="$outdated $(host_of "$instance")"
    done
    [ -z "$unhealthy" ] || say "" "These hosts have the new files, but fail a check:$unhealthy"
    [ -z "$disconnected" ] || say "" "Disconnected from$disconnected. A change that has begun there finishes or rolls back by itself."
    [ -z "$outdated" ] || say "" "NOT UPDATED:$outdated" \
        "Assume that these hosts still have their old files, and accept any token that you have revoked since." \
        "Fix the errors above, and run this again: $command_line" \
        "If a host is gone for good, remove it from \"instances\" in this script."
    [ -z "$outdated" ] || ! contains "$options" --allow-store-change || say "$keep_clients_out."
}

command_line="$0${1+ $*}" options='' package=''
for argument; do
    if contains " --allow-outage --allow-store-change --allow-older-copy" "$argument"; then
        options="$options $argument"
    elif [ -z "$package" ] && [ "${argument#-}" = "$argument" ]; then
        package=$argument
    else
        say "expected at most one package, but got: $*" \
            "usage: $0 [--allow-outage] [--allow-store-change] [--allow-older-copy] [PACKAGE.deb]"
        exit 2
    fi
done
# An IPv6 address has brackets.
set -f
# Lists for `contains` and the summary.
serving='' broken='' ready='' updated='' unhealthy='' disconnected=''
serving_host_failed=false exit_code=0
files=$(mktemp -d)
trap 'summarise; rm -rf "$files"' EXIT
trap 'exit 129' HUP
trap 'exit 130' INT
trap 'exit 143' TERM
cp -RL "$(dirname "$0")/server/." "$files/server"
# For the trial requests. A host deletes it when the run ends.
mkdir "$files/application"
cp -RL "$(dirname "$0")/application/." "$files/application" 2>/dev/null || true
[ -z "$package" ] || cp "$package" "$files/package.deb"
# Compressed, so that a host notices a truncated copy.
tar -C "$files" -czf "$files/archive" server application ${package:+package.deb}

for instance in $instances; do
    status=0
    probe "$instance" || status=$?
    case $status in
        0) serving="$serving $instance" ;;
        1) broken="$broken $instance" ;;
        *)
            say "$(host_of "$instance") is unreachable. Check it, and accept a new host's key, with: ssh $(host_of "$instance") true"
            record "$instance" 255
            ;;
    esac
done

# Every host is checked before any is changed. Broken ones come first, so that they can take over from the others.
for instance in $broken $serving; do
    echo "== checking $(host_of "$instance")"
    if run_on "$instance" check >>"$files/reports"; then ready="$ready $instance"; else record "$instance" $?; fi
done
[ -z "$ready" ] || { check_added_ledger && remember false; }

for instance in $ready; do
    echo "== $(host_of "$instance")"
    reason=$(reason_to_keep "$instance") status=0 earlier=$disconnected
    disconnected="$earlier $(host_of "$instance")"
    run_on "$instance" install "$reason" || status=$?
    [ $status = 255 ] || disconnected=$earlier
    record "$instance" $status
done
[ -z "$updated" ] || [ "$(echo "$updated" | wc -w)" != "$(echo "$instances" | wc -w)" ] || remember true
exit "$exit_code"
