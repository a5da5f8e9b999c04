# Runs as root on a machine: service.sh ETC ACTION [WORD...]. ETC is the folder for Berth's settings there.
set -eu
etc=$1 action=$2
shift 2
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
berth=/usr/local/bin/berth
pid_file=/run/berth-service.pid

has_systemd() { [ -d /run/systemd/system ]; }

# A process that has ended keeps its number until its parent has asked for it.
runs() {
    pid=$(cat "$pid_file" 2> /dev/null) && [ -n "$pid" ] && grep -qs "^$pid (berth) [^Z]" "/proc/$pid/stat"
}

# Repeats a command for so many tenths of a second.
within() {
    left=$1
    shift
    until "$@" > /dev/null 2>&1; do
        left=$((left - 1))
        [ "$left" -gt 0 ] || return 1
        sleep 0.1
    done
}

is_down() { ! runs; }
has_answered() { "$berth" info || ! runs; }

stop() {
    if has_systemd; then
        systemctl daemon-reload
        systemctl stop berth.service
    elif runs; then
        kill "$pid"
        within 600 is_down || { echo "berth has not ended within a minute" >&2; exit 1; }
    fi
}

start() {
    if has_systemd; then
        systemctl --quiet enable berth.service
        systemctl start berth.service || { journalctl --no-pager -o cat -n 5 -u berth.service >&2; exit 1; }
        return
    fi
    runs && return
    # The shell in between writes the number that berth will have.
    rm -f "$pid_file"
    setsid -f sh -c 'echo $$ > "$1" && exec "$2" dev --config "$3"' sh "$pid_file" "$berth" "$etc/berth.toml" \
        < /dev/null >> /var/log/berth.log 2>&1
    within 20 runs || true
    if ! within 600 has_answered || ! runs; then
        tail -n 5 /var/log/berth.log >&2
        exit 1
    fi
}

case $action in
    describe)
        uname -s
        uname -m
        uname -r
        if has_systemd; then echo systemd; else echo none; fi
        if [ -e /usr/bin/berth ] && [ ! -e "$etc/berth.toml" ]; then echo packaged; else echo free; fi
        ;;
    # The program comes on standard input. One that runs keeps its file.
    install)
        mkdir -p /usr/local/bin
        trap 'rm -f "$berth.new"' EXIT
        cat > "$berth.new"
        chmod 755 "$berth.new"
        "$berth.new" --version > /dev/null
        sync "$berth.new"
        mv -f "$berth.new" "$berth"
        ;;
    # UNIT. The settings come on standard input, and may have a password.
    configure)
        mkdir -p "$etc"
        (umask 077 && cat > "$etc/berth.toml.new")
        mv -f "$etc/berth.toml.new" "$etc/berth.toml"
        if has_systemd; then printf %s "$1" > /etc/systemd/system/berth.service; fi
        ;;
    # NAME
    name)
        if has_systemd; then printf '%s\n' "$1" > /etc/hostname; fi
        printf %s "$1" > /proc/sys/kernel/hostname
        ;;
    # NAMES: a new authority, so that all earlier certificates of clients are void.
    certify)
        rm -rf "$etc/tls.new"
        "$berth" cert server --dir "$etc/tls.new" --days 1080 --hosts "$1" > /dev/null 2>&1
        rm -rf "$etc/tls"
        mv "$etc/tls.new" "$etc/tls"
        ;;
    # Prints the authority, a new certificate for a client, and its key.
    credentials)
        name=client-$$
        trap 'rm -f "$etc/tls/$name.pem" "$etc/tls/$name-key.pem"' EXIT
        "$berth" cert client --dir "$etc/tls" --days 1080 --name "$name" > /dev/null 2>&1
        for file in ca "$name" "$name-key"; do
            cat "$etc/tls/$file.pem"
            echo =====
        done
        ;;
    start) start ;;
    stop) stop ;;
    restart)
        stop
        start
        ;;
    # Waits until the store of the cluster answers by a majority.
    settle)
        within 300 "$berth" ls --quorum / || "$berth" ls --quorum / > /dev/null
        ;;
    # Waits until the machine has read the list of hosts: a slow one has not when its join returns.
    listed)
        within 300 "$berth" hosts || "$berth" hosts > /dev/null
        ;;
    # Ends the containers, and removes their network and cgroups. Each WORD is a flag of the engine.
    clear)
        # Otherwise the cluster would wait for this host as for an upgrade.
        trap 'rm -f /run/berth-shutdown' EXIT
        : > /run/berth-shutdown
        stop
        "$berth" engine --stop-containers --until-stdin-ends --listen-dns '' "$@" < /dev/null 2> /dev/null
        ;;
    # Waits until the system has started, whether all of its services have or not.
    booted) if has_systemd; then systemctl is-system-running --wait > /dev/null || true; fi ;;
    reboot) shutdown -r now ;;
    poweroff) shutdown -h now ;;
    berth) exec "$berth" "$@" ;;
esac
