# What fill.sh and the lines of timed.txt may call.
export BERTH_HOST=unix://$CLUSTER_SOCKET COMPOSE_PROJECT_NAME=shop
berth() { "$PROGRAM" "$@"; }
# The same at the host's own socket.
here() { "$PROGRAM" -H "unix://$ENGINE_SOCKET" "$@"; }
route() { curl -sSf --unix-socket "$CLUSTER_SOCKET" "http://berth$1"; }
keys() { local path=$1; shift; curl -sSf "$@" "http://127.0.0.1:2379$path"; }
# A request of the container `reader` to its own keys API.
inside() { here exec reader wget -qO- "http://keys.berth.internal:2379$1"; }
# Prints a line N times `$1` times, with the number in place of each &.
repeat() { seq $((N * $1)) | sed "s|.*|$2|"; }
spare() { "$PROGRAM" -H "unix://$SPARE_SOCKET" "$@"; }
join_token() { berth cluster token | grep -o 'berth-[^ ]*' | tail -1; }
# Deploys the project with one service changed.
deploy_change() {
    echo "services: {s3: {environment: [CHANGE=$RANDOM]}}" > change.yaml
    berth compose -f compose.yaml -f change.yaml up -d
}
