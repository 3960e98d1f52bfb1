# Runs make for the other workflows. Debian 12 sets the oldest glibc that released binaries support.
on:
  workflow_call:
    inputs:
      arguments: {type: string, required: true}
permissions: {contents: read}
jobs:
  make:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      # test-images and test-disk-full mount file systems.
      options: --init ${{ inputs.arguments == 'test-full' && '--privileged' || '' }}
    env: {CARGO_INCREMENTAL: 0}
    steps:
      - uses: actions/checkout@v6
        with: {fetch-depth: 0, persist-credentials: false}
      - uses: mamba-org/setup-micromamba@v3
      # A release builds from source only. scripts/dependency-cache.sh keeps the Rust builds in ~/.cache.
      - if: github.ref_type != 'tag'
        uses: actions/cache@v5
        with:
          path: |
            /usr/local/cargo/registry
            /root/.m2/repository
            ~/.cache
            ~/.npm
            ~/go/pkg/mod
            ${{ inputs.arguments == 'test-full' && 'target/released/*/claimlock' || '' }}
          key: ${{ inputs.arguments }}/${{ hashFiles('.github/workflows/make.yml', 'Cargo.*', 'clients/*/package-lock.json', 'clients/*/pyproject.toml', 'clients/*/go.sum', 'clients/*/pom.xml') }}
          restore-keys: ${{ inputs.arguments }}/
      # Git refuses a checkout that belongs to another user.
      - run: chown -R root . && make ${{ inputs.arguments }}
      - if: github.ref_type == 'tag'
        uses: actions/upload-artifact@v6
        with: {name: dist, path: dist}
