# Stores without an engine, whose v2 and v3 keys are the rows. Member N is named mN, listens at 127.0.0.N, and has the
# data directory N.
. "${BASH_SOURCE%/*}/steps.sh"
mkdir bin
ln -s "$PROGRAM" bin/berth
PATH=$PWD/bin:$PATH
export BERTH_LISTEN_DNS=
# The running servers by number, and what their clients need.
pids=() scheme=http curl_flags=() etcdctl_flags=()
trap '(($? == 0)) || tail -n 8 ./*.log' EXIT

# launch N COMMAND...: the variables stand for the defaults of a host of its own.
launch() {
    BERTH_NAME=m$1 BERTH_DATA_DIR=$1 BERTH_LISTEN_CLIENT=127.0.0.$1:2379 BERTH_LISTEN_PEER=127.0.0.$1:2380 \
        "${@:2}" > "$1.log" 2>&1 &
    pids[$1]=$!
}

start() { launch "$1" berth store "${@:2}"; }

# Waits until a server has exited, and returns its status.
reap() {
    local pid=${pids[$1]}
    unset "pids[$1]"
    wait "$pid"
}

stop() { for number; do kill "${pids[number]}"; reap "$number"; done; }
crash() { for number; do kill -KILL "${pids[number]}"; reap "$number" || true; done; }

# expect_exit N FRAGMENT: the server must fail with that. Sets $message.
expect_exit() {
    local status=0
    eventually says "$2" cat "$1.log"
    reap "$1" || status=$?
    ((status != 0))
}

at() { berth --endpoints "$scheme://127.0.0.$1:2379" "${@:2}"; }
v2() { curl -fsS -m 20 "${curl_flags[@]}" "$scheme://127.0.0.$1:2379/v2/keys$2" "${@:3}"; }
v3() { etcdctl "${etcdctl_flags[@]}" --endpoints "$scheme://127.0.0.$1:2379" "${@:2}"; }

# Every running server must have exactly the acknowledged rows in both keyspaces, and takes another.
check() {
    local number found
    for number in "${!pids[@]}"; do
        found=$(eventually v2 "$number" '/?recursive=true&quorum=true')
        same "$(grep -oP '"/ledger/(\d+)","value":"\K\1(?=")' <<< "$found" | sort -n || true)" "$(seq $rows)"
        found=$(eventually v3 "$number" get --prefix /ledger/ --print-value-only)
        same "$(sort -n <<< "$found")" "$(seq $rows)"
        rows=$((rows + 1))
        eventually v2 "$number" /ledger/$rows -X PUT -d value=$rows > /dev/null
        eventually v3 "$number" put /ledger/$rows $rows > /dev/null
    done
}

# Kills all servers, and deletes their data.
lose_all() {
    crash "${!pids[@]}"
    rm -rf [1-9]
}
