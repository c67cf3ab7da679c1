# Keeps a copy of this pod's own certificate, so that the node's container never sees the keys of other nodes.
# All pods of a StatefulSet mount the same secrets, and Kubernetes would not update a subPath after a renewal.
#
# Arguments: the folder with all certificates, the folder for the copy, the node's settings, and an optional cluster id.
set -eu
all=$1 own=$2 settings=$3 cluster=${4:-}
trap 'exit 0' TERM

while true; do
    node=n$(cut -d' ' -f3 "$settings")
    copy=$(mktemp -d "$own/.$node.XXXXXX")
    if [ -n "$cluster" ]; then echo "tidings cluster $cluster" >"$copy/ca.crt"; fi
    unused=$copy
    if cat "$all/$node/ca.crt" >>"$copy/ca.crt" && cp "$all/$node/tls.crt" "$all/$node/tls.key" "$copy"; then
        # The node must see all three files change at once.
        if ! diff -r "$copy" "$own/$node/" >/dev/null 2>&1; then
            unused=$(readlink "$own/$node" || true)
            ln -sfn "$copy" "$own/.next" && mv -T "$own/.next" "$own/$node"
            echo "copied the certificate of $node"
        fi
    fi
    if [ -n "$unused" ]; then rm -r "$unused"; fi
    sleep 2 &
    wait $!
done
