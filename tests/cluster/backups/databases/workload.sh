# Follows a database's script, which defines `sql`, `create` and `check`. The argument is `write` or `check`.

# Each transaction adds an order and sells five scattered items. Its number is then appended to /tmp/committed.
write() {
    create
    sql <<END
create table orders (id integer primary key);
create table stock (id integer primary key, sold integer, description varchar(1000));
create index by_sold on stock (sold);
insert into stock with recursive n (i) as (select 0 union all select i + 1 from n where i < 79)
    select a.i * 80 + b.i, 0, '$(printf %01000d 0)' from n a, n b;
END
    busybox awk 'BEGIN { for (order = 1; ; order++) {
        items = int(rand() * 1280)
        for (part = 1; part < 5; part++) items = items "," (part * 1280 + int(rand() * 1280))
        print "begin; insert into orders values (" order ");"
        print "update stock set sold = sold + 1 where id in (" items "); commit; select " order ";"
    } }' | sql > /tmp/committed
}

count_rows() {
    echo 'select count(*) from orders; select max(id) from orders;
        select sum(sold) from stock where length(description) = 1000; select count(*) from stock;' | sql
}

"$1"
