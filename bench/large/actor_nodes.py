"""The build of bench/actors/main.rs, and a cluster of five of its processes."""

import dataclasses
import json
import pathlib
import subprocess

from ring import GROUPS, PLACEMENT
from support.launcher import NODE_IDS, LocalCluster
from turns import Process, Processes, are_in_sync

BENCH = pathlib.Path(__file__).resolve().parents[1]
TARGET = BENCH.parent / "target/bench"
LIBRARIES = ("actix", "mimalloc", "serde", "serde_json", "simpledynamo", "tokio")
# The options of rustc that match the profiles in Cargo.toml.
PROFILES = {
    "release": ("-Copt-level=2", "-Cpanic=abort", "-Clto=thin", "-Ccodegen-units=4"),
    "dist": ("-Copt-level=3", "-Cpanic=abort", "-Clto=fat", "-Ccodegen-units=1"),
}


def build_libraries(profile: str) -> tuple[dict[str, pathlib.Path], set[pathlib.Path]]:
    """Returns the libraries that the program names, and the directories of all packages."""
    command = ["cargo", "build", "--quiet", f"--profile={profile}", "--message-format=json-render-diagnostics"]
    messages = map(json.loads, subprocess.check_output(command, cwd=BENCH.parent).splitlines())
    artifacts = [message for message in messages if message["reason"] == "compiler-artifact"]
    libraries = {
        message["target"]["name"]: pathlib.Path(file)
        for message in artifacts
        # Macros and build scripts have unoptimized copies of some libraries.
        if message["profile"]["opt_level"] != "0"
        for file in message["filenames"]
        if file.endswith(".rlib") and message["target"]["name"] in LIBRARIES
    }
    return libraries, {pathlib.Path(file).parent for message in artifacts for file in message["filenames"]}


def build_program(profile: str) -> pathlib.Path:
    """Links the libraries of the server's build. Cargo would compile them again for this separate workspace."""
    program = TARGET / f"actor_calls_{profile}"
    libraries, directories = build_libraries(profile)
    sources = [*BENCH.glob("actors/*.rs"), *BENCH.glob("actors/messages/*.rs")]
    inputs = [*libraries.values(), *sources, pathlib.Path(__file__)]
    if not program.exists() or any(file.stat().st_mtime > program.stat().st_mtime for file in inputs):
        TARGET.mkdir(parents=True, exist_ok=True)
        unfinished = TARGET / "actor_calls_new"
        command = ["rustc", "--edition=2024", *PROFILES[profile], "bench/actors/main.rs", "-o", str(unfinished)]
        command += [f"--extern={name}={file}" for name, file in libraries.items()]
        command += [f"-Ldependency={directory}" for directory in sorted(directories)]
        subprocess.run(command, cwd=BENCH.parent, check=True)
        unfinished.replace(program)
    return program


@dataclasses.dataclass
class Nodes:
    processes: list[Process]
    client_ports: list[int]
    http_ports: list[int]


def start_cluster(processes: Processes, program: pathlib.Path, strategy: str = "quorum") -> Nodes:
    """Remote calls go to the second node, and Redis commands to the first."""
    cluster = LocalCluster(program, processes.directory)
    cluster.configure(f'replication = "{strategy}"\n{PLACEMENT}{GROUPS}')
    client_ports = cluster.ports_of("client")
    # These nodes are also load processes, which take requests on their standard input.
    nodes = [processes.start(cluster.program, node, NODE_IDS[1], client_ports[0]) for node in NODE_IDS]
    processes.wait_until("the nodes are ready", lambda: are_in_sync(cluster))
    return Nodes(nodes, client_ports, cluster.ports_of("http"))
