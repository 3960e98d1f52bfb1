on:
  pull_request:
  push: {branches: [main]}
permissions: {contents: read}
jobs:
  test:
    uses: ./.github/workflows/make.yml
    with: {arguments: test-ci}
  images:
    uses: ./.github/workflows/images.yml
