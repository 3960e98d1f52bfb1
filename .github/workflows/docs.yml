# Builds the documentation site, which checks its links, and publishes that of main on GitHub Pages.
on:
  pull_request:
  push: {branches: [main]}
permissions: {contents: read}
# One run at a time for each branch, so that an older site cannot replace a newer one.
concurrency: docs-${{ github.ref }}
jobs:
  build:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
        with: {persist-credentials: false}
      - uses: actions/setup-node@v6
        with: {node-version: 26, package-manager-cache: false}
      - run: make docs-build
      - uses: actions/upload-pages-artifact@v4
        with: {path: target/site}
  # A separate job keeps the permission to publish from the site's dependencies.
  publish:
    if: github.event_name == 'push'
    needs: build
    runs-on: ubuntu-24.04
    environment: {name: github-pages, url: "${{ steps.deploy.outputs.page_url }}"}
    permissions: {pages: write, id-token: write}
    steps:
      - id: deploy
        uses: actions/deploy-pages@v4
