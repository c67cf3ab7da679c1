# Fills the empty volume of the first pod from a backup. The other pods then join its node.
#
# Arguments: the data directory, and the further arguments of `tidings backup restore`.
set -eu
data=$1 && shift
if [ "${POD_NAME##*-}" != 1 ]; then exit 0; fi

if [ -e "$data/RESTORING" ]; then
    echo "starting an interrupted restore again"
    find "$data" -mindepth 1 -maxdepth 1 ! -name lost+found ! -name RESTORING -exec rm -r {} +
    rm "$data/RESTORING"
elif [ -e "$data/IDENTITY" ]; then
    echo "the volume already has a node, so nothing is restored"
    exit 0
fi
if tidings status --timeout 5s --output none 2>/dev/null; then
    echo "other nodes are running, so a restore would create a second cluster; unset restore.url and replace this node" >&2
    exit 1
fi
exec tidings backup restore --data "$data" "$@"
