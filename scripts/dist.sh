#!/usr/bin/env bash
# Packages a release in dist/. Usage, from `make dist`: dist.sh BINARY VERSION COMMIT IMAGE
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
umask 022
binary=$1 version=$2 commit=$3 image=$4
if [[ $("$binary" --version 2>&1) == *'quick build'* ]]; then
    echo "error: $binary is the quick build of 'make run'; package an optimised one with 'make dist'" >&2
    exit 1
fi
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
out=$work/dist source=$work/source
rm -rf dist
mkdir "$out" "$source"
# A copy keeps the output of earlier builds out of the packages.
git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T - | tar -x -C "$source"

# Relative links work only in the repository, so point them at this release's tag.
(cd "$source" && python3 - "$version") <<'PYTHON'
import os, pathlib, re, sys

def absolute(link: re.Match[str]) -> str:
    label, path, fragment = link.groups()
    target = os.path.normpath(page.parent / (path or page.name))
    # Leaves URLs as they are, and code such as `handlers[name](request)`.
    if not (path or fragment) or not os.path.exists(target):
        return link[0]
    view = "raw" if label.startswith("!") else "blob"
    return f"{label}(https://github.com/claimlock/claimlock/{view}/v{sys.argv[1]}/{target}{fragment})"

for page in pathlib.Path().rglob("*.md"):
    page.write_text(re.sub(r"(!\[[^]]*\]|\])\(([^)#]*)([^)]*)\)", absolute, page.read_text()))
PYTHON

# The archive has the layout of /usr/local.
prefix=$work/claimlock-$version-linux-$(uname -m)
install -D "$binary" "$prefix/bin/claimlock"
mkdir -p "$prefix"/share/{doc/claimlock,man/man1,bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
cp LICENSE "$source"/{README,CHANGELOG}.md deploy/systemd/claimlock.service "$prefix/share/doc/claimlock"
"$binary" man --dir "$prefix/share/man/man1" >/dev/null
"$binary" completions bash >"$prefix/share/bash-completion/completions/claimlock"
"$binary" completions zsh >"$prefix/share/zsh/site-functions/_claimlock"
"$binary" completions fish >"$prefix/share/fish/vendor_completions.d/claimlock.fish"
tar -czf "$out/${prefix##*/}.tar.gz" --owner=0 --group=0 --sort=name -C "$work" "${prefix##*/}"

cp -r deploy/debian "$work"
(
    cd "$work"
    root=debian/tmp
    install -D -t $root/DEBIAN debian/{postinst,prerm,postrm}
    install -D -m 640 -t $root/etc debian/claimlock.toml
    echo /etc/claimlock.toml >$root/DEBIAN/conffiles
    mv "$prefix" $root/usr
    mkdir -p $root/usr/lib/systemd/system
    mv $root/usr/{share/doc/claimlock,lib/systemd/system}/claimlock.service
    sed -i 's|/usr/local/bin/|/usr/bin/|' $root/usr/lib/systemd/system/claimlock.service
    mv $root/usr/share/zsh/{site-functions,vendor-completions}
    mv $root/usr/share/doc/claimlock/{LICENSE,copyright}
    gzip -9n $root/usr/share/man/man1/*
    printf 'claimlock (%s) stable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- %s  %s\n' \
        "$version" "$(sed -n 's/^Maintainer: //p' debian/control)" "$(date -R)" >debian/changelog
    # Debian's own libraries come first, because a newer compiler's libgcc may belong to no package.
    dpkg-shlibdeps "-l/lib/$(dpkg-architecture --query DEB_HOST_MULTIARCH)" $root/usr/bin/claimlock
    dpkg-gencontrol
    dpkg-deb --root-owner-group -Zgzip --build $root "$out"
)

sed -i "s|^  repository: claimlock$|  repository: $image|" "$source/deploy/helm/claimlock/values.yaml"
helm package "$source/deploy/helm/claimlock" --destination "$out"
(cd "$source/clients/typescript" && npm ci --ignore-scripts --no-audit --no-fund && npm pack --loglevel warn --pack-destination "$out")
# This builds the wheel from the sdist. Its files have a fixed date, so Cargo would take any earlier build for a current one.
CARGO_TARGET_DIR=$work/target MATURIN_PEP517_ARGS='--compatibility pypi' \
    clients/python/.venv/bin/python -m build --outdir "$out" "$source/clients/python"

# The npm package and the wheel that hold the binary.
server=$source/deploy/test-server
install -D "$binary" "$server/bin/claimlock"
cp LICENSE "$server"
cp "$source/docs/guides/test-your-application.md" "$server/README.md"
(cd "$server" && npm pkg set "cpu[]=$(node -p process.arch)" && npm pack --loglevel warn --pack-destination "$out")
clients/python/.venv/bin/python -m build --wheel --outdir "$work" "$server"
# Without a patcher, this only sets the tag, and fails if the binary needs a library that manylinux does not guarantee.
clients/python/.venv/bin/python -m auditwheel repair --patcher none --wheel-dir "$out" "$work"/claimlock_server-*.whl

mvn --batch-mode --quiet --file "$source/clients/java" --projects '!conformance' -DskipTests -Ddoclint=none \
    "-DaltDeploymentRepository=dist::file://$work/maven" package \
    org.apache.maven.plugins:maven-{source-plugin:3.5.0:jar-no-fork,javadoc-plugin:3.12.0:jar,deploy-plugin:3.2.0:deploy}
# Maven Central writes its own.
find "$work/maven" -name 'maven-metadata.*' -delete
jar --create --no-manifest --file "$out/claimlock-$version-maven.zip" -C "$work/maven" io

# `make test-install` compiles the crate.
cargo package --manifest-path "$source/Cargo.toml" --locked --no-verify --allow-dirty \
    --package claimlock-client --target-dir "$work"
cp "$work"/package/*.crate "$out"

echo "$commit" >"$out/COMMIT"
(cd "$out" && sha256sum -- *) | tee "$work/SHA256SUMS"
mv "$work/SHA256SUMS" "$out"
mv "$out" dist
