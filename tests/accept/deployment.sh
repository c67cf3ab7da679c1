#!/usr/bin/env bash
# Acceptance of the files for systemd, Compose and Kubernetes: one line a check, in some seconds.
#
#   tests/accept/deployment.sh [BINARY]      as in CI
#
# A check whose tool is missing is skipped: `apt-get install systemd`, and
# `pip install check-jsonschema kubernetes-validate`. The tools need no network.
# shellcheck source=tests/accept/common.bash
. "$(dirname "$0")/common.bash" "$@"

unit=cluster-config/systemd/tidings.service
compose=cluster-config/compose.yaml
kubernetes=(cluster-config/kubernetes/*.yaml)

validate() { # name of the check, file, then the tool with its arguments
    local name=$1 file=$2 output status=0
    shift 2
    if ! command -v "$1" >/dev/null; then skip "$name" "$1 is not installed"; return; fi
    output=$("$@" 2>&1) || status=$?
    # systemd-analyze reports unknown settings as warnings, and also looks at other units.
    if [ "$1" = systemd-analyze ] && grep -q "tidings\.service" <<<"$output"; then status=1; fi
    if [ "$status" = 0 ]; then ok "$name" "$file is valid"; else bad "$name" "$file: ${output//$'\n'/ }"; fi
}

settings() { # a node refuses variables that it does not know
    local variables unknown
    variables=$(grep -oh 'TIDINGS_[A-Z_]*__[A-Z_]*' "$compose" "${kubernetes[@]}" "$unit" | sort -u)
    unknown=$("$binary" config reference --quiet | grep -o 'TIDINGS_[A-Z_]*' | sort | comm -13 - <(echo "$variables") | paste -sd ' ')
    if [ -z "$unknown" ]; then ok settings "$(wc -l <<<"$variables") variables exist"; else bad settings "unknown: $unknown"; fi
}

start_as_unit() { # the command line of the unit, in the background, with the settings in $work/tidings.toml
    local command
    read -ra command < <(sed -n 's/^ExecStart=//p' "$unit")
    TIDINGS_CONFIG="$work/tidings.toml" "$binary" "${command[@]:1}" >/dev/null 2>"$work/node.err" &
}

unit_runs_a_node() {
    local port pid ready=no ended=0 began refused=0
    port=$(shuf -i 20000-45000 -n 1)
    printf '[node]\ndata_dir = "%s/data"\n[http]\nport = %s\n' "$work" "$port" >"$work/tidings.toml"
    start_as_unit
    pid=$! began=$SECONDS
    while [ "$ready" = no ] && [ $((SECONDS - began)) -lt 30 ] && kill -0 "$pid" 2>/dev/null; do
        if curl -sf -o "$work/answer" "http://127.0.0.1:$port/readyz"; then ready=yes; else sleep 0.1; fi
    done
    kill -TERM "$pid" 2>/dev/null || true
    wait "$pid" || ended=$?
    # systemd must not restart a node whose settings are wrong.
    echo 'http.port = "none"' >"$work/tidings.toml"
    start_as_unit
    wait $! || refused=$?
    local line="ready=$ready sigterm_exit=$ended wrong_settings_exit=$refused"
    if [ "$line" = "ready=yes sigterm_exit=0 wrong_settings_exit=$(sed -n 's/^RestartPreventExitStatus=//p' "$unit")" ]; then
        ok unit "$line"
    else
        bad unit "$line $(tail -n 3 "$work/node.err")"
    fi
}

# The unit names an installed program, which this machine may not have.
sed "s|^ExecStart=[^ ]*|ExecStart=$binary|" "$unit" >"$work/tidings.service"
validate systemd "$unit" systemd-analyze verify --man=no "$work/tidings.service"
validate compose "$compose" check-jsonschema --builtin-schema vendor.compose-spec "$compose"
validate kubernetes "${kubernetes[*]}" kubernetes-validate --strict --quiet "${kubernetes[@]}"
settings
unit_runs_a_node
exit "$failed"
