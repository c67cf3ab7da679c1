#!/usr/bin/env bash
# raft-proto 0.7.0, protobuf-build 0.14.1: the build asks for protoc ">= 3.1.0", and refuses protoc 36.2.
#
# It accepts only the major version 3, which protoc has not reported since release 22. Most machines then use a
# bundled protoc, unless PROTOC is set. Apple silicon has none (tikv/raft-rs#535). Seen on Linux (x86-64):
#
#   The system `protoc` version mismatch, require >= 3.1.0, got 36.2.x, fallback to the bundled `protoc`
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cargo init --quiet --lib --vcs none --name finding
cargo add --quiet raft-proto@=0.7.0 protoc-bin-vendored-linux-x86_64@=3.3.0
cargo update --quiet protobuf-build --precise 0.14.1
cargo vendor --quiet >/dev/null

if PROTOC=$work/vendor/protoc-bin-vendored-linux-x86_64/bin/protoc cargo check --quiet 2>log; then
    echo "the behaviour has changed"
    exit 1
fi
grep -F 'require >= 3.1.0, got 36.2' log || { cat log; exit 1; }
