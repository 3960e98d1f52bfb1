on: pull_request
permissions: {contents: read}
jobs:
  test:
    uses: ./.github/workflows/make.yml
    with: {arguments: test}
