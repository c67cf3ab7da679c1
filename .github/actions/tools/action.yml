name: Tools
description: Installs the tools that build the binary and its packages.
runs:
  using: composite
  steps:
    - run: rustup toolchain install 1.95 --profile minimal --component llvm-tools && rustup default 1.95
      shell: bash
    - uses: actions/setup-python@v6
      with: { python-version: "3.11" }
    - uses: actions/setup-node@v6
      with: { node-version: 22 }
