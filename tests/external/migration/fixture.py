"""The source, the cluster and the importers of a migration."""

import asyncio
import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from proxy import Proxy
from support.launcher import PATIENCE, ROOT, LocalCluster, free_port, program_under_test, until
from support.resp import HOST, AsyncConnection, as_bytes, checked

# The conda-forge package of each source. "system" is the redis-server in PATH.
SOURCES = {
    "system": None,
    "redis-7.2": "redis-server=7.2.11",
    "redis-8.8": "redis-server=8.8.0",
    "valkey-9.1": "valkey-server=9.1.0",
}


def source_binary(name):
    variable = name.upper().replace("-", "_").replace(".", "_")
    if not SOURCES[name]:
        return "redis-server"
    if variable in os.environ:
        return Path(os.environ[variable]).absolute()
    prefix = ROOT / "target/tools" / name
    binary = prefix / "bin" / SOURCES[name].split("=")[0]
    if not binary.exists():
        if not shutil.which("micromamba"):
            sys.exit(f"{name} is missing: install micromamba, or set {variable} to the path of its server")
        subprocess.run(["micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", SOURCES[name]], check=True)
    return binary


def without_errors(reply):
    """Raises the first error, also one in the reply to EXEC."""
    return [without_errors(it) for it in reply] if isinstance(reply, list) else checked([reply])[0]


async def call(port, *commands):
    """Runs commands, each a line or a list of bytes, on a new connection. Returns the last reply."""
    with await AsyncConnection.open(port, as_bytes) as connection:
        connection.send(shlex.split(one) if isinstance(one, str) else one for one in commands)
        return [without_errors(await connection.read()) for _ in commands][-1]


class Program:
    def __init__(self, process):
        self.process = process
        self.output = ""
        self.seen = 0
        self.reading = asyncio.create_task(self.read())

    async def read(self):
        async for line in self.process.stdout:
            self.output += line.decode(errors="replace")

    async def expect(self, text, patience=PATIENCE):
        """Waits for a text after the previously expected one."""
        async with asyncio.timeout(patience):
            while (at := self.output.find(text, self.seen)) < 0:
                assert not self.reading.done(), f"the program has ended without {text!r}"
                await asyncio.sleep(0.01)
        self.seen = at + len(text)

    async def ends(self, code, text="", patience=PATIENCE):
        await self.expect(text, patience)
        assert await asyncio.wait_for(self.process.wait(), patience) == code
        await self.reading

    def enter(self, line=""):
        self.process.stdin.write(f"{line}\n".encode())

    async def kill(self):
        if self.process.returncode is None:
            self.process.kill()
        await self.process.wait()


class Migration:
    def __init__(self, folder, source, first_port):
        self.folder = folder
        self.name = source
        self.dynamo = program_under_test()
        self.cluster = LocalCluster(self.dynamo, folder, first_port)
        self.programs = []
        self.proxy = Proxy()
        self.config = "cluster.toml"

    async def start(self, settings, nodes):
        self.cluster.configure(settings, range(1, nodes + 1))
        await asyncio.to_thread(self.cluster.start_all)
        self.source_port = await self.start_server()
        self.port = self.cluster.ports[nodes]["client"]

    async def use_proxy(self):
        text = (self.folder / self.config).read_text()
        for ports in self.cluster.ports.values():
            port = free_port(self.cluster.first_port)
            await self.proxy.listen(port, ports["client"])
            text = text.replace(f':{ports["client"]}"', f':{port}"')
        self.config = "proxied.toml"
        (self.folder / self.config).write_text(text)

    async def start_server(self, *options):
        port = free_port(self.cluster.first_port)
        fixed = ["--bind", HOST, "--port", port, "--save", "", "--dbfilename", f"{port}.rdb"]
        fixed += ["--repl-diskless-sync-delay", 0, "--repl-backlog-size", "256mb", "--enable-debug-command", "yes"]
        server = await self.spawn(source_binary(self.name), *fixed, *options)
        await server.expect("Ready to accept")
        return port

    async def spawn(self, *command, **variables):
        environment = {name: it for name, it in os.environ.items() if not name.startswith(("DYNAMO_", "REDIS"))}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        words = map(str, command)
        process = await asyncio.create_subprocess_exec(*words, cwd=self.folder, env=environment | variables, **pipes)
        self.programs.append(Program(process))
        return self.programs[-1]

    async def importer(self, *options):
        return await self.spawn(self.dynamo, "--config", self.config, "import", f"{HOST}:{self.source_port}", *options)

    async def follow(self):
        importer = await self.importer("--follow")
        await importer.expect("caught up")
        return importer

    async def prepare(self, *options):
        importer = await self.importer("--follow", "--finish", *options)
        await importer.expect("press Enter")
        return importer

    async def finish(self, importer=None):
        importer = importer or await self.prepare()
        importer.enter()
        await importer.ends(0, "no difference")

    async def source(self, *commands):
        return await call(self.source_port, *commands)

    async def target(self, *commands):
        return await call(self.port, *commands)

    async def replicate(self, *commands):
        """Runs commands at the source, and waits until the importer has applied them."""
        info = await self.source(*commands, "INFO replication")
        offset = int(info.split(b"master_repl_offset:")[1].split()[0])

        async def is_applied():
            return json.loads(await self.target("GET dynamo:import"))["position"]["offset"] >= offset

        await until(is_applied, "the importer has applied the commands")

    async def wait_for_time(self, millis):
        await self.source(f"SET timer 1 PXAT {millis}")

        async def has_passed():
            return not await self.source("EXISTS timer")

        await until(has_passed, "the time has passed")

    async def close(self):
        for program in self.programs:
            await program.kill()
        self.cluster.close()
        await self.proxy.close()
