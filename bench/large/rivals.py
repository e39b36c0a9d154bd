"""Single Redis, Valkey and Kvrocks servers on free ports, with their data in temporary directories."""

import contextlib
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator

from support.launcher import free_port

# `bench/run` installs Valkey and Kvrocks here.
INSTALLED = pathlib.Path(__file__).resolve().parents[2] / "target/tools/rivals/bin"
START_SECONDS = 30
VOLATILE = ["--save", ""]
DURABLE = [*VOLATILE, "--appendonly", "yes", "--appendfsync", "always"]
# All but the first sync every write.
RIVALS = {
    "redis": ["redis-server", *VOLATILE],
    "redis-aof": ["redis-server", *DURABLE],
    "valkey-aof": ["valkey-server", *DURABLE],
    "kvrocks": ["kvrocks", "--rocksdb.write_options.sync", "yes", "--rocksdb.block_cache_size", "96"],
}


def answers(port: int) -> bool:
    ping = subprocess.run(["redis-cli", "-p", str(port), "PING"], capture_output=True, check=False)
    return ping.stdout.strip() == b"PONG"


@contextlib.contextmanager
def rival(name: str) -> Iterator[int]:
    """Runs one of `RIVALS`, and yields its port."""
    program, *settings = RIVALS[name]
    executable = shutil.which(program, path=f"{os.environ['PATH']}:{INSTALLED}")
    if executable is None:
        sys.exit(f"{program} is missing: install it with `bench/run --build --only {name}`, or omit {name} from --rivals")
    port = free_port()
    with tempfile.TemporaryDirectory() as directory:
        command = [executable, "--bind", "127.0.0.1", "--port", str(port), "--dir", directory, *settings]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
            try:
                deadline = time.monotonic() + START_SECONDS
                while not answers(port):
                    if server.poll() is not None or time.monotonic() > deadline:
                        sys.exit(f"{program} did not start")
                    time.sleep(0.05)
                yield port
            finally:
                server.kill()
