"""python-etcd in a task of the stack `shop`, with nothing but the address and a prefix."""
import socket

import etcd

PREFIX = "/projects/shop/python"
# With allow_reconnect, the client asks for the members and would fail over to them.
client = etcd.Client(host="keys.berth.internal", port=2379, allow_reconnect=True, lock_prefix=f"{PREFIX}/locks")
assert set(client.machines) == {"http://keys.berth.internal:2379"}, client.machines

first = client.write(f"{PREFIX}/leader", "a", ttl=600, prevExist=False)
client.test_and_set(f"{PREFIX}/leader", "b", "a")
assert client.watch(PREFIX, index=first.modifiedIndex + 1, recursive=True).value == "b"

holder, other = etcd.Lock(client, "job"), etcd.Lock(client, "job")
assert holder.acquire(lock_ttl=600) and not other.acquire(blocking=False)
holder.release()
assert other.acquire(lock_ttl=600)
client.delete(PREFIX, recursive=True)

# It finds Patroni on all three hosts, at addresses that it reaches.
addresses = {node.value for node in client.read("/services/db").leaves if "/8008-tcp" in node.key}
assert len(addresses) == 3, addresses
for address in addresses:
    socket.create_connection(address.split(":"), timeout=30).close()

registered = client.write("/services/db/9000-tcp", None, ttl=600)
event = client.watch("/services/db", index=registered.modifiedIndex, recursive=True)
assert event.value == f"{socket.gethostbyname(socket.gethostname())}:9000", event

try:
    client.write("/projects/other/leader", "a")
except etcd.EtcdInsufficientPermissions as error:
    assert "berth.keys.write=" in str(error), error
else:
    raise AssertionError("it has written a key of another project")
