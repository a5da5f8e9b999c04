"""Calls the described operations on one of two hosts. Arguments: the binary, the sockets' directory, a repository."""

import json
import re
import socket
import ssl
import subprocess
import sys
import time
from http.client import HTTPConnection, HTTPSConnection
from urllib.parse import urlencode
from uuid import uuid4

from jsonschema import Draft202012Validator

from paths import DESCRIPTION, METHODS, OPERATIONS

BERTH, DIRECTORY, REPOSITORY = sys.argv[1:]
TIMEOUT = 90
SERVICE = {
    "Name": "db",
    "Labels": {"com.docker.stack.namespace": "shop"},
    "EndpointSpec": {"Ports": [{"TargetPort": 80}]},
    "TaskTemplate": {
        "ContainerSpec": {
            "Image": "app",
            "Command": ["sleep", "1000"],
            "StopSignal": "SIGKILL",
            "Mounts": [{"Type": "volume", "Source": "data", "Target": "/data"}],
        }
    },
}
unchecked = {key for key, operation in OPERATIONS.items() if not operation.get("x-internal")}


def strict(node):
    """Resolves references, and forbids the fields that a schema does not name."""
    if isinstance(node, list):
        return [strict(child) for child in node]
    if not isinstance(node, dict):
        return node
    if "$ref" in node:
        *_, kind, name = node["$ref"].split("/")
        return strict(DESCRIPTION["components"][kind][name])
    closed = {"additionalProperties": False} if "properties" in node else {}
    return closed | {key: strict(child) for key, child in node.items()}


def berth(*arguments):
    subprocess.run([BERTH, "-H", f"unix://{DIRECTORY}/cluster.sock", *arguments], check=True, stdout=subprocess.DEVNULL)


def connect(listener, role, socket_name):
    if role:
        context = ssl.create_default_context(cafile=f"{DIRECTORY}/{role}/ca.pem")
        context.load_cert_chain(f"{DIRECTORY}/{role}/cert.pem", f"{DIRECTORY}/{role}/key.pem")
        return HTTPSConnection(OWN["address"], {"store": 3379, "engine": 3377}[listener], context=context)
    connection = HTTPConnection("127.0.0.1", 2379)
    if listener == "engine":
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(f"{DIRECTORY}/{socket_name}")
    return connection


def send(listener, method, target, body=None, role=None, socket_name="cluster.sock"):
    connection = connect(listener, role, socket_name)
    text = None if body is None else json.dumps(body)
    connection.request(method.upper(), target, text, {"Content-Type": "application/json"})
    response = connection.getresponse()
    kind, content = response.headers.get_content_type(), response.read()
    connection.close()
    return response.status, kind, json.loads(content) if kind == "application/json" else content


def validate(described, kind, content):
    Draft202012Validator(strict(described)["content"][kind].get("schema", {})).validate(content)


def call(name, /, body=None, status=200, until=lambda _: True, listener=None, role=None, **parameters):
    """Repeats an operation until it has the expected result, and validates each request and response."""
    key = next(key for key, one in OPERATIONS.items() if one["operationId"] == name and listener in (None, key[0]))
    (listener, method, path), operation = key, OPERATIONS[key]
    locations = {one["name"]: one["in"] for one in operation.get("parameters", [])}
    query = urlencode({name: value for name, value in parameters.items() if locations[name] == "query"})
    target = path.format(**parameters) + (query and f"?{query}")
    responses, deadline = operation["responses"], time.monotonic() + TIMEOUT
    assert str(status) in responses, f"{name}: {status} is not described"
    if body is not None and status != 400:
        validate(operation["requestBody"], "application/json", body)
    while True:
        code, kind, content = send(listener, method, target, body, role)
        validate(responses.get(str(code), responses["default"]), kind, content)
        if code == status and until(content):
            break
        assert time.monotonic() < deadline, f"{method} {target}: {code} {content}"
        time.sleep(0.2)
    # An error is enough for an operation whose success has no data, or needs a lost majority.
    if status == 200 or responses["200"] == {"$ref": "#/components/responses/Done"} or name == "restoreQuorum":
        unchecked.discard(key)
    return content


def sample(path):
    return re.sub(r"\{\w+\}", "none", path)


def check_methods():
    """No path has a method that is not described."""
    for listener, path in {(key[0], key[2]) for key, one in OPERATIONS.items() if one["x-role"] != "host"}:
        for method in (method for method in METHODS if (listener, method, path) not in OPERATIONS):
            status, _, content = send(listener, method, sample(path), socket_name="berth.sock")
            assert status == 405 or content == {"message": "page not found"}, f"{method} {path} is not described"


def check_roles():
    for (listener, method, path), operation in OPERATIONS.items():
        needed = operation["x-role"]
        body = {"writes": [{"action": "set", "key": "/role"}]} if needed == "keys" else None
        # Without this parameter, the route waits for a grant that never comes.
        target = sample(path) + ("?revoked=true" if operation["operationId"] == "awaitGrant" else "")
        roles = [("read-only", needed == "read-only"), ("admin", needed != "local")]
        if needed != "read-only":
            roles.append(("deployer", needed == "deployer"))
        for role, is_allowed in roles:
            status, kind, content = send(listener, method, target, body, role)
            context = f"{method} {path} as {role}: {status} {content}"
            if needed == "host":
                assert status in (401, 404), context
                continue
            assert (status not in (401, 403)) == is_allowed, context
            assert content != {"message": "page not found"}, context
            if not operation.get("x-internal"):
                has_own_entry = is_allowed and status < 500
                validate(operation["responses"][str(status) if has_own_entry else "default"], kind, content)


def check_store():
    writes = [{"action": "set", "key": "/a", "value": "1", "ttl": 600}, {"action": "delete", "key": "/a"}]
    call("transact", {"conditions": [{"key": "/a", "prevExist": False}], "writes": writes})
    call("transact", {"conditions": [{"key": "/role", "prevValue": "x"}], "writes": writes}, 412)
    call("transact", {"writes": writes[1:]}, 404)
    call("transact", {"writes": []}, 400)
    call("getBackup", stale="true")
    call("getBackup", status=400, stale="perhaps")
    call("listMembers")
    call("getMemberHealth", host=OWN["name"])


def check_containers():
    berth("run", "-d", "--name", "web", "--expose", "80", "--stop-signal", "KILL", "app", "sleep", "1000")
    [web] = call("listContainers", until=lambda rows: [row["state"] for row in rows] == ["running"])
    call("getContainer", id=web["id"], until=lambda row: row["placement"])
    call("getLog", role="read-only", host=web["host"], id=web["id"])
    call("getLogSince", role="read-only", host=web["host"], id=web["id"], since=1)
    call("listHosts", listener="store", until=lambda page: any(host["list"] for host in page["hosts"]))
    call("getSummary", until=lambda summary: summary["services"])
    call("listPlacements", until=len)
    call("getPlacement", name="web", until=len)
    call("explainPath", **{"from": "web", "to": "web"})
    call("planMoves", skipped="true")
    call("requestMove", {"id": "none", "to": OWN["name"]}, 404)
    call("listCrashed")
    call("getClient")
    berth("rm", "-f", "web")


def check_services_and_volumes():
    member = SERVICE | {"Labels": {"com.docker.compose.project": "shop", "com.docker.compose.service": "db"}}
    goal = {"kind": "up", "services": [{"name": "db", "spec": member | {"Name": "shop_db"}}]}
    checked = call("submitDeploy", {"id": uuid4().hex, "goal": goal, "is_dry_run": True}, project="shop",
                   until=lambda checked: checked["forecast"]["services"][0]["hosts"])
    [planned] = checked["forecast"]["services"]
    assert planned["losses"][0]["obstacles"][0] == {"kind": "volume", "subject": "data"}
    assert send("engine", "post", "/services/create", SERVICE)[0] == 201
    [service] = call("listServices", until=lambda rows: rows and rows[0]["state"] == "running")
    call("getUsage", name="db", until=len)
    assert call("getStackOverviews")[0]["volumes"] == ["data"]
    call("listStacks", quorum="true")
    call("probePaths", {"/etc/passwd": ""}, until=lambda paths: paths["/etc/passwd"]["digest"])
    survey = {"paths": {"/etc": None}, "constraints": ["node.hostname==none", "constraint:node==none"]}
    call("surveyHosts", survey, until=lambda hosts: all(host["paths"] and len(host["unmet"]) == 2 for host in hosts))
    call("storeBinds", {"binds": [{"service": "db", "source": "/srv/data", "usage": "written"}]}, name="shop")
    call("storeLocalBinds", {"copies_binds": True}, name="shop")
    assert call("getLocalBinds", name="shop")["copies_binds"]
    call("getStack", name="shop", until=lambda stack: stack["services"])
    host = service["tasks"][-1]["host"]
    call("getDrain", host=host, leftovers="true")
    call("stopService", id="none", status=404)
    call("startService", id="db")
    call("abandonVolume", {"name": "data"}, 409)
    call("planRestores", {"volume": "data"}, 409)
    call("startRestore", {}, 400)
    call("cancelRestore", name="data", status=409)
    assert call("listRestores") == []
    call("startDrain", host=host)
    [moved] = call("getDrain", host=host, until=lambda drain: drain["is_finished"] and drain["moved"])["moved"]
    call("changeHost", {"availability": "active", "labels": {"zone": "a", "rack": None}}, host=moved["to"])
    assert send("engine", "delete", "/services/db")[0] == 200
    call("promoteCopy", {"force": True, "replace": True}, name=moved["old_copy"])


def check_backups():
    call("setBackupPolicy", {"every_secs": 1}, 400, name="data")
    call("setBackupPolicy", {"mode": "live"}, name="data")
    assert call("getBackupPolicy", role="read-only", name="data")["warnings"]
    call("startBackup", {"volumes": []}, 409)
    berth("cluster", "set", "--backup-to", *REPOSITORY.split())
    job = call("startBackup", {"volumes": ["data", "none"]})
    call("getBackupProgress", id=job["id"], host=job["volumes"][0]["host"], until=lambda rows: "snapshot" in rows[0])
    call("getBackupStatus", role="read-only", until=lambda report: report["is_on"] and report["excluded"])
    call("getBackupOverview", until=lambda report: report["is_on"] and not report["repository"])
    older = call("listSnapshots", role="read-only", volume="data", until=len)[0]["id"]
    berth("volume", "backup", "data")
    call("forgetSnapshots", {"volume": "data", "snapshot": older})
    call("planRestores", {"volume": "data", "new_name": "trial"}, until=lambda plan: plan["restores"])


def deploy(goal, until="succeeded"):
    """Submits a deploy of the project blog, and waits for a phase. Returns its ID."""
    submission = {"id": uuid4().hex, "goal": goal}
    for _ in range(2):
        assert call("submitDeploy", submission, role="admin", project="blog")["deploy"]["id"] == submission["id"]
    call("getDeploy", role="read-only", project="blog", id=submission["id"], until=lambda one: one["phase"] == until)
    return submission["id"]


def blog(seconds):
    labels = {"com.docker.compose.project": "blog", "com.docker.compose.service": "web"}
    template = {"ContainerSpec": {"Image": "app", "Command": ["sleep", seconds], "StopSignal": "SIGKILL"}}
    web = {"Name": "blog_web", "Labels": labels, "Mode": {"Replicated": {"Replicas": 2}}, "TaskTemplate": template}
    return {"kind": "up", "is_whole": True, "who": "somebody else", "services": [{"name": "web", "spec": web}]}


def check_deploys():
    first = deploy(blog("1000"))
    assert [one["id"] for one in call("listDeploys", role="read-only", project="blog")] == [first]
    assert call("cancelDeploy", project="blog", id=first)["phase"] == "succeeded"
    assert call("forecastProject", {}, name="blog")["services"][0]["hosts"]
    [release] = call("listReleases", role="read-only", stack="blog")["releases"]
    assert release["who"] == "admin", release
    for role, who in [(None, ""), ("read-only", "admin")]:
        [shown] = call("getReleaseOverview", role=role, name="blog", until=lambda page: page["releases"])["releases"]
        assert shown["who"] == who, shown

    canary = deploy(blog("2000") | {"canary": {}}, until="canary")
    call("promoteDeploy", project="blog", id=canary)
    lines = call("getDeploy", role="read-only", project="blog", id=canary, follow="true").splitlines()
    assert json.loads(lines[-1])["phase"] == "succeeded", lines

    rollback = {"id": uuid4().hex, "goal": {"kind": "rollback"}, "is_dry_run": True}
    number, plan = call("submitDeploy", rollback, project="blog")["rollback"]
    assert number == 1 and plan["services"], plan
    call("getDeploy", status=404, project="blog", id=rollback["id"])
    deploy({"kind": "adjust", "services": [{"name": "web", "replicas": 1}]})
    deploy({"kind": "down", "is_whole": True})
    call("submitDeploy", rollback, 404, project="blog")


def check_protection():
    call("protectProject", name="blog")
    assert call("getStack", name="blog")["protected"] == ["blog"]
    call("protectProject", status=400, name="_blog")
    call("unprotectProject", name="blog")
    assert call("listFormerStacks") == {"protected": [], "stacks": []}


def check_problems():
    template = {"ContainerSpec": {"Image": "app", "Command": ["false"]}, "RestartPolicy": {"Condition": "none"}}
    job = {"Name": "crash", "Mode": {"ReplicatedJob": {}}, "TaskTemplate": template}
    assert send("engine", "post", "/services/create", job)[0] == 201
    report = job | {"Name": "report", "Labels": {"berth.cron": "0 0 29 2 *"}}
    assert send("engine", "post", "/services/create", report)[0] == 201
    call("runScheduledJob", id="crash", status=409)
    call("runScheduledJob", id="report")
    call("listStacks", until=lambda stacks: any("schedule" in one for one in stacks["services"]))
    assert send("engine", "delete", "/services/report")[0] == 200
    call("getSummary", until=lambda summary: summary["problem_list"]["problems"])
    call("listProblems", listener="engine", until=lambda page: any("log" in problem for problem in page["problems"]))
    call("listProblems", listener="store", role="read-only", until=lambda page: page["problems"])
    call("getProblemOverview", until=lambda page: page["problems"])
    for listener in ["engine", "store"]:
        call("getHistory", listener=listener, since=1, until=lambda timeline: timeline["entries"])
        call("getHistory", listener=listener, status=400, since="yesterday")
    call("getHistoryOverview", since=1)
    call("getChartMarks", since=1)
    call("getRecordedUsage", rows=10, name=OWN["name"], until=lambda report: report["series"])
    call("getRecordedUsage", status=400, rows=10)
    call("getUsageChart", kind="host", name=OWN["name"], seconds=3600, until=lambda report: report["series"])
    call("searchLogs", role="read-only", grep="")
    call("getKeptLogs", role="read-only", service="crash", since=1)
    call("setAlerts", {"notify_url": "nowhere"}, 400)
    call("setAlerts", {"notify_url": ""})
    call("getAlerts")


def damage_strategy():
    with open(f"{DIRECTORY}/data/cluster/host.json") as file:
        headers = {"Berth-Hosts-Key": json.load(file)["key"], "Content-Type": "application/x-www-form-urlencoded"}
    connection = connect("store", None, None)
    connection.request("PUT", "/v2/keys/_berth/cluster/strategy", "value=nonsense", headers)
    assert connection.getresponse().status in (200, 201)
    connection.close()


def check_repairs():
    damage_strategy()
    call("listUnreadableDocuments", until=len)
    call("getUnreadableDocument", key="strategy", until=lambda document: document["text"] == "nonsense")
    call("replaceUnreadableDocument", {"text": "{"}, 400, key="strategy")
    call("replaceUnreadableDocument", {"text": '"spread"'}, key="strategy")
    call("deleteUnreadableDocument", None, 404, key="strategy")
    damage_strategy()
    call("deleteUnreadableDocument", key="strategy")


def check_settings():
    call("setStrategy", "binpack")
    call("setLogOptions", {"max-size": "big"}, 400)
    call("setLogOptions", {"max-size": "10m"})
    call("setBackups", {"to": "nowhere", "key": "key"}, 400)
    call("setBackups", {"to": "off"})
    call("getNetwork", probe="true")
    call("setNetwork", {"mode": "encrypted"})
    call("setHttps", {"trust": ["nowhere"]}, 400)
    call("setHttps", {"trust": ["10.0.0.0/8"]})
    call("getHttps", role="read-only", until=lambda report: report["setting"]["trust"])
    call("getHttpsOverview", until=lambda report: not report["setting"]["trust"])
    call("setContainerAccess", {"enabled": True, "force": True})
    call("getContainerAccess")
    call("countProjectKeys", name="shop")
    call("deleteProjectKeys", name="shop")
    call("setProjectNames", {"registered": ["db"], "networks": {"edge": ["db"]}}, name="blog")
    call("getProjectNames", name="blog")
    call("deleteProjectNames", name="blog")
    grant = {"name": "ann", "role": "admin", "fingerprint": 64 * "a", "expires": int(time.time()) + 3600}
    call("addGrant", grant)
    call("addGrant", grant, 409)
    call("listGrants", until=len)
    call("revokeGrants", name="ann")
    machine = {"name": "m", "host": "1", "address": "127.0.0.1", "engine_port": 2376, "names": [], "settings": "/m"}
    call("addMachine", machine | {"driver": {"kind": "generic", "ssh": {}}})
    call("listMachines", until=len)
    call("removeMachine", name="m")
    call("planQuorum", until=lambda plan: plan["obstacle"])
    call("restoreQuorum", {"survivors": []}, 409)
    call("keepCopy", None, 409)
    call("getSilenceAdvice")
    call("rotateCa")


OWN = next(row["host"] for row in call("listHosts", listener="engine") if row["is_own"])
for granted, *flags in [["read-only"], ["admin"], ["deployer", "--project", "none"]]:
    berth("access", "grant", granted, "--role", granted, "--dir", f"{DIRECTORY}/{granted}", *flags)
check_methods()
check_roles()
check_store()
check_containers()
check_services_and_volumes()
check_deploys()
check_protection()
check_problems()
check_backups()
check_repairs()
check_settings()
assert not unchecked, f"no response of these operations was checked: {unchecked}"
