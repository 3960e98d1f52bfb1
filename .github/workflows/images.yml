# Builds both images on each architecture, and checks that the binary starts in each.
on: workflow_call
permissions: {contents: read}
jobs:
  images:
    strategy:
      matrix:
        include: [{arch: amd64, runner: ubuntu-24.04}, {arch: arm64, runner: ubuntu-24.04-arm}]
    runs-on: ${{ matrix.runner }}
    # scripts/publish.sh finds the images under this name.
    env: {IMAGE: "claimlock-${{ matrix.arch }}"}
    steps:
      - uses: actions/checkout@v6
        with: {persist-credentials: false}
      - run: make docker
      - run: docker run --rm "$IMAGE:slim" --version && docker run --rm "$IMAGE:latest" --version
      - if: github.ref_type == 'tag'
        run: docker save --output images.tar "$IMAGE"
      - if: github.ref_type == 'tag'
        uses: actions/upload-artifact@v6
        with: {name: "images-${{ matrix.arch }}", path: images.tar}
