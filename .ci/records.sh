# Remembers which checks have passed on these sources, so that `.ci/full` and `tests/bugs/run.sh` can resume.
# Source it in the root of the checkout. It reads these variables:
#
#   FULL_KEEP           a check that has passed on other sources is not run again
#   FULL_SKIP_FAILED    a check that has failed on these sources is not run again
#   FULL_DEADLINE       no check starts after this time, in seconds since 1970
#   FULL_LIST           no check runs; each prints its state, its seconds and its name

# Each line has the tree, `passed` or `failed`, the seconds and the name of a check, with tabs between them.
records=${CARGO_TARGET_DIR:-$PWD/target}/full/records.tsv
mkdir -p "$(dirname "$records")" && touch "$records"

# Prints Git's hash of all files that are not ignored, with the changes that are not committed, and after a patch.
tree_of_sources() ( # [patch]
    folder=$(mktemp -d) && trap 'rm -rf "$folder"' EXIT
    cp "$(git rev-parse --git-path index)" "$folder/index"
    export GIT_INDEX_FILE=$folder/index
    git add --all && { [ $# = 0 ] || git apply --cached "$1"; } && git write-tree
)
tree=$(tree_of_sources)

# Puts a tree into a folder. Only files that differ are written, so cargo builds only their crates again.
check_out() { # tree, folder
    mkdir -p "$2" && GIT_INDEX_FILE=$2.index git --work-tree="$2" read-tree --reset -u "$1"
}

record() { # passed or failed, seconds, name
    printf '%s\t%s\t%s\t%s\n' "$tree" "$@" >>"$records"
}

# Reads names of checks, and puts the state and the seconds before each. The states are:
#
#   passed, failed    the last result on these sources
#   repeated          it has passed, but only after a failure on the same sources
#   earlier           it has not run on these sources, and has passed on the last sources on which it ran
#   open              anything else
with_states() {
    awk -F'\t' -v OFS='\t' -v tree="$tree" -v records="$records" '
        FILENAME == records && $1 == tree {
            state[$4] = $2 == "passed" && $4 in has_failed ? "repeated" : $2
            seconds[$4] = $3
            if ($2 == "failed") has_failed[$4]
        }
        FILENAME == records && $1 != tree { other_state[$4] = $2; other_seconds[$4] = $3 }
        FILENAME == records { next }
        $0 in state { print state[$0], seconds[$0], $0; next }
        other_state[$0] == "passed" { print "earlier", other_seconds[$0], $0; next }
        { print "open", 0, $0 }' "$records" -
}

# Reads names of checks, and prints those that are to be run.
only_due() {
    local due="open"
    [ -n "${FULL_KEEP:-}" ] || due+="|earlier"
    [ -n "${FULL_SKIP_FAILED:-}" ] || due+="|failed"
    with_states | awk -F'\t' -v due="^($due)\$" '$1 ~ due { print $3 }'
}

has_time() { [ -z "${FULL_DEADLINE:-}" ] || ((EPOCHSECONDS < FULL_DEADLINE)); }

# Runs a command if its check is due, and records the result. Later checks run all the same.
once() { # name, command…
    local began=$SECONDS result=passed
    if [ -n "${FULL_LIST:-}" ]; then
        with_states <<<"$1"
    elif has_time && [ -n "$(only_due <<<"$1")" ]; then
        printf '\n== %s (at %d s)\n' "$1" "$SECONDS"
        "${@:2}" || result=failed
        record "$result" $((SECONDS - began)) "$1"
    fi
}

# Reads states, and prints a line for each step, which is the first word of a name.
# Returns 1 if a check has failed, and otherwise 3 if a check has yet to run.
summarize() {
    awk -F'\t' -v keeps="${FULL_KEEP:-}" '
        function row(step) {
            printf "%-12s %7d %7d %7d %7d %8.1f\n", step, n[step, "passed"] + n[step, "repeated"],
                n[step, "earlier"], n[step, "failed"], n[step, "open"], seconds[step] / 60
        }
        {
            split($3, words, " ")
            if (!(words[1] in seconds)) steps[++n_steps] = words[1]
            seconds[words[1]] += $2; n[words[1], $1]++
            seconds["all"] += $2; n["all", $1]++
        }
        $1 == "failed" { notes = notes "failed: " $3 "\n" }
        $1 == "repeated" { notes = notes "passed only when it was repeated: " $3 "\n" }
        END {
            printf "\n%-12s %7s %7s %7s %7s %8s\n", "step", "passed", "earlier", "failed", "open", "minutes"
            for (idx = 1; idx <= n_steps; idx++) row(steps[idx])
            if (n_steps > 1) row("all")
            printf "%s", notes
            if (n["all", "failed"] > 0) exit 1
            if (n["all", "open"] > 0 || (n["all", "earlier"] > 0 && !keeps)) exit 3
        }'
}

# An interrupted check has no result.
trap 'exit 130' INT TERM
