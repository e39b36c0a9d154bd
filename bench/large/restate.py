"""The installation of Restate, and a cluster of its servers on free ports.

Restate contacts its makers at every start, so a server may start only in a network namespace that has just loopback.
"""

import json
import pathlib
import platform
import subprocess
import sys

from namespace import require_only_loopback
from support.launcher import free_port
from turns import Process, Processes, accepts_post

VERSION = "1.8.1"
SDK_VERSION = "1.18.4"
NODE_JS_MIN = 26
# The package without a platform in its name reports each installation to Restate's makers.
SERVER_PACKAGE = "@restatedev/restate-server-linux-" + ("arm64" if platform.machine() == "aarch64" else "x64")
HERE = pathlib.Path(__file__).resolve().parent
INSTALLED = HERE.parents[1] / f"target/tools/restate-{VERSION}-{SDK_VERSION}"
MODULES = INSTALLED / "node_modules"


def install() -> None:
    """Installs the missing parts. Raises `OSError` or `CalledProcessError` if that fails."""
    # npm writes this file last.
    if not (INSTALLED / "package-lock.json").exists():
        packages = [f"{SERVER_PACKAGE}@{VERSION}", f"@restatedev/restate-sdk@{SDK_VERSION}"]
        npm = ["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"]
        subprocess.run([*npm, "--prefix", str(INSTALLED), *packages], stdout=sys.stderr, check=True)
    if int(subprocess.check_output(["node", "--print", "parseInt(process.versions.node)"])) < NODE_JS_MIN:
        raise OSError(f"its handlers need Node.js {NODE_JS_MIN}")


def listener(port: int) -> str:
    return f'listen-mode = "tcp"\nbind-ip = "127.0.0.1"\nadvertised-host = "127.0.0.1"\nbind-port = {port}'


def configuration(index: int, peer_ports: list[int], admin_port: int, ingress_port: int) -> str:
    """Two of three servers sync a write. Fewer partitions and no retention of journals make Restate faster."""
    return f"""
node-name = "node-{index + 1}"
force-node-id = {index + 1}
auto-provision = {json.dumps(index == 0)}
base-dir = "restate"
default-replication = 2
default-num-partitions = 6
default-journal-retention = "0s"
disable-telemetry = true
log-filter = "warn"
log-format = "compact"
log-disable-ansi-codes = true
{listener(peer_ports[index])}

[metadata-client]
addresses = {json.dumps([f"http://127.0.0.1:{port}" for port in peer_ports])}

[log-server]
rocksdb-disable-wal-fsync = false

[admin]
disable-web-ui = true
{listener(admin_port)}

[ingress]
{listener(ingress_port)}
"""


def start_server(processes: Processes, config: pathlib.Path) -> Process:
    require_only_loopback()
    server = MODULES / SERVER_PACKAGE / "bin/restate-server"
    # The server logs to its standard output, and would block once that pipe is full.
    return processes.start("sh", "-c", 'exec "$@" >&2', "sh", server, "--no-logo", "--config-file", config)


def start_restate(processes: Processes, count: int) -> dict[int, Process]:
    """Returns the servers by the port of their ingress. One further process runs the handlers."""
    service_port = free_port()
    ports = [free_port() for _ in range(3 * count)]
    peer_ports = ports[::3]
    admin_ports = ports[1::3]
    servers = {}
    for index, ingress_port in enumerate(ports[2::3]):
        config = processes.directory / f"restate-{index}.toml"
        config.write_text(configuration(index, peer_ports, admin_ports[index], ingress_port))
        servers[ingress_port] = start_server(processes, config)
    environment = {"NODE_PATH": str(MODULES), "NODE_ENV": "production", "RESTATE_LOGGING": "ERROR"}
    processes.start("node", HERE / "restate-service.cjs", service_port, **environment)
    service = {"uri": f"http://127.0.0.1:{service_port}"}
    processes.wait_until("Restate has the handlers", lambda: accepts_post(admin_ports[0], "/deployments", service))
    return servers
