#!/bin/sh
# Copies services/shop so that it builds nothing: the copy uses this program of the saga, the python3 of the PATH, and
# the node_modules of this checkout. `.ci/install-tools` installs all their packages.
#     copy.sh FOLDER ORDERS_PROGRAM [--without-inbox]
set -eu
here=$(dirname "$(realpath "$0")")
checkout=$(realpath "$here/../../..")

mkdir -p "$1"
cp -R "$checkout"/services/shop/* "$1"
ln -sfn "$checkout/node_modules" "$1/node_modules"
sed -i -e '/^build =/d' -e 's|\.venv/bin/||' -e "s|\.\./\.\./target/release/orders|$(realpath "$2")|" "$1/tidings.project.toml"
cat "$here/slow_commits.sql" >>"$1/schema.sql"
if [ "${3:-}" = --without-inbox ]; then
    cat "$here/without_inbox.sql" >>"$1/schema.sql"
fi
