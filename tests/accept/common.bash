# shellcheck shell=bash
# What the acceptance scripts share. To be sourced with the binary as its argument; a script that needs
# more than the removal of its folder sets its own trap.
set -Eeuo pipefail
# Otherwise a script that ends early says nothing.
trap 'echo "$0 ends: line $LINENO failed with $?: $BASH_COMMAND" >&2' ERR
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

binary=$(realpath "${1:-target/debug/tidings}")
profile=()
case "$binary" in */release/tidings) profile=(--release) ;; esac
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
failed=0

ok() { printf 'ok   %s: %s\n' "$1" "$2"; }
bad() { printf 'FAIL %s: %s\n' "$1" "$2"; failed=1; }
skip() { printf 'skip %s: %s\n' "$1" "$2"; }
field() { sed -n "s/.*\"$1\": *\([0-9]*\).*/\1/p" <<<"$2"; }

# For a cluster in $dir whose addresses are in $servers.
cluster() { "$binary" "$1" --dir "$dir" -o none "${@:2}" 2>>"$work/err"; }
urls() { "$binary" ps --dir "$dir" -o json 2>/dev/null | grep -o '"url":"[^"]*' | cut -d '"' -f 4 | paste -sd ,; }
client() { "$binary" "$@" --server "$servers" 2>>"$work/err"; }
ps_of() { "$binary" ps --dir "$dir" -o json | tr '{' '\n' | grep "\"node\":\"$1\""; }
pid_of() { ps_of "$1" | grep -o '"pid":[0-9]*' | cut -d : -f 2; }
leader() { client status -o json | sed 's/.*"leader":"\(n[0-9]*\)".*/\1/'; }
publish_mb() { # count; one event each
    local line n
    line="{\"type\":\"a.v1\",\"data\":\"$(head -c 1000000 /dev/zero | tr '\0' a)\"}"
    for n in $(seq "$1"); do echo "$line"; done | client publish t --file - -o none
}
add_node() { "$binary" node add --dir "$dir" -o json | sed 's/.*"node":"\(n[0-9]*\)".*/\1/'; }

install_strace() {
    command -v strace >/dev/null && return 0
    local root=()
    [ "$(id -u)" = 0 ] || root=(sudo -n)
    timeout 60 "${root[@]}" apt-get install -y strace >/dev/null 2>&1 ||
        { timeout 60 "${root[@]}" apt-get update && timeout 60 "${root[@]}" apt-get install -y strace; } >/dev/null 2>&1
}

# The program that loads and judges, called as itself: a file system of one's own needs a new
# namespace around it, and cargo must stay outside.
accept_program() {
    cargo test --quiet "${profile[@]}" --test accept --no-run --message-format=json 2>/dev/null |
        sed -n 's/.*"executable":"\([^"]*\/accept-[^"]*\)".*/\1/p' | tail -n 1
}

# Checks the output of `demo -o json`: every user got one mail and was counted once.
judge_demo() { # exit status, line, what to show of a failure
    local signed mails counted dead
    signed=$(field signed_up "$2") mails=$(field mails "$2")
    counted=$(field analytics "$2") dead=$(field dead_letters "$2")
    if [ "$1" = 0 ] && [ "${signed:-0}" -gt 0 ] && [ "$signed" = "$mails" ] && [ "$signed" = "$counted" ] && [ "$dead" = 0 ]; then
        ok demo "$2"
    else
        bad demo "exit=$1 $2 $3"
    fi
}
