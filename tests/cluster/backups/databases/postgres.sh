PATH=$PATH:$(ls -d /usr/lib/postgresql/*/bin | tail -n 1)
export PGDATA=/data/db PGHOST=/tmp PGDATABASE=postgres TZ=GMT

sql() { psql -XqAt -v ON_ERROR_STOP=1; }
start() {
    pg_ctl start -s -t 200 -o '-k /tmp -c listen_addresses= -c jit=off -c log_checkpoints=off' \
        -o '-c shared_buffers=1MB -c min_wal_size=2MB -c max_wal_size=4MB -c checkpoint_warning=0' >&2
}
create() {
    initdb --auth trust --no-locale --no-sync --data-checksums --wal-segsize 1 >&2
    start
    echo 'create extension amcheck; update pg_database set datistemplate = false;
        drop database template0; drop database template1;' | sql
    # Each checkpoint discards the WAL that could repair a torn copy.
    echo 'checkpoint \watch 0.1' | sql > /dev/null &
}
check() {
    busybox rm $PGDATA/postmaster.pid
    start
    pg_amcheck --heapallindexed --parent-check --schema public >&2
    count_rows
    pg_ctl stop -s -t 200
    pg_checksums >&2
}
