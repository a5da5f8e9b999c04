# What all scripts share. Each runs in an empty directory, as PID 1 of new network, mount and PID namespaces, with the
# binary under test in $PROGRAM. Each defines `check`, which compares the rows with the acknowledged ones and adds more.
set -Eeuo pipefail
shopt -s inherit_errexit
trap 'echo "failed: $BASH_COMMAND, at the lines $LINENO ${BASH_LINENO[*]} of ${FUNCNAME[*]}" >&2' ERR
exec 2>&1 3>&1
scripts=${BASH_SOURCE%/*} rows=0
mount -t tmpfs -o mode=755 work "$PWD"
cd "$PWD"
ip link set lo up

# perform PROCEDURE...: each continues where the last one has ended.
perform() {
    for procedure; do
        echo "# $procedure, after $SECONDS s"
        $procedure
        check
    done
}

# eventually COMMAND...: repeats it until it succeeds, and prints that output. `set -e` does not apply within it.
eventually() {
    local deadline=$((SECONDS + 180))
    until "$@" > attempt.out 2> attempt.err 3> /dev/null; do
        ((SECONDS < deadline)) || { echo "waited for $*" | cat - attempt.out attempt.err >&2; return 1; }
        sleep 0.5
    done
    cat attempt.out
}

same() { [ "$1" = "$2" ] || { printf 'got:\n%s\nexpected:\n%s\n' "$1" "$2" >&2; return 1; }; }

# has_message FRAGMENT: $message has it, as it is or with the layout undone. A clause may have become a sentence, so
# letter case does not count.
has_message() {
    [[ ${message,,} == *"${1,,}"* || $(tr -d '`' <<< "${message,,}" | tr -s ' \n' ' ') == *"${1,,}"* ]] ||
        { echo "\"$1\" is missing in: $message" >&2; return 1; }
}

# says FRAGMENT COMMAND...: it must succeed and print FRAGMENT. Sets $message.
says() {
    message=$("${@:2}" 2>&1) || { echo "$message" >&2; return 1; }
    has_message "$1"
}

# fails FRAGMENT COMMAND...: it must fail and print FRAGMENT. Sets $message.
fails() {
    ! message=$("${@:2}" 2>&1) || { echo "${*:2} has succeeded: $message" >&2; return 1; }
    has_message "$1"
}

# advice PATTERN: prints what matches in $message.
advice() { grep -m 1 -oP -- "$1" <<< "$message"; }
