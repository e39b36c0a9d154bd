"""The trials of docs/deployment.md, and the README's demo. `run` starts each in its own namespaces and directory."""

import http.client
import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path

import redis
import yaml
from engine import DYNAMO, PATIENCE, Container, Network, sh, until
from manifests import kubernetes

ROOT = Path(__file__).resolve().parents[3]
PASSWORD = "password-of-a-test"
OPTIONS = {"password": PASSWORD, "socket_timeout": 3}
HOST = "127.0.0.1"


def probe(container, route):
    connection = http.client.HTTPConnection(container.address, 13108, timeout=3)
    connection.request("GET", route, headers={} if route == "/health" else {"Authorization": f"Bearer {PASSWORD}"})
    return connection.getresponse().status


def until_in_sync(containers):
    until(lambda: all(probe(container, "/in-sync") == 200 for container in containers))


def compose():
    network = Network()
    config = Path("cluster.toml")
    config.write_text((ROOT / "packaging/compose.toml").read_text())
    services = {}
    for name, service in yaml.safe_load((ROOT / "packaging/compose.yaml").read_text())["services"].items():
        drives = [mount for mount in service["volumes"] if isinstance(mount, str) and mount[1] == ":"]
        assert not drives, f"Compose takes these for Windows paths: {drives}"
        command = service["command"].replace("/etc/dynamo/", "").replace("/var/lib/dynamo", name)
        services[name] = Container(network, name, command)
        for mapping in service["ports"]:
            services[name].publish(mapping)
    until_in_sync(services.values())

    def sentinels(port):
        return {(it["ip"], it["port"]) for it in redis.Redis(HOST, port, **OPTIONS).sentinel_sentinels("mymaster")}

    assert sentinels(11108) == {(HOST, 11112), (HOST, 11116)}
    assert until(lambda: sentinels(15108)) == {(HOST, 15112), (HOST, 15116)}
    sentinel = redis.Sentinel([(HOST, port) for port in (15108, 15112, 15116)], sentinel_kwargs=OPTIONS)
    master = sentinel.master_for("mymaster", **OPTIONS)
    assert until(master.client_info)["addr"].startswith("10.20.0.1:")
    until(lambda: len(redis.RedisCluster(HOST, 14108, **OPTIONS).get_nodes()) == 3)
    cluster = redis.RedisCluster(HOST, 14108, **OPTIONS)
    keys = [b"%d" % key for key in range(30)]
    until(lambda: all(cluster.set(key, key) for key in keys))

    published = {(HOST, 11108): "a", (HOST, 11112): "b", (HOST, 11116): "c"}
    services[published.pop(sentinel.discover_master("mymaster"))].stop(signal.SIGKILL)
    (_, port), survivor = published.popitem()
    until(lambda: [master.get(key) for key in keys] == keys)
    until(lambda: [cluster.get(key) for key in keys] == keys)

    config.write_text(config.read_text().replace(f"{HOST}:111", "other.test:111"))
    os.kill(services[survivor].pid(), signal.SIGHUP)
    services[survivor].logs("in force: announced addresses; needs a restart: this node's own addresses")
    assert sentinels(port) == {("other.test", other) for other in {11108, 11112, 11116} - {port}}
    assert Container(network, "tool", "ring export new.toml").wait() == 0
    announced = re.compile(r"(?m)^announce_.*")
    assert announced.findall(Path("new.toml").read_text()) == announced.findall(config.read_text())


def life_cycle():
    network = Network(is_ipv6=True)
    commands = re.findall(r" (node \d+)", sh("dynamo init --nodes db-0.db,db-1.db,db-2.db"))
    pods = {}
    written = {}

    def start(ordinal):
        pods[ordinal] = Container(network, f"db-{ordinal}.db", f"{commands[ordinal]} --data-dir volume-{ordinal}")

    def check(step):
        """Every node returns the keys of all earlier steps."""
        until_in_sync(pods.values())
        clients = [redis.Redis(pod.address, 11108, **OPTIONS) for pod in pods.values()]
        new = {f"{step} {key}": b"%d" % key for key in range(20)}
        until(lambda: clients[-1].mset(new))
        written.update(new)
        assert until(lambda: [client.mget(list(written)) for client in clients]) == [[*written.values()]] * len(pods)
        print(f"  {step}", flush=True)

    def change_ring(request):
        assert Container(network, "tool", f"ring {request} --yes --wait").wait() == 0
        assert Container(network, "tool", "ring export new.toml").wait() == 0
        Path("new.toml").rename("cluster.toml")

    def scale_up(node):
        commands[3:] = [f"node {node} --join --client db-3.db:11108 --peer db-3.db:12108 --http db-3.db:13108"]
        start(3)
        until_in_sync([pods[3]])
        change_ring(f"add {node}")

    start(2)
    start(1)
    until(lambda: probe(pods[1], "/health") == probe(pods[2], "/health") == 200)
    assert probe(pods[1], "/ready") == probe(pods[2], "/in-sync") == 503
    start(0)
    check("first start")

    for ordinal in range(3):
        assert pods[ordinal].stop() == 0
        pods[ordinal].logs("stopped")
        start(ordinal)
        check(f"rollout of pod {ordinal}")

    scale_up(4)
    check("scaling up")

    for pod in pods.values():
        pod.stop(signal.SIGKILL)
    for ordinal in reversed(range(4)):
        start(ordinal)
    check("new addresses for all nodes")

    change_ring("remove 4 --now")
    assert pods[3].wait() == 0
    start(3)
    assert pods.pop(3).wait() == 0
    check("scaling down")

    sh("rm -r volume-3")
    start(3)
    assert pods[3].wait() == 1
    pods[3].logs("an id is never reused")
    scale_up(5)
    check("scaling up again")
    assert pods.pop(0).stop() == 0
    check("the new node in every quorum of its ranges")


def first_process():
    network = Network()
    with socket.create_server(("10.20.0.1", 11108)) as seed:
        seed.settimeout(PATIENCE)
        joining = Container(network, "joining", "node 5554 --join 10.20.0.1:11108")
        with seed.accept()[0]:
            assert joining.stop() == 0
    for how in (signal.SIGTERM, signal.SIGINT):
        full_disk = "mkdir -p data; mount -t tmpfs -o size=4k tmpfs data; echo >data/ballast"
        restarted = Container(network, "full", "node 5554", full_disk)
        restarted.logs("the node will start automatically")
        assert "--await-room" in Path(f"/proc/{restarted.pid()}/cmdline").read_text()
        assert restarted.stop(how) == 0


def memory_limit():
    # The files of both cgroup versions, on a tmpfs that only the container sees.
    limit = f"""mount -t tmpfs tmpfs /sys/fs/cgroup; mkdir /sys/fs/cgroup/memory
        echo {256 << 20} | tee /sys/fs/cgroup/memory.max >/sys/fs/cgroup/memory/memory.limit_in_bytes"""
    sh("dynamo init")
    Container(Network(), "small", "node 5554", limit).logs("the memory limit is 256MiB, and cache_bytes is 16MiB")


def portable_demo():
    """Needs a binary with the feature `portable`."""
    del os.environ["DYNAMO_PASSWORD"]

    def start_up():
        with Path("up.log").open("a") as log:
            process = subprocess.Popen(["dynamo", "up"], stdout=log, stderr=log)
        sh("dynamo status --wait 90s")
        return process

    demo = (ROOT / "README.md").read_text().split("$ mkdir demo && cd demo")[1].split("\n```")[0]
    for step in demo.split("\n$ ")[1:]:
        line, _, expected = step.partition("\n")
        print(f"  {line}", flush=True)
        if line.startswith("dynamo up"):
            up = start_up()
        else:
            output = sh(line.replace("redis-cli", "redis-cli --no-raw"))
            assert output == expected or not expected, output
    assert "parent" in sh("cat /proc/$(cat data/5554/pid)/task/*/comm").split(), "the binary is not portable"

    sh("dynamo pause 5556; dynamo resume 5556; dynamo status --wait 90s")
    sh("dynamo backup copy.rdb; dynamo del greeting; cat copy.rdb | dynamo restore - --replace")
    sh("dynamo stop")
    assert up.wait(PATIENCE) == 0
    up = start_up()
    assert sh("redis-cli -p 11108 get greeting") == "hello"
    up.kill()
    until(lambda: not list(Path("data").glob("*/pid")))


if __name__ == "__main__":
    assert os.getpid() == 1, "a trial changes mounts and networks, so only `run` may start it"
    Path("dynamo").symlink_to(DYNAMO)
    os.environ.update(PATH=f"{Path.cwd()}:{os.environ['PATH']}", DYNAMO_SECRET="secret", DYNAMO_PASSWORD=PASSWORD)
    sh("ip link set lo up")
    trials = [compose, kubernetes, life_cycle, first_process, memory_limit, portable_demo]
    {trial.__name__: trial for trial in trials}[sys.argv[1]]()
