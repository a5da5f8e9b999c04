sql() { mariadb --no-defaults --socket /tmp/socket --skip-ssl --batch --skip-column-names --unbuffered shop; }
# The table does not fit into the buffer pool, so that pages are written all the time.
start() {
    mariadbd --no-defaults --datadir /data --socket /tmp/socket --skip-networking --skip-grant-tables --skip-ssl \
        --innodb-buffer-pool-size 6M --innodb-log-file-size 4M --innodb-log-buffer-size 2M \
        --innodb-undo-tablespaces 0 --innodb-stats-persistent=0 "$@" >&2 &
    until sql < /dev/null 2> /dev/null; do kill -0 $!; sleep 0.3; done
}
create() {
    mkdir /data/shop
    start --innodb-flush-method O_DIRECT --innodb-linux-aio aio
    # MariaDB would silently do without either.
    test "$(echo 'select @@innodb_use_native_aio and not @@innodb_data_file_buffering' | sql)" = 1
    grep -qF '[aio]' /proc/$!/maps
}
check() {
    start --innodb-flush-method fsync --innodb-use-native-aio=0
    echo 'check table orders, stock extended' | sql > /tmp/report
    cat /tmp/report >&2
    test "$(busybox cut -f 4 /tmp/report | busybox xargs)" = 'OK OK'
    count_rows
}
