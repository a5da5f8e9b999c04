sql() { sqlite3 -bail -cmd '.output /dev/null' -cmd 'pragma wal_autocheckpoint = 100' -cmd .output /data/shop.db; }
create() { echo "pragma journal_mode = $JOURNAL" | sql >&2; }
check() {
    echo 'pragma integrity_check' | sql > /tmp/report
    cat /tmp/report >&2
    test "$(cat /tmp/report)" = ok
    count_rows
}
