"""Installs and starts the servers."""

import asyncio
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from support.launcher import ROOT, LocalCluster, free_port, is_listening, program_under_test, until
from support.resp import HOST

# The conda-forge release of each version of Redis.
RELEASES = {"7.2": "7.2.11", "8.8": "8.8.0"}
NEWEST = "8.8"
# The keys of one type share a key group.
KEY_GROUPS = 'groups = ["s", "n", "h", "l", "t", "z", "x"]'
# A busy host must cause no time-out. No node restarts, so none needs fsync.
SETTINGS = 'request_timeout = "10s"\ndeadline = "60s"\ndurability = "os"'


class Target(NamedTuple):
    ports: list[int]
    # Redis has none.
    http_ports: list[int]


def redis_binary(version: str) -> Path:
    variable = "REDIS_" + version.replace(".", "_")
    if variable in os.environ:
        return Path(os.environ[variable]).absolute()
    prefix = ROOT / f"target/tools/redis-{version}"
    binary = prefix / "bin/redis-server"
    if not binary.exists():
        if not shutil.which("micromamba"):
            sys.exit(f"Redis {version} is missing: install micromamba, or set {variable} to the path of redis-server")
        options = ["--quiet", "--yes", "--prefix", str(prefix), "--channel", "conda-forge"]
        subprocess.run(["micromamba", "create", *options, f"redis-server={RELEASES[version]}"], check=True)
    return binary


async def start_redis(stack: ExitStack, version: str, first_port: int) -> int:
    binary = redis_binary(version)
    port = free_port(first_port)
    folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="differential-"))
    # SORT with ALPHA depends on the locale, and the delay of a blocking command's time-out on hz.
    options = ["--bind", HOST, "--port", str(port), "--save", "", "--locale-collate", "C", "--hz", "100"]
    process = await asyncio.to_thread(subprocess.Popen, [binary, *options], cwd=folder, stdout=subprocess.DEVNULL)
    stack.callback(process.wait)
    stack.callback(process.kill)

    async def has_started() -> bool:
        if process.poll() is not None:
            raise RuntimeError(f"Redis {version} has ended")
        return is_listening(port)

    await until(has_started, f"Redis {version} listens")
    return port


async def start_cluster(stack: ExitStack, replication: str, first_port: int) -> Target:
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="differential-")))
    cluster = LocalCluster(program_under_test(), folder, first_port)

    def show_crashes() -> None:
        for node, process in cluster.processes.items():
            log = cluster.log(node)
            if process.poll() is not None or "panicked" in log:
                print(f"the log of node {node} ({replication}) ends with:\n{log[-2000:]}")

    stack.callback(cluster.close)
    stack.callback(show_crashes)
    strategy = KEY_GROUPS if replication == "groups" else f'replication = "{replication}"'
    cluster.configure(f"{strategy}\n{SETTINGS}", [1, 2, 3])
    await asyncio.to_thread(cluster.start_all)
    return Target(cluster.ports_of("client"), cluster.ports_of("http"))
