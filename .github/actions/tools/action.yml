name: Tools
description: Installs the tools that build the binary and its packages.
runs:
  using: composite
  steps:
    - run: rustup toolchain install 1.95 --profile minimal && rustup default 1.95
      shell: bash
    - uses: actions/setup-python@v6
      with: { python-version: "3.11" }
    - uses: actions/setup-node@v6
      with: { node-version: 22 }
    # The crate `raft` brings no protoc for Apple silicon, and refuses newer releases.
    - if: runner.os == 'macOS'
      uses: mamba-org/setup-micromamba@v2
    - if: runner.os == 'macOS'
      run: |
        micromamba create --yes --prefix "$RUNNER_TEMP/protoc" --channel conda-forge libprotobuf=3.21.12
        echo "PROTOC=$RUNNER_TEMP/protoc/bin/protoc" >>"$GITHUB_ENV"
      shell: bash
