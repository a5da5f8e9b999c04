"""python-etcd3: watches that share a stream, leases and locks."""

import queue
import sys
import threading

import etcd3


def connect():
    return etcd3.client(host="127.0.0.1", port=int(sys.argv[1]), timeout=30)


client = connect()

# Each watch on a stream receives only its own events, and none after it is cancelled.
received = {name: queue.Queue() for name in "ab"}
watches = {name: client.add_watch_prefix_callback(f"/{name}/", received[name].put, prev_kv=True) for name in received}
first = client.put("/a/1", "x").header.revision
client.put("/b/1", "y")
for name, value in (("a", b"x"), ("b", b"y")):
    (event,) = received[name].get(timeout=30).events
    assert (event.key, event.value) == (f"/{name}/1".encode(), value)
client.cancel_watch(watches["a"])
client.delete("/a/1")
client.delete("/b/1")
(event,) = received["b"].get(timeout=30).events
assert isinstance(event, etcd3.events.DeleteEvent) and event.prev_value == b"y"
assert received["a"].empty()

# Events with many watchers are batched and share an encoding. Each watch still gets all, in order, per its options.
crowd = [queue.Queue() for _ in range(100)]
for number, own in enumerate(crowd):
    client.add_watch_callback("/crowd", own.put, prev_kv=number % 4 == 0)
values = [str(number).encode() for number in range(50)]
for value in values:
    client.put("/crowd", value)
for number, own in enumerate(crowd):
    events = []
    while len(events) < len(values):
        events += own.get(timeout=30).events
    assert [event.value for event in events] == values
    assert [event.prev_value for event in events[1:]] == (values[:-1] if number % 4 == 0 else [b""] * 49)

# History is available until it is compacted.
assert client.watch_once("/a/1", timeout=30, start_revision=first).value == b"x"
client.compact(first + 1)
try:
    next(client.watch("/a/1", start_revision=first)[0])
except etcd3.exceptions.RevisionCompactedError as error:
    assert error.compacted_revision == first + 1
else:
    raise AssertionError("a watch began before the compaction")

# A lease's keys are deleted together when it expires.
lease = client.lease(600)
client.put("/c/kept", "", lease=lease)
assert [response.TTL for response in lease.refresh()] == [600]
assert (lease.granted_ttl, list(lease.keys)) == (600, [b"/c/kept"])
lease.revoke()
assert client.get("/c/kept") == (None, None) and lease.remaining_ttl == -1
short, do = client.lease(2), client.transactions
client.transaction([], [do.put(f"/b/{name}", "", lease=short) for name in "yx"], [])
assert len(received["b"].get(timeout=30).events) == 2
ended = received["b"].get(timeout=30).events
assert [event.key for event in ended] == [b"/b/x", b"/b/y"] and ended[0].mod_revision == ended[1].mod_revision

# A lock has one holder.
holder, other = client.lock("door", ttl=60), connect().lock("door", ttl=60)
assert holder.acquire() and holder.is_acquired() and not other.is_acquired()
assert holder.release() and other.acquire() and other.is_acquired()

# Concurrent compare-and-swap increments lose no updates.
client.put("/counter", "0")


def count():
    own = connect()
    for _ in range(10):
        while not own.replace("/counter", seen := own.get("/counter")[0], str(int(seen) + 1)):
            pass


threads = [threading.Thread(target=count) for _ in range(3)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
assert client.get("/counter")[0] == b"30"
