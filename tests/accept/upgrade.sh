#!/usr/bin/env bash
# Acceptance of versions: one line a check. Until 0.1.0, files and messages change without migrations,
# so a node must refuse an older data directory, and link only to peers with a version in common.
#
#   tests/accept/upgrade.sh [BINARY]          as in CI
#
# shellcheck source=tests/accept/common.bash
. "$(dirname "$0")/common.bash" "$@"

dir="$work/cluster"
export TIDINGS_REPLICA__TIMEOUTS=relaxed
clean() {
    "$binary" down --wipe --dir "$dir" -o none >/dev/null 2>&1 || true
    rm -rf "$work"
}
trap clean EXIT

# The directory has the IDENTITY file of format 2, and a file in its log.
older_directory() {
    local data="$work/old" before code=0 said
    mkdir -p "$data/log"
    base64 -d >"$data/IDENTITY" <<<VElETg0X8HACAAAAAQAAAAtj0XfexG/TSn9qhhws8KwBAAAAAAAAAAAAAAAAAAAAEBEAAAAAAAA=
    echo events >"$data/log/0000000000000000.seg"
    before=$(cat "$data/IDENTITY" "$data"/log/* | cksum)
    said=$(timeout 20 "$binary" serve --data "$data" --port 0 2>&1) || code=$?
    said=$(grep -o 'IDENTITY has format version 2.*' <<<"$said" || true)
    local line="exit code $code: $said"
    if [ "$code" = 78 ] && [ -n "$said" ] && [ "$before" = "$(cat "$data/IDENTITY" "$data"/log/* | cksum)" ]; then ok "older directory" "$line"; else bad "older directory" "$line"; fi
}

# Says hello to n1 as n3, with a range of versions. Prints the range of n1, or its refusal.
hello() { # oldest, newest
    python3 - "$dir" "$@" <<'END'
import re, socket, ssl, struct, sys

cluster, oldest, newest = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
host, port = re.search(r"n1=([^:]+):(\d+)", open(f"{cluster}/n1/node.toml").read()).groups()
cluster_id = open(f"{cluster}/n1/data/IDENTITY", "rb").read()[16:32]
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.load_verify_locations(f"{cluster}/ca.crt")
context.load_cert_chain(f"{cluster}/n3/tls.crt", f"{cluster}/n3/tls.key")
with context.wrap_socket(socket.create_connection((host, int(port)), 10), server_hostname="n1") as link:
    # The layout is in runtime/link/src/hello.rs. A later version may add fields.
    hello = struct.pack("<BHH16sIQQBQQB", 0, oldest, newest, cluster_id, 3, 99, 1, 1, 1, 1, 0) + b"later"
    link.sendall(struct.pack("<H", len(hello)) + hello)
    stream = link.makefile("rb")
    answer = stream.read(struct.unpack("<H", stream.read(2))[0])
    print(answer[1:].decode() if answer[0] else "linked, versions %d to %d" % struct.unpack("<HH", answer[1:5]))
END
}

negotiation() {
    local older newer later
    cluster up -n 3 --port 0
    cluster kill n3
    older=$(hello 1 3) later=$(hello 900 999) newer=$(hello 1 999)
    local refusal="n1 and n3 have no version in common; update the older one"
    if [ "$older" = "$refusal" ]; then ok "older node" "$older"; else bad "older node" "$older"; fi
    if [ "$later" = "$refusal" ]; then ok "much newer node" "$later"; else bad "much newer node" "$later"; fi
    if [[ $newer = linked* ]]; then ok "newer node" "$newer"; else bad "newer node" "$newer"; fi
}

older_directory
if command -v python3 >/dev/null; then negotiation; else skip negotiation "needs python3"; fi
exit "$failed"
