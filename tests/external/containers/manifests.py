"""The trial of packaging/kubernetes.yaml and its section in docs/deployment.md, on a real control plane."""

import re
import signal
import time
import tomllib
from pathlib import Path

import control_plane
import redis
import yaml
from control_plane import get, kubectl
from engine import Network, sh, until
from kubelet import Kubelet, endpoints, evict, in_background, secret

ROOT = Path(__file__).resolve().parents[3]
MANIFESTS = (ROOT / "packaging/kubernetes.yaml").read_text()
MANUAL = (ROOT / "docs/deployment.md").read_text()


def documented(start):
    """The manual's command that begins with this text."""
    return re.search(rf"(?m)^\$ ({re.escape(start)}(?:.*\\\n)*.*)", MANUAL)[1]


def edited(text, old, new):
    assert old in text, old
    return text.replace(old, new)


def with_fourth_table(text, node):
    fields = {"client": 11108, "peer": 12108, "http": 13108}
    table = "".join(f'    {field} = "dynamo-3.dynamo-peers:{port}"\n' for field, port in fields.items())
    return text.replace("\n---\n", f"\n\n    [[node]]\n    id = {node}\n{table}---\n", 1)


def apply(text):
    kubectl("apply --validate=strict --filename -", text)


def has_the_settings_of_init():
    sh("mkdir init; cd init; dynamo init --nodes " + ",".join(f"dynamo-{it}.dynamo-peers" for it in range(3)))
    written = tomllib.loads(Path("init/cluster.toml").read_text())
    text = next(yaml.safe_load_all(MANIFESTS))["data"]["cluster.toml"]
    assert {name: written[name] for name in tomllib.loads(text)} == tomllib.loads(text)
    expected = sh("cd init; dynamo check-config")
    Path("init/cluster.toml").write_text(text)
    assert sh("cd init; dynamo check-config") == expected


class Deployment:
    def __init__(self):
        network = Network()
        control_plane.start()
        for host in ("a1", "a2", "a3", "b1", "c1"):
            control_plane.add_host(host, zone=host[0], is_preferred=host[0] == "a")
        for number in range(8):
            control_plane.add_volume(f"volume-{number}")
        self.kubelet = Kubelet(network)
        self.pods = self.kubelet.pods
        self.tls = {}
        self.written = {}

    def clients(self):
        """A client for each pod to which the Service leads."""
        ready, ports = endpoints("dynamo")
        options = {"password": secret("dynamo")["password"], "socket_timeout": 10, "retry": None, **self.tls}
        return [redis.Redis(it["addresses"][0], ports["client"], **options) for it in ready]

    def check(self, step, count=3):
        """The Service leads to `count` pods, which return the keys of all earlier steps."""
        until(lambda: len(self.clients()) == count)
        new = {f"{step} {key}": b"%d" % key for key in range(20)}
        until(lambda: self.clients()[-1].mset(new))
        self.written.update(new)
        expected = [[*self.written.values()]] * count
        until(lambda: [client.mget(list(self.written)) for client in self.clients()] == expected)
        print(f"  {step}", flush=True)

    def run(self, command):
        """Runs a `kubectl exec` of the manual, and returns its output."""
        _, _, pod, _, *words = command.split()
        result = self.pods[pod].run(words)
        assert result.returncode == 0, f"{command}: {result.stdout}"
        return result.stdout

    def crashes(self, name, text):
        until(lambda: name in self.pods and text in self.pods[name].last_log)

    def await_rollout(self):
        kubectl("rollout status statefulset/dynamo --timeout 5m")

    def delete_claims(self, *pods):
        until(lambda: not any(get(f"pods/{name}") for name in pods))
        kubectl("delete pvc " + " ".join(f"data-{name}" for name in pods))


def first_start(it):
    sh(documented("kubectl create secret generic dynamo "))
    apply(MANIFESTS)
    it.await_rollout()
    assert it.run(documented("kubectl exec dynamo-0 -- dynamo status")).startswith("healthy: ")
    assert sorted(pod.manifest["spec"]["nodeName"][0] for pod in it.pods.values()) == ["a", "b", "c"]
    it.check("first start")
    assert it.pods["dynamo-1"].run(["dynamo", "backup", "/tmp/copy.rdb"]).returncode == 0
    ready, ports = endpoints("dynamo-peers")
    password = sh(documented("kubectl get secret"))
    sentinel = redis.Redis(ready[0]["addresses"][0], ports["sentinel"], password=password)
    host, _ = until(lambda: sentinel.sentinel_get_master_addr_by_name("mymaster", return_responses=True))
    assert host.decode() in Path("dns").read_text().split(), host

    it.kubelet.has_dns = False
    until(lambda: not Path("dns").read_text())
    for pod in it.pods.values():
        for kind in ("livenessProbe", "readinessProbe"):
            until(lambda pod=pod, kind=kind: pod.probe(pod.spec[kind]).returncode == 0)
    it.kubelet.has_dns = True
    it.check("probes without DNS")


def rollout(it):
    old = list(it.pods.values())
    ready_counts = []
    is_over = False

    def count_ready_pods():
        while not is_over:
            ready_counts.append(len(endpoints("dynamo")[0]))
            time.sleep(0.2)

    in_background(count_ready_pods)
    sh(documented("kubectl rollout restart"))
    it.await_rollout()
    is_over = True
    assert [pod.exit_codes for pod in old] == [[0]] * 3
    assert min(ready_counts) == 2, ready_counts
    it.check("rollout")


def disruptions(it):
    until(lambda: evict("dynamo-0"))
    assert not evict("dynamo-1")
    it.await_rollout()
    until(lambda: it.pods["dynamo-0"].container and not it.pods["dynamo-0"].is_deleted)
    it.check("one eviction at a time")

    for pod in it.pods.values():
        pod.signal(signal.SIGKILL)
    until(lambda: all(pod.exit_codes for pod in it.pods.values()))
    it.check("crash of all nodes")


def mistake_in_the_file(it):
    apply(edited(MANIFESTS, 'placement = "slots"', "placement = slots"))
    sh(documented("kubectl rollout restart"))
    it.crashes("dynamo-2", "/etc/dynamo/cluster.toml:")
    it.check("a mistake in the file stops one pod", count=2)
    apply(MANIFESTS)
    it.await_rollout()
    it.check("its correction")


def scaling(it):
    four = edited(MANIFESTS, "replicas: 3", "replicas: 4")
    apply(four)
    it.crashes("dynamo-3", "has the name of this host, dynamo-3: give the node's id, or add a [[node]] table")
    apply(with_fourth_table(four, 4))
    it.await_rollout()
    it.run(documented("kubectl exec dynamo-0 -- dynamo ring add"))
    it.check("scaling up", count=4)

    it.run(documented("kubectl exec dynamo-0 -- dynamo ring remove"))
    it.crashes("dynamo-3", "an id is never reused")
    apply(MANIFESTS)
    it.delete_claims("dynamo-3")
    it.check("scaling down")


def encryption(it):
    kubectl("delete statefulset dynamo")
    kubectl("delete pods --all --wait=false")
    it.delete_claims("dynamo-0", "dynamo-1", "dynamo-2")
    steps = ("dynamo init --tls", "dynamo ring certificate", "kubectl create secret generic dynamo-tls")
    sh("mkdir tls; cd tls\n" + "\n".join(map(documented, steps)))
    text = re.sub(r"# (\[tls\]|\w+ = )", r"\1", MANIFESTS)
    apply(text)
    it.await_rollout()
    it.written = {}
    it.tls = {"ssl": True, "ssl_check_hostname": False, "ssl_ca_certs": "tls/pods/authority.pem"}
    try:
        it.clients()[0].ping()
        raise AssertionError("a client needs no certificate")
    except redis.ConnectionError:
        it.tls.update(ssl_certfile="tls/pods/node.pem", ssl_keyfile="tls/pods/node.key")
    it.check("client certificates")


def kubernetes():
    has_the_settings_of_init()
    deployment = Deployment()
    for step in (first_start, rollout, disruptions, mistake_in_the_file, scaling, encryption):
        step(deployment)
