"""Sends the Docker API calls of Portainer 2.23.0 to two swarms, and compares the responses.

The arguments are the sockets of a stock manager and worker, followed by the sockets of a Waxseal
manager and worker. Both swarms must be running examples/portainer.yml as the stack `portainer`.

Paths have no API version, because Portainer's agent removes it from every request.
"""

import base64
import difflib
import http.client
import json
import re
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

SECOND = 10**9
# How long to wait for tasks and DNS records, in seconds.
TIMEOUT = 90
TIMESTAMP = r"\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)"
PRINTS = "trap exit TERM; echo out; echo complaint >&2; sleep 1000 & wait"
# Fields whose values are chosen by each swarm. Only their types are compared.
CHOSEN = re.compile(r"\.(Index|PID|Addr|Addresses\.\d+|.*vxlanid_list)$")
# Fields that Portainer doesn't read, and that depend on timing or on the engine's version.
UNREAD = re.compile(r"\.(Peers|Endpoint\.Spec|NoNewPrivileges)\b")


class Connection(http.client.HTTPConnection):
    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(TIMEOUT)
        self.sock.connect(self.path)


class Node:
    def __init__(self, path):
        self.path = path

    def connect(self):
        connection = Connection("unixsocket")
        connection.path = self.path
        return connection

    def send(self, method, path, body=None):
        """Returns the status and the body, which is decoded if it's a JSON document."""
        headers = {"Content-Type": "application/json"}
        if method == "POST" and path.startswith("/services"):
            headers["version"] = "1.29"
        connection = self.connect()
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        data = response.read()
        connection.close()
        is_json = response.getheader("Content-Type") == "application/json"
        if is_json and not path.startswith("/events"):
            data = json.loads(data)
        return response.status, data

    def get(self, path, **filters):
        query = "?filters=" + quote(json.dumps(filters)) if filters else ""
        status, data = self.send("GET", path + query)
        assert status == 200, (path, status, data)
        return data

    def console(self, container, *command):
        """Runs a command in a terminal, as the console page does, and returns its output."""
        streams = {"AttachStdin": True, "AttachStdout": True, "AttachStderr": True}
        config = {**streams, "Tty": True, "User": "", "Cmd": command}
        _, created = self.send("POST", f"/containers/{container}/exec", config)
        connection = self.connect()
        upgrade = {"Content-Type": "application/json", "Connection": "Upgrade", "Upgrade": "tcp"}
        start = json.dumps({"Tty": True, "Detach": False})
        connection.request("POST", f"/exec/{created['Id']}/start", start, upgrade)
        head, _, output = connection.sock.makefile("rb").read().partition(b"\r\n\r\n")
        connection.close()
        assert head.startswith(b"HTTP/1.1 101 "), head
        return output.decode()


def wait(what, check):
    deadline = time.monotonic() + TIMEOUT
    while not (result := check()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.1)
    return result


def flatten(path, value):
    if isinstance(value, dict) and value:
        for key in sorted(value):
            yield from flatten(f"{path}.{key}", value[key])
    elif isinstance(value, list) and value:
        for index, item in enumerate(value):
            yield from flatten(f"{path}.{index}", item)
    elif not UNREAD.search(path):
        yield f"{path} = {type(value).__name__ if CHOSEN.search(path) else repr(value)}"


def pick(value, *paths):
    """Returns the fields at these dotted paths."""
    picked = {}
    for path in paths:
        picked[path] = value
        for key in path.split("."):
            picked[path] = picked[path].get(key, {})
    return picked


class Swarm:
    """Calls one swarm, and records the responses without IDs and times."""

    def __init__(self, manager, worker):
        self.manager, self.worker = Node(manager), Node(worker)
        self.nodes = {"manager": self.manager, "worker": self.worker}
        self.names = {}
        self.lines = []

    def record(self, what, value):
        for line in flatten(what, value):
            for identifier, name in self.names.items():
                line = line.replace(identifier, f"<{name}>")
            line = re.sub(r"\b([0-9a-z]{25}|[0-9a-f]{64})\b", "<ID>", line)
            self.lines.append(re.sub(TIMESTAMP, "<time>", line))

    def call(self, what, method, path, body=None):
        status, data = self.manager.send(method, path, body)
        self.record(what, {"status": status, "body": data})

    def update(self, what, path, make_spec, read_query="", query=""):
        """Reads an object and writes back a new spec. Returns the object after the change."""

        def attempt():
            read = self.manager.get(path + read_query)
            target = f"{path}/update?version={read['Version']['Index']}{query}"
            status, data = self.manager.send("POST", target, make_spec(read))
            # A stock manager also changes the version in the background, to record its progress.
            return "update out of sequence" not in str(data) and (status, data)

        status, data = wait(f"a current version of {path}", attempt)
        # Portainer doesn't show the warnings in a successful response.
        self.record(what, {"status": status, "error": None if status == 200 else data})
        return self.manager.get(path)

    def create(self, kind, body):
        """Portainer needs status 201 and the ID to give the new object an owner."""
        status, data = self.manager.send("POST", f"/{kind}/create", body)
        assert status == 201, (kind, status, data)
        identifier = data["Id" if kind == "networks" else "ID"]
        self.names[identifier] = body["Name"]
        return identifier

    def running(self, service, count):
        def tasks():
            found = self.manager.get("/tasks", service=[service])
            found = [task for task in found if task["DesiredState"] == "running"]
            return [task["Status"]["State"] for task in found] == ["running"] * count and found

        return wait(f"the tasks of {service}", tasks)


def environment(swarm):
    """Detects the kind of environment, and takes a snapshot."""
    swarm.running("portainer_agent", 2)
    for role, node in swarm.nodes.items():
        info, version = node.get("/info"), node.get("/version")
        swarm.names[info["Swarm"]["NodeID"]] = role
        swarm.record(f"{role} ping", node.send("GET", "/_ping"))
        fields = ["ServerVersion", "NCPU", "MemTotal", "OSType", "Plugins", "SystemStatus"]
        of_swarm = ["NodeID", "ControlAvailable", "Nodes", "Cluster.ID"]
        swarm.record(f"{role} info", pick(info, *fields, *(f"Swarm.{one}" for one in of_swarm)))
        swarm.record(f"{role} version", pick(version, "Version", "ApiVersion", "Os", "Arch"))
        assert not any("podman" in one["Name"].lower() for one in version["Components"])
        swarm.record(f"{role} plugins", node.get("/plugins"))
        swarm.record(f"{role} images", [one["RepoTags"] for one in node.get("/images/json")])
        # The agent forwards a request to the node whose name the UI took from the node list.
        listed = swarm.manager.get(f"/nodes/{info['Swarm']['NodeID']}")
        assert listed["Description"]["Hostname"] == info["Name"], (listed, info)
        description = ["Platform", "Resources", "Engine.EngineVersion"]
        fields = ["Spec", "Status", "ManagerStatus", *(f"Description.{one}" for one in description)]
        swarm.record(f"{role} node", pick(listed, *fields))
        plugins = listed["Description"]["Engine"]["Plugins"]
        shown = [one for one in plugins if one["Type"] in ("Volume", "Network")]
        swarm.record(f"{role} node plugins", shown)
    cluster = swarm.manager.get("/info")["Swarm"]["Cluster"]["ID"]
    assert swarm.manager.get("/swarm")["ID"] == cluster
    for path in ["/swarm", "/nodes", "/services", "/tasks", "/secrets", "/configs"]:
        swarm.record(f"worker {path}", list(swarm.worker.send("GET", path)))


def agents(swarm):
    """Makes the calls with which each agent finds its own address and the other agents."""
    tasks = swarm.running("portainer_agent", 2)
    containers, addresses = {}, set()
    for task in sorted(tasks, key=lambda task: swarm.names[task["NodeID"]]):
        role = swarm.names[task["NodeID"]]
        node, container = swarm.nodes[role], task["Status"]["ContainerStatus"]["ContainerID"]
        hostname = node.console(container, "busybox", "hostname").strip()
        own = node.get(f"/containers/{hostname}/json")
        swarm.record(f"{role} agent labels", own["Config"]["Labels"])
        for name, settings in own["NetworkSettings"]["Networks"].items():
            network = node.get(f"/networks/{settings['NetworkID']}")
            assert container in network["Containers"], network
            swarm.record(f"{role} agent {name}", pick(network, "Scope", "Driver", "Ingress"))
            addresses.add(settings["IPAddress"])
        containers[node] = container
    [server] = swarm.running("portainer_server", 1)
    lookups = [(node, container, "tasks.portainer_agent") for node, container in containers.items()]
    server = server["Status"]["ContainerStatus"]["ContainerID"]
    lookups.append((swarm.manager, server, "tasks.agent"))
    for node, container, name in lookups:
        lookup = lambda: node.console(container, "busybox", "nslookup", "-type=a", name)
        wait(name, lambda: addresses == set(re.findall(r"Address: (\S+)", lookup())))
    for address in addresses:
        fetch = ["busybox", "wget", "-qO-", f"http://{address}:9001/hostname"]
        hostnames = [container[:12] for container in containers.values()]
        wait(address, lambda: swarm.manager.console(server, *fetch).strip() in hostnames)


def forms(swarm):
    """Submits the forms for new objects, and returns the new service's ID."""
    data = base64.b64encode(b"value").decode()
    secret = swarm.create("secrets", {"Name": "key", "Data": data, "Labels": {}})
    config = swarm.create("configs", {"Name": "conf", "Data": data, "Labels": {"a": "b"}})
    network = {"CheckDuplicate": True, "Internal": False, "Attachable": False, "EnableIPv6": False}
    network |= {"Options": {}, "Labels": {}, "IPAM": {"Driver": "default", "Config": []}}
    swarm.create("networks", network | {"Name": "plain", "Driver": "overlay"})
    swarm.create("networks", network | {"Name": "local", "Driver": "bridge"})
    macvlan = network | {"Driver": "macvlan", "Internal": None, "Attachable": None}
    swarm.create("networks", macvlan | {"Name": "lan-config", "ConfigOnly": True})
    lan = {"Name": "lan", "Driver": "macvlan", "Scope": "swarm"}
    swarm.create("networks", network | lan | {"ConfigFrom": {"Network": "lan-config"}})
    subnet = {"Subnet": "10.77.0.0/24", "Gateway": "10.77.0.1", "IPRange": "10.77.0.0/25"}
    ipam = {"Driver": "default", "Config": [subnet | {"AuxiliaryAddresses": {"a": "10.77.0.9"}}]}
    swarm.create("networks", network | {"Name": "custom", "Driver": "overlay", "IPAM": ipam})
    for kind, name in [("secrets", "key"), ("configs", "conf"), ("networks", "plain")]:
        again = {"Name": name, "Data": data, "Driver": "overlay" if kind == "networks" else None}
        swarm.call(f"duplicate {name}", "POST", f"/{kind}/create", network | again)
    volume = {"Name": "files", "Driver": "local", "DriverOpts": {}}
    swarm.record("volume", swarm.manager.send("POST", "/volumes/create", volume)[0])
    owner = {"UID": "0", "GID": "0"}
    options = {"Labels": None, "DriverConfig": {"Name": "local", "Options": None}}
    container = {
        "Image": "bb:1",
        "Args": ["sh", "-c", PRINTS],
        "Env": [],
        "Labels": {},
        "Hosts": ["192.0.2.9 other"],
        "Mounts": [
            {"Type": "volume", "Source": "files", "Target": "/files", "VolumeOptions": options}
        ],
        # The form sends this mode as a decimal number.
        "Secrets": [
            {"SecretID": secret, "SecretName": "key", "File": owner | {"Name": "key", "Mode": 444}}
        ],
        "Configs": [
            {
                "ConfigID": config,
                "ConfigName": "conf",
                "File": owner | {"Name": "conf", "Mode": 292},
                "Runtime": None,
            }
        ],
    }
    return swarm.create("services", service_form("web", container, 1))


def service_form(name, container, replicas, networks=(), ports=()):
    restart = {"Condition": "any", "Delay": 5 * SECOND, "MaxAttempts": 0, "Window": 0}
    update = {"Parallelism": 1, "Delay": 0, "FailureAction": "pause", "Order": "stop-first"}
    return {
        "Name": name,
        "Labels": {},
        "TaskTemplate": {
            "ContainerSpec": container,
            "Placement": {"Constraints": ["node.role==worker"], "Preferences": []},
            "Resources": {"Limits": {}, "Reservations": {}},
            "RestartPolicy": restart,
        },
        "Mode": {"Replicated": {"Replicas": replicas}},
        "EndpointSpec": {"Ports": list(ports)},
        "Networks": [{"Target": network} for network in networks],
        "UpdateConfig": update,
    }


def pages(swarm, web):
    """Loads the lists and the detail pages."""
    [task] = swarm.running("web", 1)
    swarm.record("task", swarm.manager.get(f"/tasks/{task['ID']}"))
    for kind in ["services", "secrets", "configs"]:
        for one in sorted(swarm.manager.get(f"/{kind}"), key=lambda one: one["Spec"]["Name"]):
            swarm.record(f"listed {one['Spec']['Name']}", one)
            swarm.call(one["Spec"]["Name"], "GET", f"/{kind}/{one['ID']}")
    stack = {"label": ["com.docker.stack.namespace=portainer"]}
    for path in ["/services", "/tasks", "/networks", "/containers/json"]:
        swarm.record(f"stack {path}", len(swarm.manager.get(path, **stack)))
    for role, node in swarm.nodes.items():
        for one in sorted(node.get("/networks"), key=lambda one: one["Name"]):
            details = node.get(f"/networks/{one['Id']}")
            # The engine adds its own endpoints in the background. `agents` checks this field.
            details["Containers"] = type(details["Containers"]).__name__
            swarm.record(f"{role} listed {one['Name']}", one)
            swarm.record(f"{role} {one['Name']}", details)
        volumes = node.get("/volumes")["Volumes"]
        swarm.record(f"{role} volumes", sorted(one["Name"] for one in volumes))
    for path in [f"/services/{web}", f"/tasks/{task['ID']}"]:
        swarm.record("logs", read_logs(swarm, path))
    return task


def read_logs(swarm, path):
    """Parses logs as the UI does: each line has an 8-byte header and a 30-character timestamp."""
    logs = lambda: swarm.manager.get(path + "/logs?stdout=1&stderr=1&timestamps=1&tail=100")
    wait("both lines", lambda: logs().count(b"\n") == 2)
    lines = [line[8:].decode() for line in logs().splitlines()]
    assert all(re.fullmatch(TIMESTAMP, line[:30]) for line in lines), lines
    return sorted(line[31:] for line in lines)


def edit(swarm, what, service, change, query=""):
    """Saves a service as the UI does, which sends back only some of the fields that it read."""

    def make_spec(read):
        kept = ["Name", "Labels", "TaskTemplate", "Mode", "UpdateConfig", "EndpointSpec"]
        spec = {key: read["Spec"].get(key, {}) for key in kept}
        spec["Networks"] = read["Spec"].get("Networks", [])
        change(spec, read)
        return spec

    record_spec(swarm, what, swarm.update(what, f"/services/{service}", make_spec, query=query))


def record_spec(swarm, what, service):
    """The UI merges a spec's two lists of networks, so it doesn't matter which one has them."""
    spec = service["Spec"]
    networks = spec.pop("Networks", []) + spec["TaskTemplate"].pop("Networks", [])
    swarm.record(what, spec | {"Networks": sorted({one["Target"] for one in networks})})


def apply_form(spec, read):
    """Fills in the fields that the details page sends even if they are empty."""
    template = spec["TaskTemplate"]
    for key in ["Env", "Secrets", "Configs", "Hosts", "Mounts"]:
        template["ContainerSpec"].setdefault(key, [])
    template["ContainerSpec"].setdefault("Labels", {})
    template.setdefault("Placement", {}).setdefault("Constraints", [])
    template["Placement"].setdefault("Preferences", [])
    template["LogDriver"] = None
    mode = spec["EndpointSpec"].get("Mode", "vip")
    spec["EndpointSpec"] = {"Mode": mode, "Ports": read["Endpoint"].get("Ports")}


def edits(swarm, web, task):
    def label(spec, read):
        apply_form(spec, read)
        spec["Labels"]["team"] = "shop"

    def force(spec, _):
        spec["TaskTemplate"]["ForceUpdate"] += 1

    def webhook(read):
        force(read["Spec"], read)
        return read["Spec"]

    def move(spec, read):
        apply_form(spec, read)
        spec["Networks"] = spec["TaskTemplate"]["Networks"] = [{"Target": custom}]
        limits = {"NanoCPUs": SECOND // 2, "MemoryBytes": 64 << 20}
        none = {"NanoCPUs": 0, "MemoryBytes": 0}
        spec["TaskTemplate"]["Resources"] = {"Limits": limits, "Reservations": none}
        spec["TaskTemplate"]["LogDriver"] = {"Name": "json-file", "Options": {"max-file": "1"}}

    def scale(spec, _):
        spec["Mode"]["Replicated"]["Replicas"] = 2

    # This service has no tasks, because virtual IPs need a kernel with IPVS.
    port = {"Protocol": "tcp", "PublishMode": "ingress", "TargetPort": 80, "PublishedPort": 8080}
    form = service_form("idle", {"Image": "bb:1", "Mounts": []}, 0, ["plain"], [port])
    idle, custom = swarm.create("services", form), swarm.manager.get("/networks/custom")["Id"]
    wait("the port", lambda: swarm.manager.get(f"/services/{idle}")["Endpoint"].get("Ports"))
    edit(swarm, "early rollback", idle, apply_form, "&rollback=previous")
    for change in [label, force, move]:
        edit(swarm, change.__name__, idle, change)
    edit(swarm, "rollback", idle, apply_form, "&rollback=previous")
    saved = swarm.update("webhook", f"/services/{idle}", webhook, "?insertDefaults=true")
    swarm.call("stale version", "POST", f"/services/{idle}/update?version=1", saved["Spec"])
    record_spec(swarm, "webhook", saved)
    # Neither of these changes replaces the running task.
    edit(swarm, "label web", web, label)
    edit(swarm, "scale web", web, scale)
    swarm.record("task kept", task["ID"] in [one["ID"] for one in swarm.running("web", 2)])
    spec = {"Availability": "pause", "Role": "worker", "Labels": {"zone": "a"}}
    paused = lambda node: spec | {"Id": node["ID"], "Version": node["Version"]["Index"]}
    swarm.record("paused", swarm.update("pause", f"/nodes/{task['NodeID']}", paused)["Spec"])


def removals(swarm, since):
    ids = {name: identifier for identifier, name in swarm.names.items()}
    objects = [("secrets", "key"), ("configs", "conf"), ("networks", "plain")]
    # The objects are first in use, then unused, and then gone.
    for kind, name in [*objects, ("services", "web"), ("services", "idle"), *objects, *objects]:
        swarm.call(f"remove {name}", "DELETE", f"/{kind}/{ids[name]}")
    events = swarm.manager.get(f"/events?since={since}&until={int(time.time()) + 1}")
    seen = set()
    for event in map(json.loads, events.splitlines()):
        name = event["Actor"]["Attributes"].get("name")
        if name in ids and event["Action"] in ("create", "remove"):
            seen.add(f"{event['Type']} {event['Action']} {name} {type(event['time']).__name__}")
    swarm.record("events", sorted(seen))


def native_task(swarm):
    """Checks that the forms and the log page also work for Waxseal's native tasks."""
    container = {"Image": "host:latest", "Args": ["sh", "-c", PRINTS], "Mounts": [], "Env": []}
    form = service_form("native", container, 1)
    form["TaskTemplate"]["Placement"]["Constraints"] = ["node.role==manager"]
    service = swarm.create("services", form)
    [task] = swarm.running("native", 1)
    edit(swarm, "native", service, apply_form)
    assert "native.status = 200" in swarm.lines, swarm.lines
    assert [one["ID"] for one in swarm.running("native", 1)] == [task["ID"]]
    assert read_logs(swarm, f"/services/{service}") == ["complaint", "out"]


def replay(swarm):
    since = int(time.time())
    environment(swarm)
    agents(swarm)
    web = forms(swarm)
    edits(swarm, web, pages(swarm, web))
    removals(swarm, since)
    return swarm.lines


def main():
    swarms = [Swarm(*sys.argv[1:3]), Swarm(*sys.argv[3:5])]
    with ThreadPoolExecutor() as pool:
        stock, waxseal = pool.map(replay, swarms)
    differences = list(difflib.unified_diff(stock, waxseal, "stock", "waxseal", n=0, lineterm=""))
    if differences:
        sys.exit("\n".join(differences))
    native_task(swarms[1])
    print("done")


if __name__ == "__main__":
    main()
