#!/bin/bash
# Writes the tar file $2, unless it exists: the busybox root file system of the tar file $1, with only the installed
# PostgreSQL's server and a database that it copies into an empty /data.
set -euo pipefail
base=$1 archive=$2
exec 9> "$archive.lock"
flock 9
test -e "$archive" && exit
home=$(printf '%s\n' /usr/lib/postgresql/*/bin/initdb | sort -V | tail -n 1)
test -x "$home" || { echo "initdb is missing: cargo xtask provides the Debian package postgresql" >&2; exit 1; }
home=${home%/bin/initdb}

root=$(mktemp -d)
trap 'rm -r "$root"' EXIT
cd "$root"
chmod 755 .
tar -xf "$base"
{
    echo "$home/bin/postgres" "$home/lib/plpgsql.so" "/usr/share/postgresql/${home##*/}/timezonesets/Default"
    ldd "$home/bin/postgres" | grep -oP '/\S+(?= \(0x)'
} | xargs cp --dereference --parents -t .
ln -s "$home/bin/postgres" bin
# ICU's tables would be half of the image, and only initdb reads them.
for tables in $(find . -name 'libicudata.so.*'); do
    echo "const char icudt${tables##*.}_dat[64];" | cc -shared -x c -o "$tables" -
done

install -d -o nobody -m 700 seed data
as_nobody() { TZ=GMT setpriv --reuid nobody "$@" > /dev/null; }
as_nobody "$home/bin/initdb" --auth trust --no-locale --no-sync --username app --wal-segsize 1 seed
cat > seed/postgresql.conf <<'END'
listen_addresses = '*'
unix_socket_directories = ''
shared_buffers = 8MB
min_wal_size = 2MB
max_wal_size = 16MB
jit = off
END
echo 'host all all all trust' >> seed/pg_hba.conf
as_nobody "$home/bin/postgres" --single -D seed -c exit_on_error=on postgres <<'END'
update pg_database set datistemplate = false
drop database template0
drop database template1
create table ledger (id int primary key)
END
# This leaves a single WAL segment.
as_nobody "$home/bin/pg_resetwal" seed
chown -R 1000:1000 seed data
cat > bin/start <<'END'
#!/bin/sh -e
test -e /data/PG_VERSION || busybox cp -a /seed/. /data
exec postgres -D /data
END
chmod 755 bin/start
tar -cf "$archive.new" --numeric-owner -- *
mv "$archive.new" "$archive"
