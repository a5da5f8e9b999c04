"""python-etcd3 on gRPC's C library: keys, transactions, large responses, errors and cluster information."""

import sys

import etcd3
import grpc

client = etcd3.client(host="127.0.0.1", port=int(sys.argv[1]), timeout=30)


def expect_error(call, code, text):
    try:
        call()
    except grpc.RpcError as error:
        assert (error.code(), error.details()) == (code, text), error
    else:
        raise AssertionError(f"no error {text}")


assert client.get("/none") == (None, None)
every_byte = bytes(range(256))
client.put(every_byte, every_byte)
value, about = client.get(every_byte)
assert (value, about.key, about.version, about.create_revision) == (every_byte, every_byte, 1, 2)

for name in "bca":
    client.put(f"/dir/{name}", name * 2)
assert [value for value, _ in client.get_prefix("/dir/")] == [b"aa", b"bb", b"cc"]
assert [value for value, _ in client.get_prefix("/dir/", sort_order="descend", sort_target="create")] == [b"aa", b"cc", b"bb"]
assert client.put("/dir/a", "new", prev_kv=True).prev_kv.value == b"aa"

assert client.put_if_not_exists("/once", "1") and not client.put_if_not_exists("/once", "2")
assert client.replace("/once", "1", "3") and not client.replace("/once", "1", "4")
do = client.transactions
held, responses = client.transaction(
    compare=[do.version("/once") == 2, do.create("/none") == 0],
    success=[do.put("/once", "5"), do.txn([do.value("/dir/b") == "bb"], [do.delete("/dir/b")], []), do.get("/once")],
    failure=[],
)
assert held and responses[2][0][0] == b"5" and client.get("/dir/b") == (None, None)
expect_error(
    lambda: client.transaction([], [do.put("/twice", "1"), do.put("/twice", "2")], []),
    grpc.StatusCode.INVALID_ARGUMENT,
    "etcdserver: duplicate key given in txn request",
)

# Exceed the HTTP/2 flow-control window in both directions.
megabyte = every_byte * 4096
for number in range(3):
    client.put(f"/large/{number}", megabyte)
assert [value for value, _ in client.get_prefix("/large/")] == [megabyte] * 3
expect_error(
    lambda: client.put("/large/3", megabyte + megabyte[:600_000]),
    grpc.StatusCode.INVALID_ARGUMENT,
    "etcdserver: request is too large",
)
assert client.delete_prefix("/large/").deleted == 3

(member,) = client.members
status = client.status()
assert status.leader.id == member.id and status.version.startswith("3.") and status.db_size > 0
assert list(client.list_alarms()) == []
client.defragment()
