# Builds and tries the packages. For a tag, it attaches them to a draft release, which a person publishes.
name: Release
on:
  push: { tags: ["v*"] }
  workflow_dispatch:
permissions: { contents: read }

jobs:
  packages:
    strategy:
      fail-fast: false
      # A binary can need the glibc with which it was built, so Linux is an old release.
      matrix: { os: [ubuntu-22.04, ubuntu-22.04-arm, macos-15] }
    runs-on: ${{ matrix.os }}
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
      - name: The tag names the version
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: ./.github/actions/tools
      - run: cargo install --locked cargo-cyclonedx@0.5.10
      - run: packaging/build.py
      - run: packaging/check.py --rust target/packages
      - name: The image runs a node
        if: runner.os == 'Linux'
        run: |
          docker build --file packaging/Dockerfile --tag tidings target/dist
          docker run --detach --publish 127.0.0.1:7270:7270 --env "TIDINGS_HTTP__TOKEN=$(openssl rand -hex 16)" tidings
          curl --fail --retry 30 --retry-delay 1 --retry-all-errors http://127.0.0.1:7270/readyz
      - uses: actions/upload-artifact@v5
        with:
          name: ${{ matrix.os }}
          path: target/packages/tidings-*
          if-no-files-found: error

  draft:
    if: github.ref_type == 'tag'
    needs: packages
    runs-on: ubuntu-24.04
    permissions: { contents: write }
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v6
        with: { path: artifacts }
      - name: Collect the files
        run: |
          mkdir release && cd release
          # Each platform has also built the two libraries, of which one copy stays.
          for platform in ../artifacts/*; do cp "$platform"/* .; done
          # The npm package of the library has the file name that Helm would give the chart.
          tar -czf "tidings-${GITHUB_REF_NAME#v}-charts.tar.gz" -C ../cluster-config helm
          sha256sum tidings-* >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file CHANGELOG.md release/*
        env:
          GH_TOKEN: ${{ github.token }}
