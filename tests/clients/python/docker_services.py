"""docker-py tests for services, secrets and configs. Arguments: URL, `berth` or `dockerd`."""

import base64
import os
import sys
import time

import docker
from docker import errors, types

url, server = sys.argv[1:3]
client = docker.DockerClient(base_url=url, version="auto", timeout=60)


def expect_error(status, text, action, *arguments, **more):
    try:
        action(*arguments, **more)
    except errors.APIError as error:
        assert error.status_code == status and text in error.explanation, error
    else:
        raise AssertionError(f"{status} expected")


def until(poll, check):
    deadline = time.monotonic() + 40
    while not check(value := poll()):
        assert time.monotonic() < deadline, value
        time.sleep(0.1)
    return value


def expect_running(count, image):
    """Waits for exactly these tasks of the service, and returns their IDs."""

    def states(tasks):
        return [(task["Status"]["State"], task["Spec"]["ContainerSpec"]["Image"]) for task in tasks]

    tasks = until(
        lambda: web.tasks({"desired-state": "running"}),
        lambda tasks: states(tasks) == [("running", image)] * count,
    )
    web.reload()
    return {task["ID"] for task in tasks}


def expect_completed():
    until(
        lambda: client.api.inspect_service("web").get("UpdateStatus") or {},
        lambda status: status.get("State") == "completed",
    )


managers = client.nodes.list(filters={"role": "manager"})
assert len(managers) == 3 and client.info()["Swarm"]["NodeID"] in [node.id for node in managers]

# Secrets and configs.
token = client.secrets.create(name="token", data=b"sesame\n", labels={"a": "b"})
page = client.configs.create(name="page", data=b"welcome\n")
assert [found.name for found in client.secrets.list(filters={"label": "a=b"})] == ["token"]
assert "Data" not in client.secrets.get("token").attrs["Spec"]
assert base64.b64decode(client.configs.get(page.id).attrs["Spec"]["Data"]) == b"welcome\n"
expect_error(409, "token", client.secrets.create, name="token", data=b"other")

# docker-py sends nulls, and the mode in lower case.
back = client.networks.create("back", driver="overlay")
web = client.services.create(
    "web:1",
    ["sh", "-c", "cat /run/secrets/token /page; echo $SLOT; exec sleep 10000"],
    name="web",
    labels={"team": "shop"},
    env=["SLOT={{.Task.Slot}}"],
    stop_signal="SIGKILL",
    mode=types.ServiceMode("replicated", 2),
    networks=["back"],
    endpoint_spec=types.EndpointSpec(mode=os.environ["ENDPOINT_MODE"]),
    secrets=[types.SecretReference(token.id, "token")],
    configs=[types.ConfigReference(page.id, "page")],
    resources=types.Resources(mem_limit=64 << 20),
    restart_policy=types.RestartPolicy("any"),
    update_config=types.UpdateConfig(monitor=10**9),
)
spec = web.attrs["Spec"]
assert spec["Mode"] == {"Replicated": {"Replicas": 2}}, spec
assert spec["TaskTemplate"]["Networks"] == [{"Target": back.id}], spec
assert client.services.list(filters={"label": "team=shop"}) == [web]
first = expect_running(2, "web:1")
until(
    lambda: sorted(b"".join(web.logs(stdout=True)).decode().split()),
    lambda lines: lines == ["1", "2", "sesame", "sesame", "welcome", "welcome"],
)
expect_error(409, "web", client.services.create, "web:1", name="web")
expect_error(400, "in use", token.remove)

# Updates send the spec back with its defaults inserted, which must not count as a change.
web.scale(3)
expect_error(500, "update out of sequence", web.scale, 4)
scaled = expect_running(3, "web:1")
if server == "berth":
    assert first < scaled, (first, scaled)
elif "UpdateStatus" in web.attrs:
    expect_completed()
    web.reload()

web.update(image="web:2")
expect_completed()
updated = expect_running(3, "web:2")
assert web.attrs["PreviousSpec"]["TaskTemplate"]["ContainerSpec"]["Image"] == "web:1", web.attrs
assert client.api.inspect_task(min(updated))["ServiceID"] == web.id

web.force_update()
expect_completed()
assert updated.isdisjoint(expect_running(3, "web:2"))

for thing in [web, token, page]:
    thing.remove()
expect_error(404, "not found", client.services.get, "web")
assert client.services.list() == client.secrets.list() == client.configs.list() == []
