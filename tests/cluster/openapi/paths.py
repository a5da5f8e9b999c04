"""Compares the described paths with the route tables, which are read from the source: no router lists its routes."""

import re
from pathlib import Path

import yaml

DESCRIPTION = yaml.load(Path("docs/reference/openapi.yaml").read_text(), yaml.CSafeLoader)
METHODS = ["get", "post", "put", "patch", "delete"]
OPERATIONS = {
    (listener, method, path): item[method]
    for path, item in DESCRIPTION["paths"].items()
    for method in METHODS
    if method in item
    for listener in item[method]["tags"]
}


def source(*patterns):
    """The code of these files, without comments and tests."""
    files = [file for pattern in patterns for file in Path().glob(pattern) if "tests" not in (*file.parts, file.stem)]
    code = [re.split(r"#\[cfg\(test\)\]\n.*mod \w+ \{", file.read_text())[0] for file in files]
    return re.sub(r"(?m)^\s*//.*", "", "\n".join(code))


def slice_paths(prefix, pattern):
    """The paths that a slice pattern such as `"a" | "b", id` matches."""
    paths = [prefix]
    for segment in filter(str.strip, pattern.split(",")):
        paths = [f"{path}/{name}" for path in paths for name in re.findall(r'"(.*?)"', segment) or ["{}"]]
    return paths


def store_paths():
    # The paths that are served before the router are constants.
    paths = set(re.findall(r'(?:\.(?:route|nest)\w*\(|=)\s*b?"(/berth/[^"]+)"', source("server/store/node/src/**/*.rs")))
    paths.remove("/berth/hosts/{*path}")
    for pattern in re.findall(r"(?m)(?:^|\|) +\[(.*?)\](?=.* =>)", source("runtime/cluster/core/src/api/web_ui.rs")):
        paths.update(slice_paths("/berth/hosts", pattern))
    return paths


def engine_paths():
    code = source("runtime/cluster/core/src/**/*.rs", "runtime/engine/docker-api/src/**/*.rs")
    paths = set(re.findall(r'\.(?:route|nest)\w*\(\s*"(/berth[^"]*)"', code))
    for pattern in re.findall(r',\s*\["berth",([^\]]*)\]\s*\)', code):
        paths.update(slice_paths("/berth", pattern))
    return paths


def mentioned_paths():
    """Every path in the servers' code, in case a route is written in a form that the functions above miss."""
    code = source("server/store/node/src/**/*.rs", "runtime/cluster/core/src/**/*.rs", "runtime/engine/docker-api/src/**/*.rs")
    paths = set(re.findall(r'"(/berth/[^"?]+)', code)) - {"/berth/hosts/{*path}"}
    for pattern in re.findall(r'\["berth",([^\]]*)\]', code):
        paths.update(slice_paths("/berth", pattern))
    # The audit log and the concealment of other projects name groups of routes by these.
    return paths - {"/berth/deploys", "/berth/releases", "/berth/services/{}/{}"}


def without_names(paths):
    return {re.sub(r"\{\w+\}", "{}", path) for path in paths}


if __name__ == "__main__":
    for listener, routed in [("store", without_names(store_paths())), ("engine", without_names(engine_paths()))]:
        described = without_names(path for tag, _, path in OPERATIONS if tag == listener)
        assert routed <= described, f"openapi.yaml lacks these routes of the {listener}: {routed - described}"
        assert described <= routed, f"the {listener} lacks these routes of openapi.yaml: {described - routed}"
    unknown = without_names(mentioned_paths()) - without_names(DESCRIPTION["paths"])
    assert not unknown, f"openapi.yaml lacks these paths: {unknown}"
