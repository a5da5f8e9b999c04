# Runs as root on a machine: service.sh ETC ACTION [ARG...]. ETC is Berth's configuration directory there.
set -eu
etc=$1 action=$2
shift 2
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
berth=/usr/local/bin/berth
pid_file=/run/berth-service.pid
unit=/etc/systemd/system/berth.service

has_systemd() { [ -d /run/systemd/system ]; }

# Excludes zombies, which keep their PID until they are reaped.
is_running() {
    pid=$(cat "$pid_file" 2> /dev/null) && [ -n "$pid" ] && grep -qs "^$pid (berth) [^Z]" "/proc/$pid/stat"
}

# within TENTHS COMMAND...: retries a command for up to TENTHS tenths of a second.
within() {
    left=$1
    shift
    until "$@" > /dev/null 2>&1; do
        left=$((left - 1))
        [ "$left" -gt 0 ] || return 1
        sleep 0.1
    done
}

is_down() { ! is_running; }
is_ready_or_down() { "$berth" info || ! is_running; }

stop() {
    if has_systemd; then
        # With hybrid cgroups, running containers may be in the unit's own cgroup.
        mkdir -p /run/systemd/system/berth.service.d
        printf '[Service]\nKillMode=process\n' > /run/systemd/system/berth.service.d/containers.conf
        systemctl daemon-reload
        systemctl stop berth.service
    elif is_running; then
        kill "$pid"
        within 600 is_down || { echo "berth has not ended within a minute" >&2; exit 1; }
    fi
}

start() {
    if has_systemd; then
        # Raises the kernel's neighbour and conntrack limits, and outlives a helper that is killed for memory.
        # It is a drop-in, because an upgrade keeps the unit.
        mkdir -p /etc/systemd/system/berth.service.d
        printf '%s\n' '[Service]' 'ExecStartPre=-/sbin/modprobe -q nf_conntrack' "ExecStartPre=-$berth __raise-limits" \
            OOMPolicy=continue > /etc/systemd/system/berth.service.d/berth-machine.conf
        # This also reloads the units.
        systemctl --quiet enable berth.service
        systemctl start berth.service || { journalctl --no-pager -o cat -n 5 -u berth.service >&2; exit 1; }
        return
    fi
    is_running && return
    # The intermediate shell writes its PID, which berth inherits through exec.
    rm -f "$pid_file"
    setsid -f sh -c 'echo $$ > "$1" && exec "$2" serve --config "$3"' sh "$pid_file" "$berth" "$etc/berth.toml" \
        < /dev/null >> /var/log/berth.log 2>&1
    within 20 is_running || true
    if ! within 600 is_ready_or_down || ! is_running; then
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
    # Reads the binary from standard input. The rename leaves a running binary intact.
    install)
        mkdir -p /usr/local/bin
        trap 'rm -f "$berth.new"' EXIT
        cat > "$berth.new"
        chmod 755 "$berth.new"
        "$berth.new" --version > /dev/null
        sync "$berth.new"
        mv -f "$berth.new" "$berth"
        # A stored unit may call the command by its alias. Everything else in it stays.
        if [ -f "$unit" ]; then sed -i "s|^ExecStart=$berth dev |ExecStart=$berth serve |" "$unit"; fi
        ;;
    # UNIT. Reads the configuration, which may contain a password, from standard input.
    configure)
        mkdir -p "$etc"
        (umask 077 && cat > "$etc/berth.toml.new")
        mv -f "$etc/berth.toml.new" "$etc/berth.toml"
        if has_systemd; then printf %s "$1" > "$unit"; fi
        ;;
    configuration) cat "$etc/berth.toml" ;;
    # NAME
    name)
        if has_systemd; then printf '%s\n' "$1" > /etc/hostname; fi
        printf %s "$1" > /proc/sys/kernel/hostname
        ;;
    # NAMES. Creates a new CA, which invalidates all earlier client certificates.
    certify)
        rm -rf "$etc/tls.new"
        "$berth" cert server --dir "$etc/tls.new" --days 1080 --hosts "$1" > /dev/null 2>&1
        rm -rf "$etc/tls"
        mv "$etc/tls.new" "$etc/tls"
        ;;
    # Prints the CA certificate, a new client certificate and its key.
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
    # Waits until a quorum read of the cluster store succeeds.
    settle)
        within 300 "$berth" ls --quorum / || "$berth" ls --quorum / > /dev/null
        ;;
    # Waits until the machine has loaded the host list. On a slow machine, the join returns before that.
    listed)
        within 300 "$berth" hosts || "$berth" hosts > /dev/null
        ;;
    # Stops the containers and removes their network and cgroups. Each ARG is an engine flag.
    clear)
        # Without this file, the cluster would assume an upgrade and wait for this host.
        trap 'rm -f /run/berth-shutdown' EXIT
        : > /run/berth-shutdown
        stop
        "$berth" engine --stop-containers --until-stdin-ends --listen-dns '' "$@" < /dev/null 2> /dev/null
        ;;
    # Waits until boot has finished, even if some services failed.
    booted) if has_systemd; then systemctl is-system-running --wait > /dev/null || true; fi ;;
    reboot) shutdown -r now ;;
    poweroff) shutdown -h now ;;
    berth) exec "$berth" "$@" ;;
esac
