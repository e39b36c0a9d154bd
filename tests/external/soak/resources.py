"""The resource usage of the nodes and the host, from Linux's /proc, the data directories and the metrics."""

import asyncio
import contextlib
import os
import re
from pathlib import Path

from nodes import Cluster
from support.launcher import http_get

MEMORY = "memory, MiB"
DISK = "disk, MiB"
FILES = "open files"


def process_status(pid: int, field: str) -> str:
    return Path(f"/proc/{pid}/status").read_text().split(f"\n{field}:")[1].split()[0]


def steal_seconds() -> float:
    """The time that an average core of this virtual machine has waited for the hypervisor."""
    ticks = int(Path("/proc/stat").read_text().split()[8])
    return ticks / os.sysconf("SC_CLK_TCK") / os.sysconf("SC_NPROCESSORS_ONLN")


def allocated_mib(directory: Path) -> float:
    blocks = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            # The node deletes files meanwhile.
            with contextlib.suppress(FileNotFoundError):
                blocks += Path(parent, name).stat().st_blocks
    return blocks / 2048


async def holders(cluster: Cluster, node: int) -> dict[str, float]:
    """The node's own figures that explain its memory."""
    metrics = await asyncio.to_thread(http_get, cluster.ports[node]["http"], "/metrics")
    parts = re.findall(r'^dynamo_memory_used_bytes{part="(\w+)"} (\S+)', metrics, re.MULTILINE)
    counts = re.findall(r"^dynamo_(keys|rows) (\S+)", metrics, re.MULTILINE)
    return {f"{part}, MiB": float(used) / 2**20 for part, used in parts} | {name: float(n) for name, n in counts}


def usage(cluster: Cluster, node: int) -> dict[str, float]:
    pid = cluster.processes[node].pid
    directory = cluster.folder / f"data/{node}"
    return {
        MEMORY: sum(int(process_status(pid, field)) for field in ("VmRSS", "VmSwap")) / 1024,
        FILES: len(os.listdir(f"/proc/{pid}/fd")),
        DISK: allocated_mib(directory),
        **{f"{part}/, MiB": allocated_mib(directory / part) for part in ("store", "store.log", "flow")},
    }
