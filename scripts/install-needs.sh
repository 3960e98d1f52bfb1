#!/usr/bin/env bash
# Installs what is missing of the named needs, and nothing where all is there.
#
#   scripts/install-needs.sh NEED... [--optional NEED...]
#
# NEED: make, build, server, redis-server, postgresql, pgbouncer, faketime, promtool, etcd, node, python, c++, ps, openssl, cargo-deny,
#   cargo-fuzz, cargo-nextest, rustfmt, clippy, shellcheck, luacheck, sqlfluff, redis-7, redis-8, valkey, go, java, nginx,
#   haproxy, traefik, kubernetes, docker-compose, buildah, systemd-analyze, php, curl, chromium, wrk, cargo-semver-checks, actionlint,
#   helm, dpkg-dev, fakeroot, gh, gpg, twine, spin, prometheus, jq, ip, valgrind, dbos, restate, temporal, grpcurl,
#   plpgsql-check, ssh, ruby-grpc, nodes, rubocop, llvm-tools
# It installs Debian packages as root or with sudo. Otherwise it prints one command that installs all of them.
# An optional need that cannot be installed is printed on stdout. With CI=true, that is also an error.
#
# A need has one or both of these functions:
#   need_NAME    lists its missing system packages, and installs nothing
#   setup_NAME   runs once they are installed, without root
set -euo pipefail

CARGO_DENY_VERSION=0.22.3
CARGO_FUZZ_VERSION=0.13.2
CARGO_NEXTEST_VERSION=0.9.155
CARGO_SEMVER_CHECKS_VERSION=0.51.0
LOCK_TIMEOUT=600
MAVEN_VERSION=3.10.3
MAVEN_SHA512=7d3df2acfb4fd2a6e0e2bd19509e336484cc7c205e6c26bdba4cf5656a6513ee64d97e8de0350eb484b8e905c9b4b0058b9a14086293fed788599b593a3c16ff
SQLFLUFF_VERSION=4.6.1
TOOLS_DIR=${TOOLS_DIR:-$HOME/.local/share/claimlock-tools}

# Debian packages to install, gathered so that one apt-get does it.
packages=()
# Programs to extract from packages, as PACKAGE:PATH.
programs=()

have() { command -v "$1" >/dev/null 2>&1; }

say() { printf '%s\n' "$*" >&2; }

fail() {
    say "error: $*"
    exit 1
}

as_root() {
    if [[ $EUID -eq 0 ]]; then "$@"; else sudo "$@"; fi
}

# Remembers the result, so that a user whom sudo refuses is prompted only once.
can_install() {
    : "${has_permission:=$(have apt-get && as_root true 2>/dev/null && echo true || echo false)}"
    "$has_permission"
}

# apt-get waits only for dpkg's lock. It fails at once on its own locks, with the same exit code as for any error.
apt_get() {
    local errors deadline=$((SECONDS + LOCK_TIMEOUT))
    until errors=$(as_root env LC_ALL=C DEBIAN_FRONTEND=noninteractive \
        apt-get "$@" -q -o "DPkg::Lock::Timeout=$LOCK_TIMEOUT" 2>&1 >&4); do
        [[ $errors == *'Could not get lock'* && $SECONDS -lt $deadline ]] || fail "apt-get $* failed: $errors"
        say "waiting for another package manager to finish"
        sleep 3
    done 4>&2
    [[ -z $errors ]] || say "$errors"
}

# One broken source must not block the packages of the others.
update_lists() { (apt_get update) || say "warning: continuing with the package lists that are available"; }

is_listed() { [[ -n $(apt-cache show "$1" 2>/dev/null) ]]; }

# Whether apt has a package that is new in Debian 13. A fresh system has no package lists yet.
in_apt() {
    is_listed "$1" || grep -qsE '^(1[3-9]|[2-9][0-9])\.' /etc/debian_version || { can_install && update_lists && is_listed "$1"; }
}

missing_count() { echo $((${#packages[@]} + ${#programs[@]})); }

homebrew_name() {
    case $1 in
        gcc | g++ | libc6-dev | make | procps | ca-certificates) ;; # part of macOS or its command-line tools
        redis-server | valkey-tools | etcd-server | php-cli | dpkg-dev) echo "${1%-*}" ;;
        faketime) echo libfaketime ;;
        golang-go) echo go ;;
        lua-check) echo luacheck ;;
        *) echo "$1" ;;
    esac
}

install_instructions() {
    local name names
    # The Bash 3.2 of macOS treats an empty array as unset.
    names=$(printf '%s\n' ${packages[*]-} ${programs[*]-} | cut -d : -f 1 | sort -u | xargs)
    if [[ $(uname -s) == Darwin ]]; then
        echo "tools are missing. Install them with:"
        [[ $names != *gcc* && $names != *g++* && $names != *make* ]] || echo "  xcode-select --install"
        names=$(for name in $names; do homebrew_name "$name"; done | sort -u | xargs)
        [[ -z $names ]] || echo "  brew install $names"
    elif have apt-get; then
        echo "packages are missing, and this user cannot use sudo. Run as root:"
        echo "  apt-get update && apt-get install -y --no-install-recommends $names"
    else
        echo "install this system's equivalents of these Debian packages: $names"
    fi
}

# A subshell, so that the trap runs when it returns or fails.
install_packages() (
    say "installing ${packages[*]}"
    # The tests start their own clusters, so keep Debian from creating one during this installation.
    if [[ " ${packages[*]} " == *' postgresql '* ]]; then
        apt_get install -y --no-install-recommends postgresql-common
        conf=/etc/postgresql-common/createcluster.conf line='create_main_cluster = false # while Claimlock installs PostgreSQL'
        trap 'exit 1' HUP INT TERM PIPE
        trap 'as_root sed -i "/^$line\$/d" "$conf"' EXIT
        grep -q '^ *create_main_cluster' "$conf" || as_root sed -i "1i $line" "$conf"
    fi
    apt_get install -y --no-install-recommends "${packages[@]}"
)

extract_program() ( # package, path in it
    say "installing ${2##*/}"
    folder=$(mktemp -d)
    trap 'rm -rf "$folder"' EXIT
    cd "$folder"
    apt-get download -q "$1"
    dpkg-deb --extract "$1"_*.deb .
    if ldd "$2" | grep 'not found' >/dev/null; then
        libraries=$(dpkg-deb --field "$1"_*.deb Depends | tr , '\n' | grep -E '^ *(lib|zlib)' | paste -sd ,)
        apt_get satisfy -y --no-install-recommends "$libraries"
    fi
    as_root install -m 755 "$2" /usr/local/bin/
)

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

need_postgresql() {
    compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null && return
    have postgres && have initdb && have psql && return
    packages+=(postgresql)
}

# Checks the function bodies of the application schema. It is built for one major version, so it follows PostgreSQL's installation.
have_plpgsql_check() { compgen -G '/usr/share/postgresql/*/extension/plpgsql_check.control' >/dev/null; }

need_plpgsql-check() {
    local directory
    directory=$(compgen -G '/usr/lib/postgresql/*' | tail -n 1) || return 0
    have_plpgsql_check || packages+=("postgresql-${directory##*/}-plpgsql-check")
}

setup_plpgsql-check() { have_plpgsql_check || fail "plpgsql_check needs Debian's PostgreSQL"; }

# The tests run one of their own; the service that Debian's package starts is not wanted.
need_pgbouncer() {
    have pgbouncer || [[ -x /usr/sbin/pgbouncer ]] || take_out pgbouncer usr/sbin/pgbouncer
}

# The tests set the clock of a Redis back with it.
need_faketime() {
    if ! have faketime || { have apt-get && ! compgen -G '/usr/lib/*/faketime/libfaketime.so.1' >/dev/null; }; then
        packages+=(faketime)
    fi
}

# A program out of a package that would start a server on its installation: so the package is not installed.
take_out() { # package, path in it
    programs+=("$1:$2")
}

# Checks metrics and alert rules.
need_promtool() {
    have promtool && return
    if in_apt promtool; then packages+=(promtool); else take_out prometheus usr/bin/promtool; fi
}

need_prometheus() {
    have prometheus || take_out prometheus usr/bin/prometheus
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

setup_traefik() {
    have traefik && return
    from_conda traefik traefik=3 || fail "cannot install Traefik 3: install micromamba, or put traefik on PATH"
    link_tool traefik
}

# A control plane, kubectl and Helm. `make test-helm` puts their directory on PATH.
setup_kubernetes() {
    [[ -x $TOOLS_DIR/kubernetes/bin/kube-apiserver ]] && return
    from_conda kubernetes kubernetes-server=1.34 kubernetes-client=1.34 kubernetes-helm=4 ||
        fail "cannot install Kubernetes 1.34 and Helm 4: install micromamba, or link them into $TOOLS_DIR/kubernetes/bin"
}

# A whole cluster, for tests/system/nodes.
need_nodes() {
    local program
    for program in containerd containerd-shim-runc-v2 ctr; do have $program || take_out containerd usr/bin/$program; done
    [[ -x /usr/lib/cni/bridge ]] || packages+=(containernetworking-plugins)
    have iptables || packages+=(iptables)
    have runc || packages+=(runc)
}

setup_nodes() {
    [[ -x $TOOLS_DIR/nodes/bin/kubelet ]] && return
    from_conda nodes kubernetes-{server,node,client}=1.34 kubernetes-helm=4 etcd coredns ||
        fail "cannot install Kubernetes 1.34, Helm 4, etcd and CoreDNS: install micromamba, or copy them into $TOOLS_DIR/nodes/bin"
}

setup_docker-compose() {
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

# Debian's Node.js, JDK, Maven and Python are too old, so these go in TOOLS_DIR, which the Makefile puts on PATH.
# Node.js runs buf, which the npm registry delivers as a binary, and the TypeScript client.
setup_node() {
    have npx && [[ $(node --print 'parseInt(process.versions.node)') -ge 26 ]] || from_conda node nodejs=26 ||
        fail "Node.js 26 or newer is required: install it from https://nodejs.org, or install micromamba"
}

# For the Go client and tests/robustness. Since 1.21, Go downloads the toolchain that go.mod requires, unless GOTOOLCHAIN forbids it.
have_go() { have go && go -C "$(dirname "${BASH_SOURCE[0]}")/../tests/robustness" list -m >/dev/null 2>&1; }

need_go() { have go || have micromamba || packages+=(golang-go ca-certificates); }

setup_go() {
    have_go || from_conda go go-nocgo || fail "Go 1.27 or newer is required: install it from https://go.dev/dl/, or install micromamba"
}

have_maven() { [[ $(mvn --batch-mode --version 2>/dev/null) =~ Maven\ (3\.[1-9][0-9]|[4-9]) ]]; }

need_java() { have_maven || need_curl; }

setup_java() {
    javac --release 25 --version >/dev/null 2>&1 || from_conda java openjdk=25 ||
        fail "JDK 25 or newer is required: install it from https://adoptium.net, or install micromamba"
    have_maven && return
    say "installing Maven $MAVEN_VERSION"
    local archive=$TOOLS_DIR/maven/maven.tar.gz
    curl --fail --silent --show-error --create-dirs --output "$archive" \
        "https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/$MAVEN_VERSION/apache-maven-$MAVEN_VERSION-bin.tar.gz"
    sha512sum --check --quiet <<<"$MAVEN_SHA512  $archive"
    tar --extract --file "$archive" --directory "$TOOLS_DIR/maven" --strip-components 1
}

# For the Python client, in an environment of its own.
setup_python() {
    python3 -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null || from_conda python python=3.15 ||
        fail "Python 3.15 or newer with venv is required: install it from https://www.python.org, or install micromamba"
    # Later steps must not run the older one that Bash has remembered.
    hash -r
}

# Builds libFuzzer.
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

# Generates and runs the Ruby example of examples/generated-stubs.
need_ruby-grpc() {
    have ruby && ruby -e 'require "grpc"' 2>/dev/null || packages+=(ruby ruby-grpc)
    have grpc_ruby_plugin || packages+=(protobuf-compiler-grpc libprotobuf-dev)
}

# Call the HTTP API in its tests.
need_curl() { have curl || packages+=(curl); }
need_chromium() { have chromium || packages+=(chromium); }

# Generates the load of the gateway's benchmark.
need_wrk() { have wrk || packages+=(wrk); }

need_jq() { have jq || packages+=(jq); }
need_valgrind() { have valgrind || packages+=(valgrind); }
need_ip() { have ip || packages+=(iproute2); }
need_ssh() { have ssh || packages+=(openssh-client); }

# The rivals of benches/checkout. Each SDK has its own directory, so that it cannot change the client's dependencies.
python_sdk() { # directory in TOOLS_DIR, requirement...
    local target=$TOOLS_DIR/$1/sdk pins
    pins="$(python3 --version) ${*:2}"
    grep -qsxF "$pins" "$target/pins" && return
    say "installing ${*:2}"
    rm -rf "$target"
    python3 -m venv "$TOOLS_DIR/$1/installer"
    "$TOOLS_DIR/$1/installer/bin/pip" install --quiet --disable-pip-version-check --target "$target" "${@:2}"
    echo "$pins" >"$target/pins"
}

setup_dbos() { python_sdk dbos dbos==3.9.0 sqlalchemy==2.1.11 'psycopg[binary]==3.3.11'; }

setup_restate() {
    local prefix=$TOOLS_DIR/restate package=@restatedev/restate-server@1.8.1
    setup_node
    # Without --ignore-scripts, a dependency reports the installation over the internet.
    npm ls --prefix "$prefix" "$package" >/dev/null 2>&1 || npm install --prefix "$prefix" --ignore-scripts --no-audit --no-fund "$package"
    python_sdk restate restate-sdk==1.5.5 hypercorn==0.18.0
}

setup_temporal() {
    local version=1.7.0
    compgen -G "$TOOLS_DIR/temporal/server/conda-meta/temporalio-cli-$version-*" >/dev/null ||
        from_conda temporal/server "temporalio-cli==$version" || fail "cannot install Temporal's CLI $version, which needs micromamba"
    python_sdk temporal temporalio==1.39.0
}

# Checks the model of the lock quorum. It preprocesses models with gcc.
need_spin() {
    have spin || packages+=(spin)
    have gcc || packages+=(gcc libc6-dev)
}

need_ps() {
    have ps || packages+=(procps)
}

setup_rustfmt() {
    cargo fmt --version >/dev/null 2>&1 || rustup component add rustfmt
}

setup_clippy() {
    cargo clippy --version >/dev/null 2>&1 || rustup component add clippy
}

setup_llvm-tools() {
    [[ -x $(rustc --print target-libdir)/../bin/llvm-profdata ]] || rustup component add llvm-tools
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
    need_build
}

setup_cargo-deny() { cargo_tool cargo-deny "$CARGO_DENY_VERSION"; }

need_cargo-nextest() { need_build; }
setup_cargo-nextest() { cargo_tool cargo-nextest "$CARGO_NEXTEST_VERSION"; }

need_cargo-semver-checks() { need_build; }

# It must understand the toolchain's rustdoc format, so another version will not do. conda-forge does not have it.
setup_cargo-semver-checks() {
    [[ $(cargo semver-checks --version 2>/dev/null) == *" $CARGO_SEMVER_CHECKS_VERSION" ]] && return
    say "building cargo-semver-checks $CARGO_SEMVER_CHECKS_VERSION, which takes a few minutes"
    # Its own debug profile optimises 400 dependencies, which takes far longer than the check.
    CARGO_PROFILE_DEV_DEBUG=0 cargo install cargo-semver-checks --debug --locked --version "$CARGO_SEMVER_CHECKS_VERSION" \
        --config 'profile.dev.package."*".opt-level=0'
}

need_shellcheck() { have shellcheck || packages+=(shellcheck); }

need_rubocop() { have rubocop || packages+=(rubocop); }

need_luacheck() { have luacheck || packages+=(lua-check); }

python_tool() { # package, version
    have "$1" && return
    setup_python
    python3 -m venv "$TOOLS_DIR/$1"
    "$TOOLS_DIR/$1/bin/pip" install --quiet "$1==$2"
    link_tool "$1"
}

go_tool() { # program, conda package, Go package to build without micromamba
    have "$1" && return
    from_conda "$1" "$2" || { setup_go && CGO_ENABLED=0 GOBIN=$TOOLS_DIR/$1/bin go install "$3"; }
    link_tool "$1"
}

setup_sqlfluff() { python_tool sqlfluff "$SQLFLUFF_VERSION"; }
need_actionlint() { have actionlint || need_go; }
setup_actionlint() { go_tool actionlint actionlint=1.7 github.com/rhysd/actionlint/cmd/actionlint@v1.7.12; }

# Runs the commands of the tutorial for generated stubs.
need_grpcurl() { have grpcurl || need_go; }
setup_grpcurl() { go_tool grpcurl grpcurl github.com/fullstorydev/grpcurl/cmd/grpcurl@v1.9.3; }

# Build, test and publish a release.
need_helm() { have helm || need_go; }
setup_helm() { go_tool helm kubernetes-helm=4 helm.sh/helm/v4/cmd/helm@v4.0.0; }
need_dpkg-dev() { have dpkg-shlibdeps || packages+=(dpkg-dev); }
need_fakeroot() { have fakeroot || packages+=(fakeroot); }
need_gh() { have gh || packages+=(gh); }
need_gpg() { have gpg || packages+=(gnupg); }
setup_twine() { python_tool twine '7.*'; }

# Installs one version of the store. With TOOLS_DIR/NAME/server first on PATH, it replaces any other Redis or Valkey.
store() { # name, package, version, a server to use without micromamba
    local links=$TOOLS_DIR/$1/server server=${4-}
    [[ -x $links/redis-server ]] && return
    if from_conda "$1" "$2=$3"; then server=../bin/$2; fi
    [[ -n $server ]] || fail "cannot install $2 $3: install micromamba, or link that server as $links/redis-server"
    mkdir -p "$links"
    ln -sf "$server" "$links/valkey-server"
    ln -sf "$server" "$links/redis-server"
}

setup_redis-7() { store redis-7 redis-server 7.0; }

setup_redis-8() { store redis-8 redis-server 8; }

# Debian's valkey-server package is only a service and a link to valkey-check-rdb, which is the server under any other name.
system_valkey() { command -v valkey-server || command -v valkey-check-rdb; }

need_valkey() {
    [[ -x $TOOLS_DIR/valkey/server/redis-server ]] || have micromamba || system_valkey >/dev/null && return
    if ! have apt-get || in_apt valkey-tools; then packages+=(valkey-tools); fi
}

setup_valkey() { store valkey valkey-server 9 "$(system_valkey)"; }

need_cargo-fuzz() { need_build; }

setup_cargo-fuzz() {
    cargo fuzz --version >/dev/null 2>&1 && return
    say "installing cargo-fuzz $CARGO_FUZZ_VERSION"
    cargo install cargo-fuzz --locked --version "$CARGO_FUZZ_VERSION"
}

is_defined() { [[ $(type -t "$1") == function ]]; }

list_packages() { # need...
    local need
    packages=() programs=()
    for need in "$@"; do
        if is_defined "need_$need"; then "need_$need"; else is_defined "setup_$need" || fail "no such need: $need"; fi
    done
}

lacks_permission() { [[ $(missing_count) -gt 0 ]] && ! can_install; }

[[ $# -gt 0 ]] || fail "usage: $0 NEED... [--optional NEED...]"
required=
while [[ $# -gt 0 && $1 != --optional ]]; do required+=" $1" && shift; done
optional=${*:2}
# Keep the installers' output out of the list on stdout.
exec 3>&1 >&2

list_packages $required $optional
instructions=
if lacks_permission; then instructions=$(install_instructions); fi
[[ -z $optional ]] || list_packages $required
if lacks_permission; then fail "$instructions"; fi
[[ -z $instructions ]] || say "warning: $instructions"

# A service that a package starts must not inherit the caller's stdout.
[[ $(missing_count) -eq 0 ]] || update_lists 3>&-
[[ ${#packages[@]} -eq 0 ]] || install_packages 3>&-
for program in ${programs[*]-}; do extract_program "${program%:*}" "${program#*:}"; done

# Each runs in its own process, because `set -e` has no effect inside a condition.
unavailable=
for need in $optional; do
    list_packages "$need"
    if lacks_permission || ! "$BASH" "$0" "$need"; then unavailable+=" $need"; fi
done 3>&-
[[ -z $unavailable || ${CI:-} != true ]] || fail "CI=true allows no skipped tests, but these tools cannot be installed:$unavailable"

for need in $required; do
    if is_defined "setup_$need"; then "setup_$need"; fi
done 3>&-
[[ -z $unavailable ]] || echo "${unavailable# }" >&3
