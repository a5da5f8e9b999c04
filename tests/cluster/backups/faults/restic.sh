# Adds pause points inside restic's steps, since it never runs at those of the daemon. At `restic-STEP` the transfer
# has begun and crawls. At `restic-STEP-ended` only the exit code is missing. $HOST is the host's directory.
case "$*" in
    backup*berth-receipt=*) step=receipt ;;
    backup*volume=*) step=upload ;;
    restore*) step=download ;;
    *) exec $RESTIC "$@" ;;
esac
point=$HOST/pause/restic-$step

reach() { echo $$ > "$HOST/restic.pid" && touch "$1.reached"; }
has_begun() {
    case $step in
        upload) find "$RESTIC_REPOSITORY/data" -name '*-tmp-*' -newer "$point" ;;
        download) find "$HOST/data/engine/volumes/._restores" -name _data ;;
    esac | grep -q .
}

if test -e "$point" && ! test -e "$point.reached"; then
    (until has_begun; do kill -0 $$ || exit; sleep 0.1; done; reach "$point") > /dev/null 2>&1 &
    exec $RESTIC --limit-$step 16 "$@"
elif test -e "$point-ended" && ! test -e "$point-ended.reached"; then
    $RESTIC "$@" && reach "$point-ended" && exec sleep 1000
    exit
fi
exec $RESTIC "$@"
