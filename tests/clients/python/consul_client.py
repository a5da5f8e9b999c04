"""py-consul in a task of `app`, with only CONSUL_HTTP_ADDR: registers, passes a TTL check, and watches."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any, Callable

import consul

client = consul.Consul()


def watched(change: Callable[[], Any]) -> list[dict[str, Any]]:
    """What a blocking query for the passing instances returns, which has begun before the change."""
    index, _ = client.health.service("app", passing=True, tag="py")
    with ThreadPoolExecutor() as pool:
        query = pool.submit(consul.Consul().health.service, "app", index=index, wait="40s", passing=True, tag="py")
        assert change()
        later, entries = query.result()
    assert int(later) > int(index)
    return entries


_, web = client.health.service("web", passing=True)
assert len({entry["Node"]["Meta"]["host"] for entry in web}) == 3, web
assert len(client.catalog.service("web", tag="metrics")[1]) == 3

check = consul.Check.ttl("10m")
assert client.agent.service.register("app", service_id="py", port=8001, tags=["py"], meta={"zone": "a"}, check=check)
assert client.agent.checks()["service:py"]["Status"] == "critical"
assert "py" in client.catalog.services()[1]["app"]

[entry] = watched(lambda: client.agent.check.ttl_pass("service:py"))
assert (entry["Service"]["Port"], entry["Service"]["Meta"]) == (8001, {"zone": "a"}), entry
assert not watched(lambda: client.agent.check.ttl_fail("service:py", "no database"))
assert watched(lambda: client.agent.check.ttl_pass("service:py"))
assert not watched(lambda: client.agent.service.maintenance("py", "true", "repair"))
assert watched(lambda: client.agent.service.maintenance("py", "false"))
assert not watched(lambda: client.agent.service.deregister("py"))

assert client.agent.service.register("app", service_id="py", port=8001, tags=["py"], check=check)
assert client.agent.check.ttl_pass("service:py")
