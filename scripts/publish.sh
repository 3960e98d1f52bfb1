#!/usr/bin/env bash
# Uploads dist/ and the images. Usage, from `make publish`: publish.sh VERSION COMMIT IMAGE [PART...]
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
version=$1 commit=$2 image=$3
shift 3
[[ $# -gt 0 ]] || set -- maven images chart npm pypi crates go github
declare -A credentials=(
    [maven]='MAVEN_CENTRAL_TOKEN MAVEN_GPG_KEY' [images]='GH_TOKEN GITHUB_ACTOR' [chart]='GH_TOKEN GITHUB_ACTOR'
    [npm]=NPM_TOKEN [pypi]=PYPI_TOKEN [crates]=CARGO_REGISTRY_TOKEN [go]=GH_TOKEN [github]=GH_TOKEN
)
refuse() { echo "nothing was published: $*" >&2 && exit 1; }

[[ ${GITHUB_REF_NAME:-v$version} == "v$version" ]] || refuse "the tag is $GITHUB_REF_NAME, but the version is $version"
[[ $(git tag --points-at HEAD "v$version") ]] || refuse "this commit is not tagged v$version"
[[ -z $(git status --porcelain) ]] || refuse "the checkout has uncommitted changes"
[[ $image == ghcr.io/*/* ]] || refuse "IMAGE is $image; expected ghcr.io/OWNER/NAME"
(cd dist && sha256sum --check --quiet SHA256SUMS && [[ $(<COMMIT) == "$commit" ]] &&
    tar -xOf "claimlock-$version.tgz" claimlock/values.yaml | grep -xF "  repository: $image" >/dev/null) ||
    refuse "dist/ is damaged, or is for another commit or image; run: make dist IMAGE=$image"
for part; do
    [[ -v credentials[$part] ]] || refuse "unknown part $part; expected one of: ${!credentials[*]}"
    for name in ${credentials[$part]}; do [[ ${!name:-} ]] || refuse "$part needs $name"; done
done
twine check dist/*.whl "dist/claimlock-$version.tar.gz"
[[ $* != *images* ]] || for arch in amd64 arm64; do
    docker image inspect "claimlock-$arch:$version-$commit"{-slim,} >/dev/null ||
        DOCKER_DEFAULT_PLATFORM=linux/$arch make docker DOCKER=docker "IMAGE=claimlock-$arch"
done

work=$(mktemp -d)
trap 'rm -rf "$work"; [[ $# -eq 0 ]] || echo "$1 failed; resume with: make publish IMAGE=$image PARTS=\"$*\"" >&2' EXIT
export GNUPGHOME=$work DOCKER_CONFIG=$work HELM_REGISTRY_CONFIG=$work/helm.json
while [[ $# -gt 0 ]]; do
    case $1 in
    maven)
        gpg --batch --import <<<"$MAVEN_GPG_KEY"
        python3 -m zipfile --extract "dist/claimlock-$version-maven.zip" "$work"
        for file in "$work"/io/claimlock/*/*/*.{jar,pom}; do gpg --batch --armor --detach-sign "$file"; done
        python3 -m zipfile --create "$work/bundle.zip" "$work/io"
        curl --fail-with-body --header @- --form "bundle=@$work/bundle.zip" <<<"Authorization: Bearer $MAVEN_CENTRAL_TOKEN" \
            'https://central.sonatype.com/api/v1/publisher/upload?publishingType=AUTOMATIC' ;;
    images)
        docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
        for alias in slim latest; do
            suffix=-$alias && suffix=${suffix%-latest}
            tag=$version-$commit$suffix
            for arch in amd64 arm64; do
                docker tag "claimlock-$arch:$tag" "$image:$tag-$arch"
                docker push "$image:$tag-$arch"
            done
            docker buildx imagetools create "--tag=$image:"{"$tag","$alias","$version$suffix"} "$image:$tag"-{amd64,arm64}
        done ;;
    chart)
        helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
        helm push "dist/claimlock-$version.tgz" "oci://${image%/*}/charts" ;;
    npm)
        echo "//registry.npmjs.org/:_authToken=$NPM_TOKEN" >"$work/npmrc"
        npm publish --userconfig "$work/npmrc" --access public "./dist/claimlock-client-$version.tgz" ;;
    pypi) TWINE_PASSWORD=$PYPI_TOKEN twine upload --non-interactive --skip-existing dist/*.whl "dist/claimlock-$version.tar.gz" ;;
    # Cargo cannot upload an existing file, so it packages this commit again.
    crates)
        git clone --quiet . "$work/source"
        tar -xOf "dist/claimlock-$version.crate" "claimlock-$version/README.md" >"$work/source/README.md"
        tar -xOf "dist/claimlock-client-$version.crate" "claimlock-client-$version/README.md" >"$work/source/clients/rust/README.md"
        git -C "$work/source" update-index --assume-unchanged {.,clients/rust}/README.md
        cargo publish --manifest-path "$work/source/Cargo.toml" --locked --no-verify --package claimlock-client --package claimlock ;;
    go)
        for module in clients/go/{,*/}go.mod; do
            gh api 'repos/{owner}/{repo}/git/refs' -f "ref=refs/tags/${module%go.mod}v$version" -f "sha=$(git rev-parse HEAD)"
        done ;;
    github) gh release create "v$version" --verify-tag --title "$version" --notes 'See CHANGELOG.md.' dist/* ;;
    esac
    shift
done
