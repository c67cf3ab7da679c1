# The parts that `.ci/run` and `.ci/full` share. Source it in the root of the checkout to use their tools yourself.
# shellcheck shell=bash
# shellcheck disable=SC2030,SC2031 # Checks in the background keep their own list of failures.

export TEST_TOOLS="${CARGO_TARGET_DIR:-$PWD/target}/tools"
export PATH="$TEST_TOOLS/bin:$TEST_TOOLS/python/bin:$TEST_TOOLS/js/node_modules/.bin:$PATH"
export NODE_PATH="$TEST_TOOLS/js/node_modules"
# Many images forbid bytecode, so that each of the many Python processes would compile its imports again.
export PYTHONDONTWRITEBYTECODE='' PYTHONPYCACHEPREFIX="$TEST_TOOLS/bytecode"
failures=()
declare -gA background_logs background_pids

# Runs a command, and remembers its failure. Later checks run all the same.
check() {
    printf '\n== %s (at %d s)\n' "$*" "$SECONDS"
    "$@" || failures+=("$*")
}

# Runs the checks of a function beside the following checks.
start_in_background() { # function, argument…
    local log
    log=$(mktemp)
    (failures=() && "$@" && finish) &>"$log" &
    background_pids[$1]=$!
    background_logs[$1]=$log
}

# Waits for these checks, prints their output, and remembers their failures.
wait_for_background() { # function
    local log=${background_logs[$1]}
    wait "${background_pids[$1]}" || failures+=("in the background: $(sed -n 's/^failed: //p' "$log" | paste -sd';')")
    cat "$log" && rm "$log"
}

# Ends the script, with an error if a check has failed.
finish() {
    printf '\n== done (at %d s)\n' "$SECONDS"
    for failure in "${failures[@]}"; do echo "failed: $failure"; done
    exit $((${#failures[@]} > 0))
}

# Prints Git's hash of all files that are not ignored, with the changes that are not committed, and after a patch.
tree_of_sources() ( # [patch]
    folder=$(mktemp -d) && trap 'rm -rf "$folder"' EXIT
    cp "$(git rev-parse --git-path index)" "$folder/index"
    export GIT_INDEX_FILE=$folder/index
    git add --all && { [ $# = 0 ] || git apply --cached "$1"; } && git write-tree
)

# Puts a tree into a folder. Only files that differ are written, so cargo builds only their crates again.
check_out() { # tree, folder
    mkdir -p "$2" && GIT_INDEX_FILE=$2.index git --work-tree="$2" read-tree --reset -u "$1"
}

# Tries every interleaving of the threads that share memory. The flag reaches all crates, so it gets its own folder.
loom() {
    CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-target}/loom" RUSTFLAGS="--cfg tidings_loom" \
        cargo test --locked --quiet --package tidings-types --lib sync -- --nocapture
}

# Runs the libraries' own tests with the binary of a profile: debug or release.
test_libraries() {
    check test_python "$1"
    check test_typescript "$1"
}

test_python() { with_binary "$1" pytest --quiet -m "$([ "$1" = release ] || echo not slow)" runtime/sdk/python; }
test_typescript() { with_binary "$1" npm test --silent --workspace tidings; }

# With debug, the libraries leave out their slow tests, and some kinds of database pools.
with_binary() { # profile, command…
    local -x QUICK_TESTS='' TIDINGS_BIN
    [ "$1" = release ] || QUICK_TESTS=1
    TIDINGS_BIN=$(realpath -m "${CARGO_TARGET_DIR:-target}/$1/tidings")
    "${@:2}"
}

# Packages the crates that are published, and builds each from its package with the oldest Rust that we promise.
package() (
    oldest=$(grep -m1 '^rust-version = ' Cargo.toml | cut -d'"' -f2)
    rust=$TEST_TOOLS/rust-$oldest
    [ -x "$rust/bin/cargo" ] || micromamba create --quiet --yes --prefix "$rust" --channel conda-forge "rust=$oldest" || return
    # Cargo takes a version for immutable, so in a used folder it could build against the packages of an earlier run.
    target=$(mktemp -d "$TEST_TOOLS/package.XXXXXX") && trap 'rm -rf "$target"' EXIT
    mapfile -t crates < <(git grep -l '^publish = true' -- '*/Cargo.toml' | xargs grep -hm1 '^name = ' | cut -d'"' -f2)
    # The system's compiler builds the C code, so it must also link.
    RUSTC=$rust/bin/rustc RUSTFLAGS="-C linker=cc" \
        "$rust/bin/cargo" package --locked --quiet --allow-dirty --target-dir "$target" "${crates[@]/#/--package=}"
)
