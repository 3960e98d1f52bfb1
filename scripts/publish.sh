#!/usr/bin/env bash
# Uploads dist/ and the images. Usage, from `make publish`: publish.sh VERSION COMMIT IMAGE [PART...]
# Most uploads cannot be undone, so every check_PART runs before the first publish_PART.
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "${BASH_SOURCE[0]}")/.."
version=$1 commit=$2 image=$3
shift 3
# The first four can still deny permission after their checks have passed.
parts=(npm npm_server crates pypi images chart maven go github)
[[ $# -gt 0 ]] || set -- "${parts[@]}"

fail() { echo "error: $*" >&2 && exit 1; }
require() { for name; do [[ ${!name:-} ]] || fail "$name is not set"; done; }

# crates.io requires a user agent that names the caller.
http() { curl --silent --show-error --max-time 300 --user-agent "claimlock-release/$version" "$@"; }

# Prints the response, or fails with it.
request() { # URL, curl option...
    local body
    body=$(http "$@" --fail-with-body) || fail "$1 failed: $body"
    echo "$body"
}

# Leaves the response in $work/found.
exists() { # URL
    local status
    status=$(http "$1" --location --retry 3 --output "$work/found" --write-out '%{http_code}')
    [[ $status == 200 || $status == 404 ]] || fail "$1 returned status $status"
    [[ $status == 200 ]]
}

# Prints the variable if it is set, and otherwise a token from trusted publishing.
# PyPI's expires after 15 minutes, so the check and the upload each get their own.
token() { # variable, OIDC audience, npm package
    [[ -z ${!1:-} ]] || { echo "${!1}" && return; }
    [[ ${ACTIONS_ID_TOKEN_REQUEST_URL:-} ]] || fail "$1 is not set, and trusted publishing works only in the release workflow"
    local jwt
    jwt=$(request "$ACTIONS_ID_TOKEN_REQUEST_URL&audience=$2" --header @- <<<"Authorization: Bearer $ACTIONS_ID_TOKEN_REQUEST_TOKEN" |
        jq -er .value)
    case $2 in
    npm:*) request "https://registry.npmjs.org/-/npm/v1/oidc/token/exchange/package/${3/\//%2f}" \
        --request POST --header @- <<<"Authorization: Bearer $jwt" ;;
    crates.io) request https://crates.io/api/v1/trusted_publishing/tokens --json @- <<<"{\"jwt\": \"$jwt\"}" ;;
    pypi) request https://pypi.org/_/oidc/mint-token --json @- <<<"{\"token\": \"$jwt\"}" ;;
    esac | jq -er .token || fail "trusted publishing failed for $2${3:+ ($3)}; see \"First release\" in docs/internals/releasing.md"
}

check_npm_package() { # name, file name without the version
    ! exists "https://registry.npmjs.org/${1/\//%2f}/$version" || fail "npm already has $1 $version"
    publish_npm_package "$@" --dry-run
    [[ -z ${NPM_TOKEN:-} ]] || npm whoami --userconfig "$work/npmrc"
}

# npm can exchange the token itself, but its dry run ignores a failed exchange.
publish_npm_package() { # name, file name without the version, npm option...
    secret=$(token NPM_TOKEN npm:registry.npmjs.org "$1")
    echo "//registry.npmjs.org/:_authToken=$secret" >"$work/npmrc"
    npm publish "${@:3}" --userconfig "$work/npmrc" --access public "./dist/$2-$version.tgz"
}

check_npm() { check_npm_package @claimlock/client claimlock-client; }
publish_npm() { publish_npm_package @claimlock/client claimlock-client; }

check_npm_server() {
    # npm takes one file per version, so a build for another architecture would use up the version.
    tar -xOf "dist/claimlock-server-$version.tgz" package/package.json | jq -e 'any(.cpu[]; . == "x64")' >/dev/null ||
        fail "dist/claimlock-server-$version.tgz has no binary for amd64; run make dist on that architecture"
    check_npm_package claimlock-server claimlock-server
}

publish_npm_server() { publish_npm_package claimlock-server claimlock-server; }

check_crates() {
    crate=https://crates.io/api/v1/crates/claimlock-client
    ! exists "$crate/$version" || fail "crates.io already has claimlock-client $version"
    [[ ${CARGO_REGISTRY_TOKEN:-} ]] || exists "$crate" ||
        fail "trusted publishing cannot create the crate claimlock-client; set CARGO_REGISTRY_TOKEN"
    if [[ ${CARGO_REGISTRY_TOKEN:-} ]]; then
        # This endpoint refuses valid tokens too, but with another message.
        response=$(http https://crates.io/api/v1/me --header @- <<<"Authorization: $CARGO_REGISTRY_TOKEN")
        [[ ! $response =~ 'authentication failed'|'does not match the format' ]] || fail "CARGO_REGISTRY_TOKEN is invalid: $response"
    fi
    # Cargo cannot upload an existing file, so it packages this commit again, with the README that dist.sh rewrote.
    git clone --quiet . "$work/source"
    tar -xOf "dist/claimlock-client-$version.crate" "claimlock-client-$version/README.md" >"$work/source/clients/rust/README.md"
    git -C "$work/source" update-index --assume-unchanged clients/rust/README.md
    publish_crates --dry-run
}

publish_crates() {
    secret=$(token CARGO_REGISTRY_TOKEN crates.io)
    CARGO_REGISTRY_TOKEN=$secret cargo publish "$@" --manifest-path "$work/source/Cargo.toml" --locked --no-verify \
        --package claimlock-client
}

check_pypi() {
    # An interrupted upload of the same files can continue.
    for project in claimlock claimlock-server; do
        ! exists "https://pypi.org/pypi/$project/$version/json" ||
            jq -e --rawfile sums dist/SHA256SUMS 'all(.urls[].digests.sha256; inside($sums))' "$work/found" >/dev/null ||
            fail "PyPI already has other files for $project $version"
        [[ ${PYPI_TOKEN:-} ]] || exists "https://pypi.org/simple/$project/" ||
            fail "PyPI has no project $project, and one workflow cannot create both; set PYPI_TOKEN"
    done
    twine check --strict dist/*.whl "dist/claimlock-$version.tar.gz"
    token PYPI_TOKEN pypi >/dev/null
}

publish_pypi() {
    secret=$(token PYPI_TOKEN pypi)
    TWINE_PASSWORD=$secret twine upload --non-interactive --skip-existing dist/*.whl "dist/claimlock-$version.tar.gz"
}

check_images() {
    require GH_TOKEN GITHUB_ACTOR
    docker buildx version
    docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
    ! docker buildx imagetools inspect "$image:$version" &>/dev/null || fail "ghcr.io already has $image:$version"
    # The release workflow loads native builds. Elsewhere, Docker must emulate the other architecture.
    for arch in amd64 arm64; do
        docker image inspect "claimlock-$arch:$version-$commit"{-slim,} &>/dev/null ||
            DOCKER_DEFAULT_PLATFORM=linux/$arch make docker DOCKER=docker "IMAGE=claimlock-$arch"
    done
}

push_image() { # moving tag, suffix of the other tags
    local tag=$version-$commit$2
    for arch in amd64 arm64; do
        docker tag "claimlock-$arch:$tag" "$image:$tag-$arch"
        docker push "$image:$tag-$arch"
    done
    docker buildx imagetools create "--tag=$image:"{"$tag","$1","$version$2"} "$image:$tag"-{amd64,arm64}
}

publish_images() {
    push_image slim -slim
    push_image latest ''
}

check_chart() {
    require GH_TOKEN GITHUB_ACTOR
    helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
    ! helm show chart "oci://${image%/*}/charts/claimlock" --version "$version" &>/dev/null || fail "ghcr.io already has chart $version"
}

publish_chart() { helm push "dist/claimlock-$version.tgz" "oci://${image%/*}/charts"; }

central() { # method, path, curl option...
    request "https://central.sonatype.com/api/v1/publisher/$2" --request "$1" "${@:3}" \
        --header @- <<<"Authorization: Bearer $MAVEN_CENTRAL_TOKEN"
}

await_central() { # state
    for _ in {1..120}; do
        # The deployment continues even if a poll fails.
        response=$(central POST "status?id=$deployment") || response={}
        case $(jq -r .deploymentState <<<"$response") in
        "$1") return ;;
        FAILED) fail "Maven Central rejected the deployment: $response" ;;
        esac
        sleep 30
    done
    fail "deployment $deployment is not $1 after an hour; check https://central.sonatype.com/publishing before you retry maven"
}

# Maven Central validates the namespace, version, POMs and signatures of a deployment, which stays private until publish_maven.
check_maven() {
    require MAVEN_CENTRAL_TOKEN MAVEN_GPG_KEY
    gpg --batch --import <<<"$MAVEN_GPG_KEY"
    key=$(gpg --list-secret-keys --with-colons | awk -F : '$1 == "fpr" && !seen++ { print $10 }')
    exists "https://keyserver.ubuntu.com/pks/lookup?op=get&search=0x$key" ||
        fail "the signing key is not on the keyserver; run: gpg --keyserver keyserver.ubuntu.com --send-keys $key"
    python3 -m zipfile --extract "dist/claimlock-$version-maven.zip" "$work"
    for file in "$work"/io/claimlock/*/*/*.{jar,pom}; do gpg --batch --armor --detach-sign "$file"; done
    python3 -m zipfile --create "$work/bundle.zip" "$work/io"
    deployment=$(central POST 'upload?publishingType=USER_MANAGED' --form "bundle=@$work/bundle.zip")
    await_central VALIDATED
    staged=true
}

publish_maven() {
    central POST "deployment/$deployment"
    staged=false
    await_central PUBLISHED
}

check_go() {
    require GH_TOKEN
    tags=$(gh api --paginate 'repos/{owner}/{repo}/git/matching-refs/tags/clients/go' --jq '.[].ref')
    ! grep "/v$version$" <<<"$tags" || fail "GitHub already has Go tags for $version"
}

publish_go() {
    for module in clients/go/{,*/}go.mod; do
        gh api 'repos/{owner}/{repo}/git/refs' -f "ref=refs/tags/${module%go.mod}v$version" -f "sha=$(git rev-parse HEAD)"
    done
}

check_github() {
    require GH_TOKEN
    gh api --silent "repos/{owner}/{repo}/git/ref/tags/v$version" || fail "cannot find the tag v$version on GitHub"
    ! gh release view "v$version" &>/dev/null || fail "GitHub already has the release v$version"
}

publish_github() { gh release create "v$version" --verify-tag --title "$version" --notes 'See CHANGELOG.md.' dist/*; }

finish() {
    rm -rf "$work"
    [[ -z $failure ]] || echo "$failure" >&2
    if $staged; then central DELETE "deployment/$deployment"; fi
}

work=$(mktemp -d) staged=false failure='nothing was published'
trap finish EXIT
export GNUPGHOME=$work DOCKER_CONFIG=$work HELM_REGISTRY_CONFIG=$work/helm.json

[[ ${GITHUB_REF_NAME:-v$version} == "v$version" ]] || fail "the tag is $GITHUB_REF_NAME, but the version is $version"
[[ $(git tag --points-at HEAD "v$version") ]] || fail "this commit is not tagged v$version"
[[ -z $(git status --porcelain) ]] || fail "the checkout has uncommitted changes"
[[ $image == ghcr.io/*/* ]] || fail "IMAGE is $image; expected ghcr.io/OWNER/NAME"
(cd dist && sha256sum --check --quiet SHA256SUMS && [[ $(<COMMIT) == "$commit" ]] &&
    tar -xOf "claimlock-$version.tgz" claimlock/values.yaml | grep -xF "  repository: $image" >/dev/null) ||
    fail "dist/ is damaged, or is for another commit or image; run: make dist PGO=1 IMAGE=$image"
for part; do [[ " ${parts[*]} " == *" $part "* ]] || fail "unknown part $part; expected one of: ${parts[*]}"; done

for part; do
    failure="nothing was published: the checks for $part failed"
    "check_$part"
done
while [[ $# -gt 0 ]]; do
    failure="$1 failed; resume with: make publish IMAGE=$image PARTS=\"$*\""
    "publish_$1"
    shift
done
failure=
