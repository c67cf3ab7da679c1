#!/usr/bin/env bash
# Builds the trial release of next.patch in a copy of the sources, as target/next/tidings. Of the brokers it has only NATS.
#
#   tests/upgrade/build-next.sh [PROFILE [FLAG OF CARGO]…]    the profile is release, which is the default, or dev
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/checks.sh
profile=${1:-release}

export CARGO_TARGET_DIR=$PWD/target/next
# The patch changes the lowest crate, so all crates are built. No test needs more speed than the first level gives.
export CARGO_PROFILE_RELEASE_OPT_LEVEL=1
copy=$CARGO_TARGET_DIR/sources
patched=$(tree_of_sources tests/upgrade/next.patch)
check_out "$patched" "$copy"
(cd "$copy" && cargo build --quiet --locked --profile "$profile" --package tidings-cli --features nats --bin tidings "${@:2}")
cp "$CARGO_TARGET_DIR/${profile/dev/debug}/tidings" "$CARGO_TARGET_DIR/tidings"
