# Builds both images, and checks that the binary starts in each.
on: workflow_call
permissions: {contents: read}
jobs:
  images:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
        with: {persist-credentials: false}
      - run: make docker
      - run: docker run --rm claimlock:slim --version && docker run --rm claimlock:latest --version
