"""A cluster of five processes on free ports, with its data in a temporary directory."""

import os
import pathlib
import subprocess
import tempfile

from support.launcher import ROOT, LocalCluster, http_get, processor_seconds

# The settings of `dynamo init` that differ from those of a file that omits them.
PLACEMENT = 'placement = "slots"\n'
GROUPS = 'groups = ["bull:*:", "{bull}:*:"]\n'
RELEASE_BINARY = ROOT / "target/release/dynamo"


def metric(http_ports: list[int], name: str) -> float:
    """The sum of a metric over all nodes and labels."""
    lines = (line for port in http_ports for line in http_get(port, "/metrics").splitlines())
    return sum(float(line.split()[-1]) for line in lines if line.startswith(name))


class Ring(LocalCluster):
    def __init__(self, dynamo: str, strategy: str, settings: str = GROUPS) -> None:
        self.temporary = tempfile.TemporaryDirectory()
        super().__init__(pathlib.Path(dynamo), pathlib.Path(self.temporary.name))
        self.configure(f'replication = "{strategy}"\n{PLACEMENT}{settings}')
        try:
            self.start_all()
        except BaseException:
            self.close()
            raise
        self.client_ports = self.ports_of("client")
        self.pids = [process.pid for process in self.processes.values()]

    def metric(self, name: str) -> float:
        return metric(self.ports_of("http"), name)

    def cpu_seconds(self) -> float:
        """The user and system time of all nodes."""
        return sum(map(processor_seconds, self.pids))

    def memory_mib(self) -> int:
        """The resident memory of the largest node."""
        pages = max(int(pathlib.Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in self.pids)
        return pages * os.sysconf("SC_PAGE_SIZE") >> 20

    def disk_mib(self) -> int:
        """The disk space of all nodes."""
        # `du` fails if a compaction deletes a file meanwhile, but still prints the total.
        du = subprocess.run(["du", "-sm", self.folder / "data"], capture_output=True, check=False)
        return int(du.stdout.split()[0])

    def close(self) -> None:
        super().close()
        self.temporary.cleanup()
