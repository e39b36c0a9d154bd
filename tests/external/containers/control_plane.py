"""Kubernetes's control plane: etcd, the API server, the controllers of workloads, and the scheduler."""

import json
import os
import ssl
import subprocess
import urllib.error
import urllib.request
from pathlib import Path

from engine import sh, until

SERVER = "https://127.0.0.1:6443"
TOKEN = "token-of-a-test"
NAMESPACE = "trial"
# The controller of hosts is left out, because they send no heartbeats.
CONTROLLERS = "statefulset,endpointslice,disruption,persistentvolume-binder,pvc-protection,serviceaccount"


def kubectl(arguments, manifest=None):
    """Fails with kubectl's message, also after a warning."""
    command = ["kubectl", "--warnings-as-errors", *arguments.split()]
    result = subprocess.run(command, input=manifest, text=True, capture_output=True, check=False)
    assert result.returncode == 0, f"kubectl {arguments}: {result.stderr}"
    return result.stdout


def request(method, path, body=None):
    """Raises an HTTPError unless the API server accepts the request."""
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind}
    sent = urllib.request.Request(SERVER + path, body and json.dumps(body).encode(), headers, method=method)
    context = ssl.create_default_context(cafile="certificates/apiserver.crt")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    with opener.open(sent, timeout=60) as response:
        return json.load(response)


def path_of(resource):
    group = "apis/discovery.k8s.io" if resource.startswith("endpointslices") else "api"
    return f"/{group}/v1/namespaces/{NAMESPACE}/{resource}"


def get(resource):
    """Returns an object of the trial's namespace, such as `pods/NAME`, or None."""
    try:
        return request("GET", path_of(resource))
    except urllib.error.HTTPError as error:
        if error.code != 404:
            raise
        return None


def start():
    """Needs the bridge of an IPv4 `Network`. The programs end with the trial's namespaces."""

    def spawn(command):
        words = command.split()
        with Path(f"{words[0]}.out").open("w") as log:
            subprocess.Popen(words, stdout=log, stderr=log)

    sh("openssl genrsa -out accounts.key 2048 2>/dev/null")
    Path("tokens.csv").write_text(f"{TOKEN},admin,admin,system:masters\n")
    cluster = {"server": SERVER, "certificate-authority": "certificates/apiserver.crt"}
    config = {
        "clusters": [{"name": "it", "cluster": cluster}],
        "users": [{"name": "it", "user": {"token": TOKEN}}],
        "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it", "namespace": NAMESPACE}}],
        "current-context": "it",
    }
    Path("kubeconfig").write_text(json.dumps(config))
    os.environ.update(KUBECONFIG=str(Path("kubeconfig").resolve()), KUBECACHEDIR="cache", NO_PROXY="*", no_proxy="*")
    spawn("etcd --data-dir etcd")
    spawn("""kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certificates --bind-address 127.0.0.1
        --advertise-address 10.20.0.1 --service-cluster-ip-range 10.96.0.0/24 --token-auth-file tokens.csv
        --service-account-key-file accounts.key --service-account-signing-key-file accounts.key
        --service-account-issuer trial --disable-admission-plugins TaintNodesByCondition""")
    until(lambda: request("GET", "/api/v1/namespaces/default"))
    common = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0"
    spawn(f"kube-controller-manager {common} --controllers {CONTROLLERS}")
    spawn(f"kube-scheduler {common}")
    # The strictest of the Pod Security Standards.
    labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
    request("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})
    until(lambda: get("serviceaccounts/default"))


def add_host(name, zone, is_preferred):
    """The scheduler uses a host that is not preferred only if a constraint forces it to."""
    labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}
    taints = [] if is_preferred else [{"key": "spare", "effect": "PreferNoSchedule"}]
    status = {"capacity": {"cpu": "64", "memory": "256Gi", "pods": "100"}}
    host = {"metadata": {"name": name, "labels": labels}, "spec": {"taints": taints}, "status": status}
    request("POST", "/api/v1/nodes", host)


def add_volume(name):
    """Adds an empty directory, which one claim can bind."""
    Path(name).mkdir()
    spec = {"capacity": {"storage": "1Ti"}, "accessModes": ["ReadWriteOnce"]}
    spec["hostPath"] = {"path": str(Path(name).resolve())}
    request("POST", "/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": spec})
