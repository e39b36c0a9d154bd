"""The applications of the trial: each is a snippet of docs/clients.md and a driver from drivers/.

A driver repeats one step, a write that is read back or a job that is run, and prints `ok`, `wrong` or an error.
"""

import asyncio
import contextlib
import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from cluster import NODES, Cluster, until
from support.launcher import ROOT

HERE = Path(__file__).resolve().parent
TOOLS = ROOT / "target/tools/failover"
PYTHON = TOOLS / "python/bin/python"

# For each library: its language, the headings of its snippets, and its packages.
LIBRARIES = {
    "redis-py": ("python", ["Python", "redis-py"], ["redis==8.2.1"]),
    "django-redis": ("python", ["Python", "django-redis"], ["redis==8.2.1", "django-redis==7.0.0"]),
    "Celery": ("python", ["Python", "Celery"], ["redis==8.2.1", "celery[redis]==5.7.0"]),
    "ioredis": ("js", ["Node.js", "ioredis"], ["ioredis@6.2.0"]),
    "BullMQ": ("js", ["Node.js", "ioredis", "BullMQ"], ["ioredis@6.2.0", "bullmq@6.9.14"]),
    "node-redis": ("js", ["Node.js", "node-redis"], ["redis@6.4.0"]),
    "redis-client": ("ruby", ["redis-client"], ["ruby-redis-client"]),
    "go-redis": (
        "go",
        ["go-redis"],
        [f"golang-github-{it}-dev" for it in ("redis-go-redis", "cespare-xxhash-v2", "dgryski-go-rendezvous")],
    ),
    "redis-py cluster": ("python", ["Python", "redis-py cluster"], ["redis==8.2.1"]),
    "ioredis cluster": ("js", ["Node.js", "ioredis cluster"], ["ioredis@6.2.0"]),
}


def run(*command: str | Path, **options: object) -> str:
    return subprocess.run(command, check=True, text=True, stdout=subprocess.PIPE, **options).stdout


def install(names: list[str]) -> None:
    def packages(*languages: str) -> list[str]:
        return sorted({it for name in names if LIBRARIES[name][0] in languages for it in LIBRARIES[name][2]})

    TOOLS.mkdir(parents=True, exist_ok=True)
    if wanted := packages("python"):
        if not PYTHON.exists():
            run(sys.executable, "-m", "venv", TOOLS / "python")
        run(PYTHON, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", *wanted)
    if wanted := packages("js"):
        run("npm", "install", "--prefix", TOOLS, "--silent", "--no-audit", "--no-fund", "--prefer-offline", *wanted)
    if wanted := [it for it in packages("ruby", "go") if not (TOOLS / "debian/usr/share/doc" / it).exists()]:
        unpack_from_debian_testing(wanted)
    if packages("ruby") and not Path("/usr/share/doc/ruby-connection-pool").exists():
        as_root = [] if os.getuid() == 0 else ["sudo"]
        run(*as_root, "apt-get", "install", "-y", "-qq", "--no-install-recommends", "ruby", "ruby-connection-pool")
    if packages("go") and not shutil.which("go") and not (TOOLS / "go").exists():
        if not shutil.which("micromamba"):
            sys.exit("go-redis needs Go: install go or micromamba")
        run("micromamba", "create", "-q", "-y", "--prefix", TOOLS / "go", "--channel", "conda-forge", "go-nocgo")


def unpack_from_debian_testing(packages: list[str]) -> None:
    """Debian 12 has neither redis-client nor go-redis 9. Both are plain source, so they are only unpacked."""
    apt = TOOLS / "apt"
    (apt / "lists/partial").mkdir(parents=True, exist_ok=True)
    mirror = run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").split()[0]
    keyring = "/usr/share/keyrings/debian-archive-keyring.gpg"
    (apt / "sources.list").write_text(f"deb [signed-by={keyring}] {mirror} forky main\n")
    settings = {"Etc::SourceList": apt / "sources.list", "Etc::SourceParts": "-", "State::Lists": apt / "lists"}
    settings["Cache"] = apt
    options = [f"--option=Dir::{name}={value}" for name, value in settings.items()]
    run("apt-get", "-qq", *options, "update")
    run("apt-get", "-qq", *options, "download", *(f"{name}/forky" for name in packages), cwd=apt)
    for package in apt.glob("*.deb"):
        run("dpkg", "--extract", package, TOOLS / "debian")
        package.unlink()


def snippet(heading: str, features: set[str]) -> str:
    """Returns the code below a heading, without the lines that are marked for other features."""
    page = (ROOT / "docs/clients.md").read_text()
    code = re.search(rf"^#+ {re.escape(heading)}\n.*?^```\w+\n(.*?)^```", page, re.MULTILINE | re.DOTALL)[1]
    marks = {line: re.search(r"(?:#|//) (password|user|TLS)$", line) for line in code.splitlines()}
    return "".join(f"{line}\n" for line in code.splitlines() if not marks[line] or marks[line][1] in features)


class Application:
    def __init__(self, name: str, cluster: Cluster) -> None:
        self.name, self.cluster = name, cluster
        # Part of every key or job, by which MONITOR shows where the application is.
        self.marker = f"trial-{name.replace(' ', '-')}-step"
        self.language, self.headings, _ = LIBRARIES[name]
        self.successes: list[float] = []
        self.has_read_wrongly = False
        self.output: list[str] = []
        self.process: asyncio.subprocess.Process | None = None

    def code(self, node: int) -> str:
        """The snippet, with `node` as its first address."""
        sentinel = "sentinel" if "sentinel" in self.cluster.features else "client"

        def port(match: re.Match[str]) -> str:
            # go-redis takes the first answer of all its Sentinels, so it gets one and must discover the others.
            offset = 0 if self.language == "go" else (int(match[2]) - 108) // 4
            ports = self.cluster.ports[NODES[(NODES.index(node) + offset) % len(NODES)]]
            return str(ports[sentinel if match[1] == "11" else "cluster"])

        code = "".join(snippet(heading, self.cluster.features) for heading in self.headings)
        return re.sub(r"\b(11|14)(108|112|116)\b", port, code)

    async def command(self, folder: Path, code: str) -> list[str | Path]:
        drivers = HERE / "drivers"
        if self.language == "python":
            (folder / "snippet.py").write_text(code)
            return [PYTHON, "-B", drivers / "driver.py", self.name]
        if self.language == "js":
            exported = "queue, startWorker" if self.name == "BullMQ" else "client"
            (folder / "snippet.js").write_text(f"{code}module.exports = {{ {exported} }};\n")
            return ["node", drivers / "driver.js", self.name]
        if self.language == "ruby":
            (folder / "snippet.rb").write_text(f"{code}CLIENT = client\n")
            gems = (TOOLS / "debian/usr/share/rubygems-integration/all/gems").glob("*/lib")
            return ["ruby", f"-I{folder}", *(f"-I{it}" for it in gems), drivers / "driver.rb"]
        source = folder / "src/trial"
        source.mkdir(parents=True, exist_ok=True)
        (source / "go.mod").write_text("module trial\n")
        (source / "main.go").write_text((drivers / "driver.go").read_text().replace("// SNIPPET\n", code))
        paths = f"{folder}:{TOOLS}/debian/usr/share/gocode"
        environment = {**os.environ, "GO111MODULE": "off", "GOPATH": paths, "GOCACHE": str(TOOLS / "go-cache")}
        go = shutil.which("go") or TOOLS / "go/bin/go"
        environment["CGO_ENABLED"] = "0"
        await asyncio.to_thread(run, go, "build", "-o", folder / "driver", cwd=source, env=environment)
        return [folder / "driver"]

    async def start(self, node: int) -> None:
        folder = self.cluster.folder / self.marker
        folder.mkdir(exist_ok=True)
        paths = {"PYTHONPATH": folder, "SNIPPET": folder / "snippet.js", "NODE_PATH": TOOLS / "node_modules"}
        self.process = await asyncio.create_subprocess_exec(
            *await self.command(folder, self.code(node)),
            f"{self.marker}-{time.time_ns()}",
            cwd=self.cluster.folder,
            env={**os.environ, **{name: str(path) for name, path in paths.items()}},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        self.reader = asyncio.create_task(self.read())

    async def read(self) -> None:
        async for line in self.process.stdout:
            self.has_read_wrongly |= line == b"wrong\n"
            if line == b"ok\n":
                self.successes.append(time.monotonic())
            else:
                self.output.append(f"  {time.monotonic() % 1000:.1f} {line.decode(errors='replace')[:200].rstrip()}")

    async def stop(self) -> None:
        if self.process:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            await self.process.wait()
            await self.reader
            self.process = None

    async def succeed(self, steps: int) -> None:
        wanted = len(self.successes) + steps
        await until(lambda: len(self.successes) >= wanted or self.reader.done(), self.describe)
        if self.reader.done():
            raise RuntimeError(self.describe())

    async def move_to(self, node: int, commands: bytearray) -> None:
        """Restarts the application unless it uses `node`, whose MONITOR output is `commands`."""
        for _ in range(5):
            if self.process:
                await self.succeed(1)
                seen = len(commands)
                await self.succeed(3)
                if self.marker.encode() in commands[seen:]:
                    return
                await self.stop()
            await self.start(node)
        raise RuntimeError(f"{self.name} does not use node {node}")

    def outage(self, since: float, steps: int) -> float | None:
        """The longest time without a success after `since`, once there have been `steps` successes."""
        later = [it for it in self.successes if it > since]
        return max(b - a for a, b in itertools.pairwise([since, *later])) if len(later) >= steps else None

    def describe(self) -> str:
        return "\n".join([f"{self.name}, after {len(self.successes)} successful steps:", *self.output[-15:]])
