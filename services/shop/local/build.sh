#!/bin/sh
# Builds the saga, and installs the packages for Python and Node.js. It repeats only the steps whose inputs have changed.
set -eu

missing() {
    echo "error: the shop needs $1" >&2
    exit 1
}
command -v cargo >/dev/null || missing "Rust; see https://rustup.rs"
python3 -c 'import ensurepip, sys; assert sys.version_info >= (3, 11)' 2>/dev/null ||
    missing "Python 3.11 or newer: apt install python3-venv, or brew install python"
command -v npm >/dev/null && [ "$(node -p process.features.typescript)" = strip ] ||
    missing "Node.js 22.18 or newer with npm; see https://nodejs.org"
command -v psql >/dev/null ||
    missing "PostgreSQL 13 or newer: apt install postgresql, or brew install postgresql"

checkout=../..
(cd $checkout && cargo build --release --bin orders --target-dir target)

inputs="requirements.txt package.json $checkout/runtime/sdk/python/pyproject.toml $checkout/runtime/sdk/typescript/src"
if [ ! -e .venv/installed ] || [ ! -d $checkout/node_modules ] || [ -n "$(find $inputs -newer .venv/installed)" ]; then
    echo "installing the packages for Python and Node.js"
    python3 -m venv .venv
    .venv/bin/pip install --quiet --disable-pip-version-check --requirement requirements.txt
    # The shop and the library are workspaces of the checkout.
    (cd $checkout && npm install --no-audit --no-fund)
    touch .venv/installed
fi
