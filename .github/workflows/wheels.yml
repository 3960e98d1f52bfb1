# Builds the Python client's wheels from the sdist of `make dist`, and checks that each can be imported.
on: workflow_call
permissions: {contents: read}
jobs:
  wheels:
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04, target: x86_64-unknown-linux-gnu, manylinux: "2_28"}
          - {runner: ubuntu-24.04-arm, target: aarch64-unknown-linux-gnu, manylinux: "2_28"}
          - {runner: ubuntu-24.04, target: x86_64-unknown-linux-musl, manylinux: musllinux_1_2}
          - {runner: ubuntu-24.04-arm, target: aarch64-unknown-linux-musl, manylinux: musllinux_1_2}
          - {runner: macos-15-intel, target: x86_64-apple-darwin}
          - {runner: macos-15, target: aarch64-apple-darwin}
          - {runner: windows-2025, target: x86_64-pc-windows-msvc}
    runs-on: ${{ matrix.runner }}
    defaults: {run: {shell: bash}}
    env: {CHECK: "pip install wheels/*.whl && python -c 'import claimlock.aio'"}
    steps:
      - uses: actions/download-artifact@v7
        with: {name: dist, path: dist}
      - run: tar -xzf "dist/claimlock-${GITHUB_REF_NAME#v}.tar.gz" --strip-components 1
      - uses: actions/setup-python@v6
        with: {python-version: "3.15"}
      - uses: PyO3/maturin-action@v1
        with:
          target: ${{ matrix.target }}
          manylinux: ${{ matrix.manylinux }}
          rust-toolchain: "1.100"
          args: --release --out wheels
      - if: ${{ !endsWith(matrix.target, 'musl') }}
        run: bash -c "$CHECK"
      - if: endsWith(matrix.target, 'musl')
        run: docker run --rm --volume "$PWD/wheels:/wheels" python:3.15-alpine sh -c "$CHECK"
      - uses: actions/upload-artifact@v6
        with: {name: "wheel-${{ matrix.target }}", path: wheels}
