#!/usr/bin/env bash
# jsonschema 0.66.0 (Rust), jsonschema-regex 0.66.1: a project that pins the exact version of jsonschema stops building.
#
# jsonschema accepts every 0.66.x of its own helper crate, whose patch release has renamed public functions. A project
# with an older Cargo.lock notices nothing, but all new users of that project do. Seen:
#
#   error[E0425]: cannot find function `pattern_witness` in crate `jsonschema_regex`
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cargo new --quiet --lib "$work/user" && cd "$work/user"
# Cargo chooses 0.66.1 by itself; the pins only keep this script repeatable.
cargo add --quiet --no-default-features jsonschema@=0.66.0 jsonschema-value@=0.66.0 jsonschema-regex@=0.66.1
if cargo check --quiet 2>errors; then echo "it builds now" && exit 1; fi
grep -m1 'cannot find function `pattern_witness`' errors
