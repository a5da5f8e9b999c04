#!/bin/bash
# Usage: images.sh KIND BERTH SOCKET...
# Imports a stand-in for a public image, made of this machine's programs, with the original's paths and settings.
# What a Dockerfile installs is in it already, so its `pip` and `apt-get` only check the names.
set -euo pipefail
kind=$1 berth=$2
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
install -d "$work/root"
cd "$work/root"

# Adds files and directories of this machine, and the libraries that they load.
add() {
    find -L "$@" -regextype egrep -type d -regex '.*/(tests?|man|config-3.*|ensurepip|lib2to3|pydoc_data|distutils)' \
        -prune -o -type f -print > ../added
    cat ../added >> ../files
    grep -E '/bin/|\.so$' ../added | xargs -r ldd 2> /dev/null | grep -oP '/\S+(?= \(0x)' >> ../files || true
}

script() { { echo '#!/bin/sh -e'; cat; } > "usr/local/bin/$1"; chmod 755 "usr/local/bin/$1"; }

add_python() {
    add /usr/bin/python3 "/usr/lib/$(readlink /usr/bin/python3)"
    # Unquoted, since a pattern brings a module's metadata along.
    for module; do add /usr/lib/python3/dist-packages/$module; done
    ln -s /usr/bin/python3 usr/local/bin/python
}

make_python() {
    tag=python:3.13-slim settings=('CMD ["python3"]')
    add_python "$@"
}

make_flask() {
    make_python click flask 'gunicorn*' itsdangerous jinja2 markupsafe pkg_resources psycopg2 werkzeug
    add /usr/bin/gunicorn
    script pip <<'END'
for file; do :; done
names=$(grep -o '^[a-z0-9]*' "$file")
for name in $names; do test -d "/usr/lib/python3/dist-packages/$name"; done
END
}

make_postgres() {
    home=$(printf '%s\n' /usr/lib/postgresql/*/bin/initdb | sort -V | tail -n 1)
    home=${home%/bin/initdb}
    tag=postgres:17 settings=(
        "ENV PATH=/usr/local/bin:/usr/bin:/bin:$home/bin PGDATA=/var/lib/postgresql/data TZ=UTC"
        'VOLUME /var/lib/postgresql/data' 'EXPOSE 5432' 'STOPSIGNAL SIGINT'
        'ENTRYPOINT ["docker-entrypoint.sh"]' 'CMD ["postgres"]'
    )
    add "$home"/bin/{initdb,pg_isready,postgres} "$home"/lib/{dict_snowball,plpgsql}.so \
        "/usr/share/postgresql/${home##*/}" /usr/share/zoneinfo/UTC /usr/bin/setpriv
    echo postgres:x:999:999::/var/lib/postgresql:/bin/sh >> etc/passwd
    install -d -o 999 -g 999 -m 1777 var/lib/postgresql{,/data} var/run/postgresql
    script docker-entrypoint.sh <<'END'
test "$(id -u)" != 0 || exec /usr/bin/setpriv --reuid 999 --regid 999 --clear-groups "$0" "$@"
if ! test -s "$PGDATA/PG_VERSION"; then
    initdb --encoding UTF8 --pwfile "$POSTGRES_PASSWORD_FILE"
    echo 'host all all all scram-sha-256' >> "$PGDATA/pg_hba.conf"
fi
exec "$@" -h '*'
END
}

make_patroni() {
    make_postgres
    add "$home"/bin/{pg_basebackup,pg_controldata,pg_ctl,pg_rewind,pg_waldump,psql} "$home/lib/libpqwalreceiver.so" \
        /usr/bin/patroni{,ctl}
    add_python cdiff.py click dateutil dns etcd 'patroni*' 'prettytable*' psutil psycopg2 six.py urllib3 wcwidth yaml
    script apt-get <<'END'
for name; do
    case $name in update | install | -*) ;; *) test -d "/usr/lib/python3/dist-packages/${name#python3-}" ;; esac
done
END
}

# It trusts only the certificate in the file $TRUSTED.
make_caddy() {
    tag=caddy:2 settings=(
        'ENV XDG_CONFIG_HOME=/config XDG_DATA_HOME=/data' 'EXPOSE 80 443 443/udp 2019' 'WORKDIR /srv'
        'CMD ["caddy", "run", "--config", "/etc/caddy/Caddyfile", "--adapter", "caddyfile"]'
    )
    add /usr/bin/caddy
    install -d -m 1777 {config,data}/caddy
    install -D -m 644 /dev/null etc/caddy/Caddyfile
    install -D -m 644 "$TRUSTED" etc/ssl/certs/ca-certificates.crt
}

umask 022
install -d bin etc usr/local/bin
install -d -m 1777 tmp
printf '%s\n' root:x:0:0::/root:/bin/sh nobody:x:65534:65534::/nonexistent:/bin/false > etc/passwd
cp /bin/busybox bin
for applet in cat cut grep hostname id rm sh wget; do ln -s busybox "bin/$applet"; done
"make_$kind"
tar -cf ../image.tar --numeric-owner -- *
sort -u ../files | cut -c 2- | tar -rf ../image.tar --dereference --hard-dereference -C / -T -
for socket in "${@:3}"; do
    "$berth" --host "unix://$socket" import "${settings[@]/#/--change=}" ../image.tar "$tag"
done
