"""A cluster of five processes on free ports, with its data in a temporary directory."""

import os
import pathlib
import signal
import socket
import subprocess
import tempfile
import urllib.request

NODE_IDS = (5554, 5556, 5558, 5560, 5562)
# The settings of `dynamo init` that differ from those of a file that omits them.
PLACEMENT = 'placement = "slots"\n'
GROUPS = 'groups = ["bull:*:", "{bull}:*:"]\n'
RELEASE_BINARY = pathlib.Path(__file__).resolve().parents[2] / "target/release/dynamo"


def free_ports(count: int) -> list[int]:
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [each.getsockname()[1] for each in sockets]
    for each in sockets:
        each.close()
    return ports


def node_tables(
    client_ports: list[int], peer_ports: list[int], http_ports: list[int], node_ids: tuple[int, ...] = NODE_IDS
) -> str:
    text = ""
    for node, client, peer, http in zip(node_ids, client_ports, peer_ports, http_ports, strict=True):
        text += f'[[node]]\nid = {node}\nclient = "127.0.0.1:{client}"\n'
        text += f'peer = "127.0.0.1:{peer}"\nhttp = "127.0.0.1:{http}"\n'
    return text


def metric(http_ports: list[int], name: str) -> float:
    """The sum of a metric over all nodes and labels."""
    total = 0.0
    for port in http_ports:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as page:
            total += sum(float(line.split()[-1]) for line in page if line.startswith(name.encode()))
    return total


class Ring:
    def __init__(self, dynamo: str, strategy: str, settings: str = GROUPS) -> None:
        self.dynamo = dynamo
        self.temporary = tempfile.TemporaryDirectory()
        self.directory = pathlib.Path(self.temporary.name)
        self.config = self.directory / "cluster.toml"
        self.data = self.directory / "data"
        ports = free_ports(3 * len(NODE_IDS))
        self.ports = ports[::3]
        self.http_ports = ports[2::3]
        tables = node_tables(self.ports, ports[1::3], self.http_ports)
        self.config.write_text(f'replication = "{strategy}"\n{PLACEMENT}{settings}\n{tables}')
        self.up = subprocess.Popen(
            [dynamo, "up", "--config", self.config, "--data-dir", self.data],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        try:
            self.run("status", "--wait", "60s")
        except BaseException:
            self.close()
            raise
        self.pids = [int((self.data / f"{node}/pid").read_text()) for node in NODE_IDS]

    def run(self, *arguments: str) -> None:
        """Runs a subcommand of `dynamo` on this cluster."""
        subprocess.run([self.dynamo, *arguments, "--config", self.config], check=True, stdout=subprocess.DEVNULL)

    def metric(self, name: str) -> float:
        return metric(self.http_ports, name)

    def cpu_seconds(self) -> float:
        """The user and system time of all nodes."""
        ticks = 0
        for pid in self.pids:
            fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
            ticks += int(fields[11]) + int(fields[12])
        return ticks / os.sysconf("SC_CLK_TCK")

    def memory_mib(self) -> int:
        """The resident memory of the largest node."""
        pages = max(int(pathlib.Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in self.pids)
        return pages * os.sysconf("SC_PAGE_SIZE") >> 20

    def disk_mib(self) -> int:
        """The disk space of all nodes."""
        # `du` fails if a compaction deletes a file meanwhile, but still prints the total.
        return int(subprocess.run(["du", "-sm", self.data], capture_output=True, check=False).stdout.split()[0])

    def close(self) -> None:
        self.up.send_signal(signal.SIGINT)
        self.up.wait()
        self.temporary.cleanup()
