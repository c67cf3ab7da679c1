#!/usr/bin/env bash
# Builds a release from Git into target/releases/COMMIT, unless it is already there: its binary as `tidings`,
# and its libraries in `sources`. If RELEASE_BINARY names a prebuilt binary, only the libraries are built.
#
#   tests/upgrade/build-release.sh [PROFILE] [COMMIT]
#
# The profile is release, which is the default, or dev. The default commit is the last release.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/checks.sh
source tests/upgrade/releases.sh
profile=${1:-release}
commit=${2:-$(last_release)}
cache=$(cache_of_release "$commit")

# The folder gets its final name last, so an interrupted run leaves nothing that looks complete.
if [ ! -d "$cache/sources" ]; then
    rm -rf "$cache/partial"
    unpack_release "$commit" "$cache/partial"
    (
        cd "$cache/partial"
        npm install --silent --no-audit --ignore-scripts
        npm run --silent --workspace tidings prepare
    )
    mv "$cache/partial" "$cache/sources"
fi

if [ -z "${RELEASE_BINARY:-}" ] && [ ! -x "$cache/tidings" ]; then
    echo "Building the release ${commit:0:9}. To skip this, set RELEASE_BINARY to its binary."
    cd "$cache/sources"
    # No test needs more speed than the first level gives.
    CARGO_PROFILE_RELEASE_OPT_LEVEL=1 CARGO_TARGET_DIR=$cache/build \
        cargo build --quiet --locked --profile "$profile" --package tidings-cli --bin tidings
    mv "$cache/build/${profile/dev/debug}/tidings" "$cache/tidings"
    rm -rf "$cache/build"
fi
