"""Load processes that take requests on their standard input, and their comparison in alternating turns."""

import contextlib
import dataclasses
import http.client
import json
import os
import pathlib
import select
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Mapping

from support.launcher import LocalCluster, passes_probe

TIMEOUT_SECONDS = 120
Process = subprocess.Popen[str]


class Processes(contextlib.ExitStack):
    """Processes in a temporary directory, which are killed when the context ends."""

    def __init__(self) -> None:
        super().__init__()
        signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
        self.directory = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.started: list[Process] = []
        self.log = self.enter_context((self.directory / "stderr").open("a"))
        self.push(self.show_log)

    def show_log(self, failure: type[BaseException] | None, *_: object) -> None:
        if failure and failure is not KeyboardInterrupt:
            lines = pathlib.Path(self.log.name).read_text().splitlines(keepends=True)
            sys.stderr.writelines([line for line in lines if " INFO " not in line][-50:])

    def start(self, *command: object, **environment: str) -> Process:
        process = subprocess.Popen(
            [str(word) for word in command],
            cwd=self.directory,
            env=os.environ | environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self.log,
            text=True,
        )
        self.callback(process.wait)
        self.callback(process.kill)
        self.started.append(process)
        return process

    def kill(self, process: Process) -> None:
        process.kill()
        process.wait()
        self.started.remove(process)

    def wait_until(self, description: str, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not condition():
            for process in self.started:
                if process.poll() is not None:
                    sys.exit(f"{process.args!r} ended with status {process.returncode}")
            if time.monotonic() > deadline:
                sys.exit(f"timed out waiting until {description}")
            time.sleep(0.05)


def are_in_sync(cluster: LocalCluster) -> bool:
    return all(passes_probe(port, "/in-sync") for port in cluster.ports_of("http"))


def accepts_post(port: int, path: str, body: object) -> bool:
    url = f"http://127.0.0.1:{port}{path}"
    request = urllib.request.Request(url, json.dumps(body).encode(), {"content-type": "application/json"})
    with contextlib.suppress(OSError, http.client.HTTPException), urllib.request.urlopen(request, timeout=5):
        return True
    return False


def send(process: Process, line: str) -> None:
    print(line, file=process.stdin, flush=True)


def receive(process: Process, seconds: float = 0) -> str:
    """Returns the one line that answers a request for `seconds` of work."""
    assert process.stdout
    readable = select.select([process.stdout], [], [], seconds + TIMEOUT_SECONDS)[0]
    line: str = process.stdout.readline() if readable else ""
    return line or sys.exit(f"{process.args!r} did not answer")


@dataclasses.dataclass
class Figures:
    rate: float
    p50_ms: float
    p99_ms: float


def compare(title: str, systems: Mapping[str, Callable[[], Figures]], rounds: int) -> None:
    """Prints each system's medians, and the ratio of its rate to the first system's in the same round."""
    names = list(systems)
    results = [{name: systems[name]() for name in (names[::-1] if number % 2 else names)} for number in range(rounds)]
    has_ratios = len(names) > 1
    print(f"\n{title:34}{'per second':>11}{'p50 ms':>10}{'p99 ms':>10}" + (f"  x {names[0]}" if has_ratios else ""))
    for name in names:
        rate = statistics.median(result[name].rate for result in results)
        p50 = statistics.median(result[name].p50_ms for result in results)
        p99 = statistics.median(result[name].p99_ms for result in results)
        ratios = [result[name].rate / result[names[0]].rate for result in results]
        ratio = f"  {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})" if has_ratios else ""
        decimals = 1 if rate < 100 else 0
        print(f"{name:34}{rate:11,.{decimals}f}{p50:10.3f}{p99:10.3f}{ratio}", flush=True)
