# shellcheck shell=bash
# Reads the releases of tests/fixtures/releases.json from Git. Source it in the root of the checkout.

# Prints the commits of all releases, oldest first.
released_commits() { jq -r '.[].commit' tests/fixtures/releases.json; }

last_release() { released_commits | tail -n 1; }

require_commit() { # commit
    git cat-file -e "$1^{commit}" 2>/dev/null && return
    echo "This check needs the commit $1, which this checkout lacks." >&2
    echo "Run \`git fetch --unshallow\`, or clone the repository with its history." >&2
    return 1
}

# Writes a release's files into a folder: the given paths, or else all.
unpack_release() { # commit, folder, path…
    require_commit "$1" && mkdir -p "$2" && git archive "$1" "${@:3}" | tar --extract --directory "$2"
}

# Prints the folder that caches a release's sources and binary.
cache_of_release() { # commit
    realpath -m "${CARGO_TARGET_DIR:-target}/releases/$1"
}
