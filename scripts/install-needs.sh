#!/usr/bin/env bash
# Installs what is missing of the named needs, and nothing where all is there.
#
#   scripts/install-needs.sh NEED...
#
# NEED: make, build, server, redis-server, postgresql, pgbouncer, faketime, promtool, etcd, node, python, c++, ps, openssl, cargo-deny,
#   cargo-fuzz, cargo-nextest, rustfmt, clippy, shellcheck, luacheck, sqlfluff, redis-7, redis-8, valkey, go, java, nginx,
#   haproxy, traefik, kubernetes, docker-compose, buildah, systemd-analyze, php, curl, chromium, wrk, cargo-semver-checks, actionlint,
#   helm, dpkg-dev, fakeroot, gh, gpg, twine
# Debian packages come by apt-get, with sudo where the caller is not root. Elsewhere it says what is
# missing, for you to install.
set -euo pipefail

CARGO_DENY_VERSION=0.20.2
CARGO_FUZZ_VERSION=0.13.2
CARGO_NEXTEST_VERSION=0.9.132
CARGO_SEMVER_CHECKS_VERSION=0.49.0
GO_MINOR_VERSION=26
SQLFLUFF_VERSION=4.5.0
TOOLS_DIR=${TOOLS_DIR:-$HOME/.local/share/claimlock-tools}

# Debian packages to install, gathered so that one apt-get does it.
packages=()

have() { command -v "$1" >/dev/null 2>&1; }

say() { printf '%s\n' "$*" >&2; }

fail() {
    say "error: $*"
    exit 1
}

as_root() {
    if [[ $EUID -eq 0 ]]; then
        "$@"
    elif have sudo; then
        sudo "$@"
    else
        fail "this needs root and there is no sudo; run as root: $*"
    fi
}

install_packages() {
    [[ ${#packages[@]} -gt 0 ]] || return 0
    have apt-get || fail "please install what is missing (Debian's names): ${packages[*]}"
    say "installing ${packages[*]}"
    as_root apt-get update -q
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -q --no-install-recommends "${packages[@]}"
    packages=()
}

need_make() {
    have make || packages+=(make)
}

# Rust itself is the one thing that is expected to be there; with it a C compiler, which links it.
need_build() {
    have cargo || fail "cargo is not on PATH: install Rust as https://rustup.rs says, then try again"
    have cc || packages+=(gcc libc6-dev)
}

# A server for the embedded default, either kind.
need_server() {
    have valkey-server || have redis-server || packages+=(redis-server)
}

need_redis-server() {
    have redis-server || packages+=(redis-server)
}

# The tests start clusters of their own; the one that Debian's package makes and starts is not wanted.
need_postgresql() {
    compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null && return
    have postgres && have initdb && have psql && return
    have apt-get || fail "please install PostgreSQL's server and psql"
    install_packages
    local conf=/etc/postgresql-common/createcluster.conf line='create_main_cluster = false' was_there=0
    packages+=(postgresql-common)
    install_packages
    grep -q '^ *create_main_cluster' "$conf" && was_there=1
    [[ $was_there -eq 1 ]] || as_root sed -i "1i $line" "$conf"
    packages+=(postgresql)
    install_packages
    # Whoever installs another version by hand gets what Debian gives.
    [[ $was_there -eq 1 ]] || as_root sed -i "1{/^$line\$/d}" "$conf"
}

# The tests run one of their own; the service that Debian's package starts is not wanted.
need_pgbouncer() {
    have pgbouncer || [[ -x /usr/sbin/pgbouncer ]] && return
    have apt-get || fail "please install pgbouncer"
    install_packages
    local policy=/usr/sbin/policy-rc.d was_there=0
    [[ -e $policy ]] && was_there=1
    # Debian's own way to keep services from being started when they are installed.
    [[ $was_there -eq 1 ]] || printf '#!/bin/sh\nexit 101\n' | as_root tee "$policy" >/dev/null
    [[ $was_there -eq 1 ]] || as_root chmod 755 "$policy"
    packages+=(pgbouncer)
    install_packages
    [[ $was_there -eq 1 ]] || as_root rm "$policy"
    if have update-rc.d; then as_root update-rc.d pgbouncer disable; fi
}

# The tests set the clock of a Redis back with it.
need_faketime() {
    if ! have faketime || ! compgen -G '/usr/lib/*/faketime/libfaketime.so.1' >/dev/null; then
        packages+=(faketime)
    fi
}

# A program out of a package that would start a server on its installation: so the package is not installed.
take_out() { # package, path in it
    local folder libraries program=${2##*/}
    have apt-get || fail "please install $program (Debian's package: $1)"
    folder=$(mktemp -d)
    say "installing $program"
    (
        cd "$folder"
        apt-get download -q "$1" || { as_root apt-get update -q && apt-get download -q "$1"; }
        dpkg-deb --extract "$1"_*.deb .
        if ldd "$2" | grep 'not found' >/dev/null; then
            libraries=$(dpkg-deb --field "$1"_*.deb Depends | tr , '\n' | grep -E '^ *(lib|zlib)' | paste -sd ,)
            as_root env DEBIAN_FRONTEND=noninteractive apt-get satisfy -y -q --no-install-recommends "$libraries"
        fi
        as_root install -m 755 "$2" /usr/local/bin/
    )
    rm -rf "$folder"
}

# Checks metrics and alert rules.
need_promtool() {
    have promtool || take_out prometheus usr/bin/promtool
}

# For the lock benchmarks and the Kubernetes API server.
need_etcd() {
    have etcd || take_out etcd-server usr/bin/etcd
}

need_nginx() {
    have nginx || take_out nginx usr/sbin/nginx
}

need_haproxy() {
    have haproxy || take_out haproxy usr/sbin/haproxy
}

need_traefik() {
    have traefik && return
    from_conda traefik traefik=3 || fail "cannot install Traefik 3: install micromamba, or put traefik on PATH"
    link_tool traefik
}

# A control plane, kubectl and Helm. `make test-helm` puts their directory on PATH.
need_kubernetes() {
    [[ -x $TOOLS_DIR/kubernetes/bin/kube-apiserver ]] && return
    from_conda kubernetes kubernetes-server=1.34 kubernetes-client=1.34 kubernetes-helm=4 ||
        fail "cannot install Kubernetes 1.34 and Helm 4: install micromamba, or link them into $TOOLS_DIR/kubernetes/bin"
}

need_docker-compose() {
    have docker-compose && return
    from_conda docker-compose docker-compose || fail "cannot install docker-compose: install micromamba, or put it on PATH"
    link_tool docker-compose
}

# debootstrap creates the base images.
need_buildah() {
    have buildah || packages+=(buildah)
    have debootstrap || packages+=(debootstrap)
}

need_systemd-analyze() { have systemd-analyze || packages+=(systemd); }

# Runs buf, which the npm registry delivers as a binary, and the TypeScript client.
need_node() {
    have node || packages+=(nodejs)
    have npx || packages+=(npm)
    install_packages
    [[ $(node --print 'parseInt(process.versions.node)') -ge 20 ]] || from_conda node nodejs=22 ||
        fail "Node.js 20 or newer is required; found $(node --version)"
}

# For the Go client and tests/robustness. Since 1.21, Go downloads the toolchain that go.mod requires, unless GOTOOLCHAIN forbids it.
have_go() { have go && go -C "$(dirname "${BASH_SOURCE[0]}")/../tests/robustness" list -m >/dev/null 2>&1; }

need_go() {
    have_go && return
    from_conda go "go-nocgo=1.$GO_MINOR_VERSION" && return
    have go || packages+=(golang-go ca-certificates)
    install_packages
    have_go || fail "Go 1.$GO_MINOR_VERSION or newer is required: install it from https://go.dev/dl/, or install micromamba"
}

need_java() {
    have javac || packages+=(default-jdk-headless)
    have mvn || packages+=(maven)
    install_packages
    javac --release 17 --version >/dev/null 2>&1 || fail "JDK 17 or newer is required; found $(javac -version 2>&1)"
}

# For the Python client, in an environment of its own.
need_python() {
    have python3 && python3 -c 'import venv, ensurepip' 2>/dev/null || packages+=(python3 python3-venv)
    install_packages
    python3 -c 'import sys; sys.exit(sys.version_info < (3, 10))' || fail "Python 3.10 or newer is required; found $(python3 --version)"
}

# Builds the database of an example, where there is none built for the machine.
need_c++() {
    have c++ || packages+=(g++)
    have make || packages+=(make)
}

# Makes certificates for the tests of the Python client.
need_openssl() {
    have openssl || packages+=(openssl)
}

# Runs the gateway's example.
need_php() { have php || packages+=(php-cli); }

# Call the HTTP API in its tests.
need_curl() { have curl || packages+=(curl); }
need_chromium() { have chromium || packages+=(chromium); }

# Generates the load of the gateway's benchmark.
need_wrk() { have wrk || packages+=(wrk); }

# Checks the model of the lock quorum. It preprocesses models with gcc.
need_spin() {
    have spin || packages+=(spin)
    have gcc || packages+=(gcc libc6-dev)
}

need_ps() {
    have ps || packages+=(procps)
}

need_rustfmt() {
    cargo fmt --version >/dev/null 2>&1 || rustup component add rustfmt
}

need_clippy() {
    cargo clippy --version >/dev/null 2>&1 || rustup component add clippy
}

from_conda() { # directory in TOOLS_DIR, package...
    have micromamba && say "installing ${*:2}" && micromamba create --yes --quiet --prefix "$TOOLS_DIR/$1" --channel conda-forge "${@:2}"
}

link_tool() {
    mkdir -p "$HOME/.cargo/bin"
    ln -sf "$TOOLS_DIR/$1/bin/$1" "$HOME/.cargo/bin/"
}

# Installs a Cargo subcommand: prebuilt if micromamba is available, otherwise from source.
cargo_tool() { # crate, version to build
    cargo "${1#cargo-}" --version >/dev/null 2>&1 && return
    need_build
    install_packages
    if from_conda "$1" "$1"; then
        link_tool "$1"
    else
        say "building $1 $2, which takes a few minutes"
        CARGO_PROFILE_DEV_DEBUG=0 cargo install "$1" --debug --locked --version "$2"
    fi
}

need_cargo-deny() {
    # It fetches the advisories' database with git, over TLS.
    have git || packages+=(ca-certificates git)
    cargo_tool cargo-deny "$CARGO_DENY_VERSION"
}

need_cargo-nextest() { cargo_tool cargo-nextest "$CARGO_NEXTEST_VERSION"; }

# It must understand the toolchain's rustdoc format, so another version will not do. conda-forge does not have it.
need_cargo-semver-checks() {
    [[ $(cargo semver-checks --version 2>/dev/null) == *" $CARGO_SEMVER_CHECKS_VERSION" ]] && return
    need_build
    install_packages
    say "building cargo-semver-checks $CARGO_SEMVER_CHECKS_VERSION, which takes a few minutes"
    CARGO_PROFILE_DEV_DEBUG=0 cargo install cargo-semver-checks --debug --locked --version "$CARGO_SEMVER_CHECKS_VERSION"
}

need_shellcheck() { have shellcheck || packages+=(shellcheck); }

need_luacheck() { have luacheck || packages+=(lua-check); }

python_tool() { # package, version
    have "$1" && return
    need_python
    python3 -m venv "$TOOLS_DIR/$1"
    "$TOOLS_DIR/$1/bin/pip" install --quiet "$1==$2"
    link_tool "$1"
}

go_tool() { # program, conda package, Go package to build without micromamba
    have "$1" && return
    from_conda "$1" "$2" || { need_go && CGO_ENABLED=0 GOBIN=$TOOLS_DIR/$1/bin go install "$3"; }
    link_tool "$1"
}

need_sqlfluff() { python_tool sqlfluff "$SQLFLUFF_VERSION"; }
need_actionlint() { go_tool actionlint actionlint=1.7 github.com/rhysd/actionlint/cmd/actionlint@v1.7.12; }

# Build, test and publish a release.
need_helm() { go_tool helm kubernetes-helm=4 helm.sh/helm/v4/cmd/helm@v4.0.0; }
need_dpkg-dev() { have dpkg-shlibdeps || packages+=(dpkg-dev); }
need_fakeroot() { have fakeroot || packages+=(fakeroot); }
need_gh() { have gh || packages+=(gh); }
need_gpg() { have gpg || packages+=(gnupg); }
need_twine() { python_tool twine '7.*'; }

# Installs one version of the store. With TOOLS_DIR/NAME/server first on PATH, it replaces any other Redis or Valkey.
store() { # name, package, version
    local links=$TOOLS_DIR/$1/server
    [[ -x $links/redis-server ]] && return
    from_conda "$1" "$2=$3" || fail "cannot install $2 $3: install micromamba, or link that server as $links/redis-server"
    mkdir -p "$links"
    ln -sf "../bin/$2" "$links/valkey-server"
    ln -sf "../bin/$2" "$links/redis-server"
}

need_redis-7() { store redis-7 redis-server 7.0; }

need_redis-8() { store redis-8 redis-server 8; }

need_valkey() { store valkey valkey-server 9; }

need_cargo-fuzz() {
    cargo fuzz --version >/dev/null 2>&1 && return
    need_build
    install_packages
    say "installing cargo-fuzz $CARGO_FUZZ_VERSION"
    cargo install cargo-fuzz --locked --version "$CARGO_FUZZ_VERSION"
}

[[ $# -gt 0 ]] || fail "usage: $0 NEED..."
for need in "$@"; do
    [[ $(type -t "need_$need") == function ]] || fail "no such need: $need"
    "need_$need"
done
install_packages
