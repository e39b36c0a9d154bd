"""A stand-in for the kubelet and the cluster's DNS, which runs the API server's pods in the namespaces of engine.py.

A pod gets the host name, command, environment, mounts, user, probes, preStop sleep and grace period of its
specification. Resource limits, seccomp and the owners of volumes are ignored, and a restart changes its address.
"""

import base64
import contextlib
import os
import shlex
import signal
import subprocess
import tempfile
import threading
import time
import traceback
import urllib.error
from pathlib import Path

from control_plane import get, path_of, request
from engine import DYNAMO, PATIENCE, Container

POLL_SECONDS = 0.3


def in_background(work):
    """An exception ends the trial, which would otherwise only time out."""

    def run():
        try:
            work()
        except Exception:  # noqa: BLE001
            traceback.print_exc()
            os._exit(1)

    threading.Thread(target=run, daemon=True).start()


def secret(name):
    found = get(f"secrets/{name}")
    return found and {key: base64.b64decode(value).decode() for key, value in found["data"].items()}


def endpoints(service):
    """The ready endpoints of a Service, and its target ports by name."""
    slices = get(f"endpointslices/?labelSelector=kubernetes.io/service-name={service}")["items"]
    ready = [it for part in slices for it in part["endpoints"] or [] if it["conditions"]["ready"]]
    return ready, {port["name"]: port["port"] for part in slices for port in part["ports"] or []}


class Probe:
    def __init__(self, pod, kind):
        self.pod = pod
        self.spec = pod.spec[kind]
        self.due = self.failures = 0
        self.has_passed = False

    def poll(self):
        if time.monotonic() >= self.due:
            self.due = time.monotonic() + self.spec["periodSeconds"]
            passes = self.pod.probe(self.spec).returncode == 0
            self.failures = 0 if passes else self.failures + 1
            self.has_passed |= passes

    def has_failed(self):
        return self.failures >= self.spec["failureThreshold"]


class Pod:
    def __init__(self, kubelet, manifest):
        self.kubelet = kubelet
        self.manifest = manifest
        self.name = manifest["metadata"]["name"]
        (self.spec,) = manifest["spec"]["containers"]
        self.container = None
        self.is_deleted = False
        self.exit_codes = []
        self.last_log = ""

    def volume(self, name):
        """Returns the volume's directory."""
        volume = next(it for it in self.manifest["spec"]["volumes"] if it["name"] == name)
        if claim := volume.get("persistentVolumeClaim"):
            return Path(get(f"persistentvolumeclaims/{claim['claimName']}")["spec"]["volumeName"])
        files = {}
        if "configMap" in volume:
            files = get(f"configmaps/{volume['configMap']['name']}")["data"]
        if "secret" in volume:
            files = secret(volume["secret"]["secretName"]) or {}
            assert files or volume["secret"].get("optional"), volume
        directory = Path(tempfile.mkdtemp(dir="."))
        for file, text in files.items():
            (directory / file).write_text(text)
        return directory

    def mount_root(self, root):
        """Returns the commands that build the container's file system, with this host's libraries."""
        mounts = [(Path(it), it, True) for it in ("/lib", "/lib64", "/etc/nsswitch.conf") if Path(it).exists()]
        mounts += [(Path(DYNAMO), "/usr/local/bin/dynamo", True), (Path("dns"), "/etc/hosts", False)]
        mounts += [(Path(it), it, False) for it in ("/proc", "/dev")]
        for mount in self.spec["volumeMounts"]:
            source = self.volume(mount["name"]) / mount.get("subPath", "")
            mounts.append((source, mount["mountPath"], mount.get("readOnly")))
        lines = [f"mount -t tmpfs tmpfs {root}"]
        for source, path, is_read_only in mounts:
            target = f"{root}{path}"
            lines.append(f"mkdir -p {target}" if source.is_dir() else f"install -D /dev/null {target}")
            lines.append(f"mount --rbind {'-o ro' if is_read_only else ''} {source} {target}")
        if self.spec["securityContext"]["readOnlyRootFilesystem"]:
            lines.append(f"mount -o remount,ro {root}")
        return lines

    def start(self):
        def value(variable):
            reference = variable.get("valueFrom", {}).get("secretKeyRef")
            return secret(reference["name"])[reference["key"]] if reference else variable["value"]

        self.environment = {it["name"]: value(it) for it in self.spec["env"]}
        self.environment["PATH"] = "/usr/local/bin:/usr/bin:/bin"
        pod = self.manifest["spec"]
        root = tempfile.mkdtemp(dir=".")
        user = f"--map-user={pod['securityContext']['runAsUser']} --map-group={pod['securityContext']['runAsGroup']}"
        variables = shlex.join(f"{name}={value}" for name, value in self.environment.items())
        named = f"""unshare --uts sh -ec 'hostname {pod["hostname"]}; exec "$@"' sh"""
        program = f"{named} env -i {variables} unshare {user} --root={root}"
        command = shlex.join(self.spec["command"] + self.spec.get("args", []))
        setup = ";".join(self.mount_root(root))
        with self.kubelet.lock:
            self.container = Container(self.kubelet.network, self.name, command, setup, program)

    def run(self, command, timeout=PATIENCE):
        """Like `kubectl exec`. Both outputs are in `stdout`."""
        spaces = ["--user", "--preserve-credentials", "--net", "--mount", "--pid", "--uts", "--root", "--wd"]
        try:
            entered = ["nsenter", f"--target={self.container.pid()}", *spaces, *command]
            outputs = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            return subprocess.run(entered, env=self.environment, text=True, timeout=timeout, check=False, **outputs)
        except subprocess.SubprocessError as error:
            return subprocess.CompletedProcess(command, 1, str(error))

    def probe(self, spec):
        return self.run(spec["exec"]["command"], spec["timeoutSeconds"])

    def report(self, is_ready):
        address = self.container.address
        now = time.strftime("%FT%TZ", time.gmtime())
        condition = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}
        status = {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "conditions": [condition]}
        request("PATCH", path_of(f"pods/{self.name}/status"), {"status": status})

    def watch(self):
        """Probes the container until it ends, or must be stopped."""
        startup, liveness, readiness = (Probe(self, f"{it}Probe") for it in ("startup", "liveness", "readiness"))
        was_ready = None
        while self.is_running() and not (self.is_deleted or startup.has_failed() or liveness.has_failed()):
            for probe in [liveness, readiness] if startup.has_passed else [startup]:
                probe.poll()
            is_ready = readiness.has_passed and not readiness.has_failed()
            if is_ready != was_ready:
                self.report(was_ready := is_ready)
            time.sleep(POLL_SECONDS)
        self.report(False)

    def is_running(self):
        return self.container.process.poll() is None

    def signal(self, how):
        with contextlib.suppress(subprocess.CalledProcessError, ProcessLookupError):
            os.kill(self.container.pid(), how)

    def stop(self):
        pause = self.spec["lifecycle"]["preStop"]["sleep"]["seconds"]
        grace = self.manifest["spec"]["terminationGracePeriodSeconds"]
        for seconds, how in ((pause, signal.SIGTERM), (grace - pause, signal.SIGKILL)):
            try:
                self.container.process.wait(seconds)
            except subprocess.TimeoutExpired:
                self.signal(how)
        self.last_log = self.container.log.read_text()
        self.exit_codes.append(self.container.wait())

    def supervise(self):
        while not self.is_deleted:
            self.start()
            self.watch()
            self.stop()
            # The back-off before a restart.
            time.sleep(0 if self.is_deleted else 2)
        request("DELETE", path_of(f"pods/{self.name}"), {"gracePeriodSeconds": 0})


class Kubelet:
    def __init__(self, network):
        self.network = network
        self.lock = threading.Lock()
        # The latest pod of each name.
        self.pods = {}
        self.has_dns = True
        Path("dns").touch()
        in_background(self.follow)

    def follow(self):
        while True:
            for manifest in get("pods")["items"]:
                metadata = manifest["metadata"]
                pod = self.pods.get(metadata["name"])
                is_new = not pod or pod.manifest["metadata"]["uid"] != metadata["uid"]
                if is_new and manifest["spec"].get("nodeName"):
                    pod = self.pods[metadata["name"]] = Pod(self, manifest)
                    in_background(pod.supervise)
                if pod and "deletionTimestamp" in metadata:
                    pod.is_deleted = True
            self.publish_names()
            time.sleep(POLL_SECONDS)

    def publish_names(self):
        """As in Kubernetes, a pod's name resolves while it is a ready endpoint of its headless Service."""
        lines = []
        for service in get("services")["items"] if self.has_dns else []:
            name = service["metadata"]["name"]
            named = [it for it in endpoints(name)[0] if "hostname" in it and service["spec"]["clusterIP"] == "None"]
            lines += [f"{it['addresses'][0]} {it['hostname']}.{name}\n" for it in named]
        if (text := "".join(sorted(lines))) != Path("dns").read_text():
            Path("dns").write_text(text)


def evict(name):
    """Like `kubectl drain`. Returns whether the disruption budget allows it."""
    try:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        return bool(request("POST", path_of(f"pods/{name}/eviction"), eviction))
    except urllib.error.HTTPError as error:
        if error.code != 429:
            raise
        return False
