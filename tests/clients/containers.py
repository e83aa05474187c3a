"""Tests containers, images, volumes, and networks with the Docker SDK for Python.

Prints the result of each call without IDs, so that the responses from two sockets can be compared.
"""

import io
import re
import socket
import sys
import tarfile
import time

import docker
from docker.errors import APIError, ContainerError
from docker.utils.socket import frames_iter

IMAGE = "bb:1"
# Prints a line, and exits with status 7 when it is stopped.
RESTS = "trap 'exit 7' TERM; echo started; while :; do sleep 0.1; done"
RECIPE = f"FROM {IMAGE}\nCOPY file /copied\nRUN cat /copied > /made\nCMD cat /made\n"


def say(what, *values):
    text = " ".join(str(value) for value in values)
    print(what + ":", re.sub(r"\b[0-9a-f]{12,64}\b", "ID", text), flush=True)


def refused(call, *args, **kwargs):
    try:
        call(*args, **kwargs)
    except APIError as error:
        return f"{error.response.status_code} {error.explanation}"
    raise AssertionError(f"{call} was not rejected")


def tar_of(files):
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    return packed.getvalue()


def streams(client, container):
    say("log", next(container.logs(stream=True, follow=True)))
    say("exec", container.exec_run(["sh", "-c", "echo out; echo err >&2; exit 4"], demux=True))
    # Close the input before reading all of the output.
    started = client.api.exec_create(container.id, ["sh", "-c", "cat; echo end"], stdin=True)
    connection = client.api.exec_start(started, socket=True)
    raw = getattr(connection, "_sock", connection)
    raw.sendall(b"typed\n")
    raw.shutdown(socket.SHUT_WR)
    say("typed", b"".join(data for _, data in frames_iter(connection, tty=False)))
    connection.close()
    say("exit code", client.api.exec_inspect(started)["ExitCode"])


def files(container):
    say("put", container.put_archive("/", tar_of({"put": b"content " * 100_000})))
    parts, stat = container.get_archive("/put")
    say("stat", stat["name"], stat["size"], stat["mode"])
    with tarfile.open(fileobj=io.BytesIO(b"".join(parts))) as tar:
        say("got", len(tar.extractfile("put").read()))
    say("no file", refused(container.get_archive, "/nothing"))
    say("diff", sorted(change["Path"] for change in container.diff()))


def containers(client):
    try:
        client.containers.run(IMAGE, ["sh", "-c", "echo err >&2; exit 3"], remove=True)
    except ContainerError as error:
        say("failed", error.exit_status, error.stderr)
    container = client.containers.run(IMAGE, ["sh", "-c", RESTS], name="rests", detach=True)
    streams(client, container)
    files(container)
    say("top", container.top()["Titles"])
    say("stats", sorted(container.stats(stream=False)))
    for change in (container.pause, container.unpause):
        change()
        container.reload()
        say("status", container.status)
    say("name taken", refused(client.containers.create, IMAGE, "true", name="rests"))
    container.rename("renamed")
    say("list", [one.name for one in client.containers.list(filters={"name": "renamed"})])
    container.kill("TERM")
    say("ended", container.wait()["StatusCode"])
    image = container.commit("committed", "1")
    say("committed", image.tags, len(image.history()))
    container.remove()
    say("gone", refused(client.containers.get, "renamed"))
    client.images.remove("committed:1")


def images(client):
    context = io.BytesIO(tar_of({"Dockerfile": RECIPE.encode(), "file": b"built\n"}))
    image, lines = client.images.build(fileobj=context, custom_context=True, tag="made:1", rm=True, forcerm=True)
    say("steps", [line["stream"] for line in lines if line.get("stream", "").startswith("Step")])
    say("made", client.containers.run("made:1", remove=True))
    saved = b"".join(image.save(named=True))
    client.images.remove("made:1")
    say("loaded", [one.tags for one in client.images.load(saved)])
    client.images.remove("made:1")
    say("no image", refused(client.images.get, "made:1"))


def networks(client):
    volume = client.volumes.create("kept", labels={"a": "1"})
    network = client.networks.create("near", driver="bridge", labels={"a": "1"})
    say("taken", refused(client.networks.create, "near", check_duplicate=True))
    server = client.containers.run(
        IMAGE,
        ["busybox", "httpd", "-f", "-p", "80", "-h", "/kept"],
        name="server",
        network="near",
        volumes={"kept": {"bind": "/kept"}},
        stop_signal="KILL",
        detach=True,
    )
    server.put_archive("/kept", tar_of({"page": b"hello\n"}))
    fetch = ["sh", "-c", "until busybox wget -q -O - http://server/page; do sleep 0.1; done"]
    say("fetched", client.containers.run(IMAGE, fetch, network="near", remove=True))
    say("networks", [one.name for one in client.networks.list(filters={"label": "a=1"})])
    say("volumes", [one.name for one in client.volumes.list(filters={"label": "a=1"})])
    say("in use", refused(volume.remove))
    say("in use", refused(network.remove))
    server.remove(force=True)
    network.remove()
    volume.remove()
    say("no network", refused(client.networks.get, "near"))


def main():
    client = docker.DockerClient(base_url=f"unix://{sys.argv[1]}", version="auto", timeout=60)
    say("version", client.api.api_version, client.ping())
    since = time.time()
    containers(client)
    images(client)
    networks(client)
    kinds = {"type": ["container", "image", "volume"]}
    events = client.events(since=since, until=time.time(), decode=True, filters=kinds)
    # One exec finishes while the next one starts.
    say("events", sorted(f"{event['Type']} {event['Action']}" for event in events))


if __name__ == "__main__":
    main()
