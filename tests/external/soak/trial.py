"""The fixture of both trials: their options, their cluster, and a folder that is kept after a failure."""

import argparse
import asyncio
import json
import shutil
import signal
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path

from nodes import Cluster
from support.launcher import NodeEnded, program_under_test
from support.resp import ErrorReply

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
    parser.add_argument("--first-port", type=positive, default=21000, help="the first port to try")
    parser.add_argument("--keep", action="store_true", help="keep the samples, logs and data after a success too")
    return parser


def require_running(cluster: Cluster) -> None:
    for node in cluster.processes:
        cluster.require_running(node)


async def until_in_sync(cluster: Cluster) -> None:
    await asyncio.to_thread(cluster.wait_until_in_sync)


async def found(cluster: Cluster, replication: str, *overrides: str) -> None:
    """Starts a cluster with the placement and the key groups of `dynamo init`. Other settings have their defaults."""
    lines = cluster.init().splitlines()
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


def record(cluster: Cluster, **sample: object) -> None:
    with (cluster.folder / "samples.jsonl").open("a") as file:
        print(json.dumps(sample), file=file)


async def play(trial: Callable[[Cluster, argparse.Namespace], Awaitable[None]], arguments: argparse.Namespace) -> int:
    if task := asyncio.current_task():
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    program = program_under_test("target/dist/examples/server")
    if not program.is_file():
        print(f"{program} does not exist: run `.ci/run dist`, or set DYNAMO")
        return 2
    cluster = Cluster(program, Path(tempfile.mkdtemp(prefix="dynamo-soak-")), arguments.first_port)
    print(f"== {arguments.replication}, seed {arguments.seed}, in {cluster.folder}, kept after a failure", flush=True)
    try:
        await trial(cluster, arguments)
        require_running(cluster)
    except (Failure, NodeEnded) as failure:
        print(f"FAILED: {failure}")
        return 1
    finally:
        cluster.close()
    if not arguments.keep:
        shutil.rmtree(cluster.folder)
    print("passed")
    return 0
