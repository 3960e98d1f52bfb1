on:
  push: {tags: [v*]}
  workflow_dispatch:
    inputs:
      parts: {description: The PARTS that remain after a failed release. Select its tag., required: true}
permissions: {contents: read}
jobs:
  # A separate job keeps the credentials from the dependencies' install scripts.
  dist:
    uses: ./.github/workflows/make.yml
    with: {arguments: "test-ci test-install PGO=1 IMAGE=ghcr.io/${{ github.repository }}"}
  images:
    uses: ./.github/workflows/images.yml
  wheels:
    needs: dist
    uses: ./.github/workflows/wheels.yml
  # The registries trust this file's name and the environment. PyPI does not accept a reusable workflow.
  publish:
    needs: [dist, images, wheels]
    runs-on: ubuntu-24.04
    environment: release
    permissions: {contents: write, packages: write, id-token: write}
    steps:
      - uses: actions/checkout@v6
        with: {fetch-depth: 0, persist-credentials: false}
      # For npm's trusted publishing, which adds provenance.
      - uses: actions/setup-node@v6
        with: {node-version: 26, package-manager-cache: false}
      - uses: actions/download-artifact@v7
        with: {name: dist, path: dist}
      - uses: actions/download-artifact@v7
        with: {pattern: wheel-*, path: dist, merge-multiple: true}
      - run: cd dist && sha256sum claimlock-*.whl | sort --unique --key 2 --output SHA256SUMS - SHA256SUMS
      - uses: actions/download-artifact@v7
        with: {pattern: images-*, path: target}
      - run: for file in target/images-*/images.tar; do docker load --input "$file"; done
      - run: make publish IMAGE=ghcr.io/${{ github.repository }}
        env:
          PARTS: ${{ inputs.parts }}
          GH_TOKEN: ${{ github.token }}
          NPM_TOKEN: ${{ secrets.NPM_TOKEN }}
          PYPI_TOKEN: ${{ secrets.PYPI_TOKEN }}
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
          MAVEN_CENTRAL_TOKEN: ${{ secrets.MAVEN_CENTRAL_TOKEN }}
          MAVEN_GPG_KEY: ${{ secrets.MAVEN_GPG_KEY }}
