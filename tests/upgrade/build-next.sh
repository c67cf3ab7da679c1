#!/usr/bin/env bash
# Builds the trial release of next.patch in a copy of the sources, as target/next/tidings.
#
#   tests/upgrade/build-next.sh [PROFILE [FLAG OF CARGO]…]    the profile is release, which is the default, or dev
set -euo pipefail
cd "$(dirname "$0")/../.."
profile=${1:-release}

export CARGO_TARGET_DIR=$PWD/target/next
copy=$CARGO_TARGET_DIR/sources
rm -rf "$copy" && mkdir -p "$copy"
git ls-files -z | tar -c --null -T - | tar -xm -C "$copy"
patch --quiet -p1 -d "$copy" <tests/upgrade/next.patch
(cd "$copy" && cargo build --quiet --locked --profile "$profile" --bin tidings "${@:2}")
cp "$CARGO_TARGET_DIR/${profile/dev/debug}/tidings" "$CARGO_TARGET_DIR/tidings"
