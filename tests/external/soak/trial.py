"""The fixture of both trials: their options, their cluster, and a folder that is kept after a failure."""

import argparse
import asyncio
import json
import os
import shutil
import signal
import subprocess
import tempfile
import tomllib
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import NamedTuple

from nodes import PATIENCE, Cluster, ErrorReply

ROOT = Path(__file__).resolve().parents[3]
NODES = 5
# The shortest grace beside the default deadline. With the default of an hour, no trial would collect a tombstone.
SHORT_GRACE = 'tombstone_grace = "80s"'


class Failure(Exception):
    pass


def require(condition: object, failure: str) -> None:
    if not condition:
        raise Failure(failure)


def positive(text: str) -> int:
    if int(text) <= 0:
        raise ValueError(text)
    return int(text)


def options(description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1, help="chooses the nodes and their order, but not the requests")
    parser.add_argument("--replication", choices=["quorum", "chain"], default="quorum")
    parser.add_argument("--rate", type=positive, help="requests per second, instead of half the measured capacity")
    parser.add_argument("--runs", type=positive, default=10, help="workflow runs per second; default: 10")
    parser.add_argument("--first-port", type=positive, default=21000, help="use the first 20 free ports from here")
    parser.add_argument("--keep", action="store_true", help="keep the samples, logs and data after a success too")
    return parser


async def dynamo(cluster: Cluster, *arguments: str) -> str:
    """Runs a subcommand that must succeed, and returns its output."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("DYNAMO_")}
    command = [str(cluster.dynamo), *arguments]
    process = await asyncio.create_subprocess_exec(
        *command, cwd=cluster.folder, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    try:
        output, _ = await asyncio.wait_for(process.communicate(), 2 * PATIENCE)
    finally:
        if process.returncode is None:
            process.kill()
    require(process.returncode == 0, f"dynamo {' '.join(arguments)}: {output.decode()}")
    return output.decode()


def require_running(cluster: Cluster) -> None:
    for node, process in cluster.processes.items():
        require(process.poll() is None, f"node {node} has exited by itself, with status {process.returncode}")


async def until_in_sync(cluster: Cluster) -> None:
    require_running(cluster)
    await dynamo(cluster, "status", "--wait", f"{PATIENCE}s")


async def found(cluster: Cluster, replication: str, *overrides: str) -> None:
    """Starts a cluster with the placement and the key groups of `dynamo init`. Other settings have their defaults."""
    await dynamo(cluster, "init")
    lines = (cluster.folder / "cluster.toml").read_text().splitlines()
    settings = [line for line in lines if line.startswith(("placement =", "groups ="))]
    require(len(settings) == 2, "`dynamo init` wrote no placement or no key groups")
    await cluster.found("\n".join([f'replication = "{replication}"', *settings, *overrides]), [""] * NODES)
    await until_in_sync(cluster)


async def has_entities(program: Path, first_port: int) -> bool:
    """Asks a temporary cluster whether a program has the entity type of examples/server.rs."""
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(program, Path(folder), first_port)
        try:
            await found(cluster, "quorum")
            await cluster.call("DYNAMO CALL counter/probe Add 0")
        except ErrorReply as error:
            require("knows this entity type" in str(error), str(error))
            return False
        finally:
            cluster.close()
    return True


class Formats(NamedTuple):
    # `DataFormat::directory` of the format that a program needs to open the node's directory.
    directory: int
    # `DataFormat::wire` of the newest format that the node has enabled.
    enabled: int


def formats(cluster: Cluster, node: int) -> Formats:
    identity = tomllib.loads((cluster.folder / f"data/{node}/identity.toml").read_text())
    return Formats(identity["format"], identity["contents"])


def record(cluster: Cluster, **sample: object) -> None:
    with (cluster.folder / "samples.jsonl").open("a") as file:
        print(json.dumps(sample), file=file)


async def play(trial: Callable[[Cluster, argparse.Namespace], Awaitable[None]], arguments: argparse.Namespace) -> int:
    if task := asyncio.current_task():
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    program = Path(os.environ.get("DYNAMO", ROOT / "target/dist/examples/server")).resolve()
    if not program.is_file():
        print(f"{program} does not exist: run `.ci/run dist`, or set DYNAMO")
        return 2
    cluster = Cluster(program, Path(tempfile.mkdtemp(prefix="dynamo-soak-")), arguments.first_port)
    print(f"== {arguments.replication}, seed {arguments.seed}, in {cluster.folder}, kept after a failure", flush=True)
    try:
        await trial(cluster, arguments)
        require_running(cluster)
    except Failure as failure:
        print(f"FAILED: {failure}")
        return 1
    finally:
        cluster.close()
    if not arguments.keep:
        shutil.rmtree(cluster.folder)
    print("passed")
    return 0
