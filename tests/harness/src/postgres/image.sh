#!/bin/bash
# Adds the installed PostgreSQL to the busybox root file system in the tar file $1.
set -euo pipefail
archive=$1
home=$(printf '%s\n' /usr/lib/postgresql/*/bin/initdb | sort -V | tail -n 1)
test -x "$home" || { echo "initdb is missing: cargo xtask provides the Debian package postgresql" >&2; exit 1; }
home=${home%/bin/initdb}

# Of the modules, only those that initdb loads: the JIT compiler alone would triple the image.
programs=("$home"/bin/{initdb,pg_isready,postgres,psql})
modules=("$home"/lib/{dict_snowball,plpgsql}.so)
{
    printf '%s\n' "${programs[@]}" "${modules[@]}" /usr/share/zoneinfo/UTC
    ldd "${programs[@]}" "${modules[@]}" | grep -oP '/\S+(?= \(0x)'
    find "/usr/share/postgresql/${home##*/}" -name man -prune -o -type f -print
} | sort -u | cut -c 2- | tar -rf "$archive" --dereference --hard-dereference -C / -T -

extra=$(mktemp -d)
trap 'rm -r "$extra"' EXIT
cd "$extra"
install -d bin
install -d -o 1000 -g 1000 -m 700 data
ln -s "${programs[@]}" bin
# With wal_level=minimal, loading a table does not put a second copy of it into the volume.
cat > bin/start <<'END'
#!/bin/sh -e
if ! test -e /data/PG_VERSION; then
    initdb --auth trust --no-locale /data
    echo 'host all all all trust' >> /data/pg_hba.conf
    busybox sync -f /data
fi
exec postgres -D /data -h '*' -k /tmp -c jit=off -c wal_level=minimal -c max_wal_senders=0
END
chmod 755 bin/start
tar -rf "$archive" --numeric-owner bin/* data
