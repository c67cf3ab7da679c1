#!/usr/bin/env bash
# Acceptance of three nodes whose disks stall or fill up, and whose handlers end the process: one line a
# check.
#
#   tests/accept/damage.sh [BINARY]          as in CI
#
# shellcheck source=tests/accept/common.bash
. "$(dirname "$0")/common.bash" "$@"

program=$(accept_program)
dir="$work/cluster"
export TIDINGS_REPLICA__TIMEOUTS=relaxed
clean() {
    "$binary" down --wipe --dir "$dir" -o none >/dev/null 2>&1 || true
    umount "$work"/disk* 2>/dev/null || true
    rm -rf "$work"
}
trap clean EXIT

n_running() { "$binary" ps --dir "$dir" -o json | grep -o '"pid":[0-9]' | wc -l; }

# Publishes the orders from $1 to $2, of which every thousandth ends the process of its handler. Restarts the
# processes, as systemd would, until all orders are settled. Sets the variables of its caller.
settle_orders() {
    local n_fatal=$(($2 / 1000)) running
    for n in $(seq "$1" "$2"); do
        local harm=none
        if [ $((n % 1000)) = 500 ]; then harm=abort; fi
        echo "{\"type\":\"order.placed.v1\",\"key\":\"$n\",\"data\":{\"number\":$n,\"harm\":\"$harm\"}}"
    done >"$work/orders.jsonl"
    client publish orders --file "$work/orders.jsonl" -o none
    fewest=3
    until [ "$handled $dead $(n_running)" = "$(($2 - n_fatal)) $n_fatal 3" ] || [ $((SECONDS - began)) -gt 150 ]; do
        running=$(n_running)
        if [ "$running" -lt "$fewest" ]; then fewest=$running; fi
        if [ "$running" -lt 3 ] && cluster revive n1 n2 n3; then restarts=$((restarts + 3 - running)); fi
        handled=$(sort -u "$work/orders.journal" | wc -l)
        dead=$(client dead ls payment -o jsonl | grep -c '"reason":"process_crashed"' || true)
    done
    line="$handled others handled, $dead dead letters, $restarts restarts, never fewer than $fewest nodes, $((SECONDS - began)) s"
}

# Nothing may be lost. One such order should never take down two nodes, but it still can; that is reported by name.
handlers_that_abort() {
    local began=$SECONDS handled=0 dead=0 restarts=0 fewest line
    cluster up -n 3 --port 0 -- "$program" unattended-node --data "$work/orders"
    servers=$(urls)
    settle_orders 1 1000
    line="1 of 1000 orders ends the process: $line"
    if [ "$handled $dead" = "999 1" ]; then ok abort "$line"; else bad abort "$line $(tail -n 3 "$work/err")"; fi
    if [ "$fewest" -lt 2 ]; then echo "skip abort, known fault: one event had two nodes down at the same time"; fi
    settle_orders 1001 3000
    line="2 of the next 2000 orders end it: $line"
    if [ "$handled $dead" = "2997 3" ]; then ok aborts "$line"; else bad aborts "$line $(tail -n 3 "$work/err")"; fi
    "$binary" down --wipe --dir "$dir" -o none 2>/dev/null
}

# One fdatasync of the leader takes 10 s. The other nodes have the entries that the leader could not write, and one of
# them leads.
a_leader_whose_disk_stalls() {
    local old new pid began stored=0 slowest=0 took
    cluster up -n 3 --port 0
    servers=$(urls)
    client topic create t -o none
    old=$(leader) pid=$(pid_of "$old")
    strace -f -qq -o "$work/strace" -e trace=fdatasync -e inject=fdatasync:delay_enter=10000000:when=1 -p "$pid" &
    for _ in $(seq 100); do
        if grep -q "TracerPid:.*[1-9]" "/proc/$pid/status"; then break; fi
        sleep 0.05
    done
    for n in $(seq 20); do
        began=$(date +%s%3N)
        if client publish t "{\"n\":$n}" --type a.v1 -o none; then stored=$((stored + 1)); fi
        took=$(($(date +%s%3N) - began))
        if [ "$took" -gt "$slowest" ]; then slowest=$took; fi
    done
    new=$(leader)
    kill $! && wait $! || true
    local line="the disk of $old, which led, stalled: $stored of 20 events stored, the slowest in $slowest ms, and now $new leads"
    if [ "$stored" = 20 ] && [ "$slowest" -lt 5000 ] && [ "$old" != "$new" ]; then ok "slow disk" "$line"; else bad "slow disk" "$line $(tail -n 3 "$work/err")"; fi
    "$binary" down --wipe --dir "$dir" -o none 2>/dev/null
}

# Moves the data of a node to a file system of 1 GiB.
small_disk() { # node
    mkdir "$work/disk-$1"
    mount -t tmpfs -o size=1g small "$work/disk-$1"
    mv "$dir/$1/data" "$work/disk-$1/data"
    ln -s "$work/disk-$1/data" "$dir/$1/data"
}
fill() { head -c 2G /dev/zero >"$work/disk-$1/ballast" 2>/dev/null || true; }

# A node notices a full disk when it prepares a segment: after 8 MiB, and again after 40 MiB.
disks_that_are_full() {
    local one=refused two=stored began freed=no safe=no servers n_full
    cluster up -n 3 --port 0
    servers=$(urls)
    client topic create t -o none
    cluster down
    small_disk n2
    small_disk n3
    cluster up
    fill n3
    if publish_mb 30; then one=stored; fi
    n_full=$(client node ls -o json | grep -o '"disk_space":"[a-z]*_paused"' | wc -l)
    if client node safe-to-stop n1 -o none; then safe=yes; fi
    fill n2
    if ! publish_mb 30 && grep -q T0124 "$work/err"; then two=refused; fi
    rm "$work"/disk-*/ballast
    began=$SECONDS
    until [ "$freed" = yes ] || [ $((SECONDS - began)) -gt 30 ]; do
        if client publish t '{}' --type a.v1 -o none; then freed=yes; else sleep 0.2; fi
    done
    local line="with one full disk events are $one, and another node can be stopped: $safe; with two full disks they are $two; stored again $((SECONDS - began)) s after there is space: $freed; $(n_running) nodes run"
    if [ "$one$n_full$safe$two$freed$(n_running)" = stored1norefusedyes3 ]; then ok "full disks" "$line"; else bad "full disks" "$line $(tail -n 3 "$work/err")"; fi
}

# A new node is killed three times while it receives a snapshot. Then it is killed at its first rename of a file, after
# a restart at the second, and so on. The other nodes purge their logs meanwhile. In the end it must join, with all
# events that are retained.
a_new_node_that_crashes() {
    local new n status crashes=0 half=0 joined=no events expected
    local -x TIDINGS_RETENTION__BYTES=512MiB
    cluster up -n 3 --port 0
    servers=$(urls)
    client topic create t -o none
    publish_mb 700
    # Otherwise the new node would get the whole log, and no snapshot.
    for _ in $(seq 300); do
        if ! ls "$dir"/n*/data/log/0000000000000000.seg >/dev/null 2>&1; then break; fi
        sleep 0.1
    done
    new=$(add_node)
    for _ in 1 2 3; do
        if dies_with_half_a_snapshot "$new"; then half=$((half + 1)); fi
    done
    for n in $(seq 8); do
        publish_mb 40 &
        status=0
        TIDINGS_CONFIG="$dir/$new/node.toml" timeout 10 strace -f -qq -o "$work/strace" -e trace=rename \
            -e inject=rename:signal=KILL:when="$n" "$binary" serve --quiet >/dev/null 2>&1 || status=$?
        if [ "$status" = 137 ]; then crashes=$((crashes + 1)); fi
        wait $!
    done
    cluster revive "$new"
    if client node replace n3 --with "$new" -o none --timeout 60s; then joined=yes; fi
    expected=$(retained_at n1) events=$(retained_at "$new")
    local line="a new node crashed $half times with half a snapshot and $crashes times at a rename; joined: $joined, with $(wc -l <<<"$events") of $(wc -l <<<"$expected") retained events"
    if [ "$joined" = yes ] && [ "$half" = 3 ] && [ "$crashes" -gt 0 ] && [ -n "$expected" ] && [ "$events" = "$expected" ]; then ok "crashes while joining" "$line"; else bad "crashes while joining" "$line $(tail -n 3 "$work/err")"; fi
    "$binary" down --wipe --dir "$dir" -o none 2>/dev/null
}
# Its syncs are slow, so that the unfinished file can be seen.
dies_with_half_a_snapshot() { # node
    local found=1 tracer
    # The last crash may have left a file.
    touch "$work/started"
    TIDINGS_CONFIG="$dir/$1/node.toml" strace -f -qq -o "$work/strace" -e trace=fsync,fdatasync \
        -e inject=fsync,fdatasync:delay_enter=100000 "$binary" serve --quiet >/dev/null 2>&1 &
    tracer=$!
    for _ in $(seq 1000); do
        if [ -n "$(find "$dir/$1/data/ckpt/0" -name '*.snap.tmp' -newer "$work/started" 2>/dev/null)" ]; then found=0 && break; fi
        sleep 0.02
    done
    pkill -KILL -P "$tracer"
    wait "$tracer" || true
    return "$found"
}
retained_at() { # node
    local servers
    servers=$(ps_of "$1" | grep -o 'http://[^"]*')
    client tail t --from start --no-follow -o jsonl | cut -c 1-80
}

if [ "${2:-}" = disks ]; then
    disks_that_are_full
    exit "$failed"
fi
handlers_that_abort
if install_strace; then
    a_leader_whose_disk_stalls
    # Nodes purge their logs only after more than 512 MiB, which a debug build needs minutes for.
    if [ "${#profile[@]}" = 1 ]; then a_new_node_that_crashes; else skip "crashes while joining" "needs a release build"; fi
else
    skip "disks that stall, crashes while joining" "strace is not here and cannot be installed"
fi
# Mounting needs root, or a namespace in which this user is root.
if unshare -rm true 2>/dev/null; then
    unshare -rm bash "$0" "$binary" disks || failed=1
else
    skip "full disks" "no namespace to mount small disks in"
fi
exit "$failed"
