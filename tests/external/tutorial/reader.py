"""The reader of docs/tutorial.md. `run` starts it in its own namespaces, with an empty folder as its argument.

A `console` block has commands after `$ `, each followed by its output, in which `...` stands for any text. The output
of a command without such lines is not compared. A command must succeed, unless its comment has the word "fails".
A `diff` block is an edit of the project's src/main.rs.
"""

import os
import re
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
# The time limits allow for a busy host.
BUILD_SECONDS = 3600
WAIT_SECONDS = 120
# These commands change nothing, and show a state that a person at a keyboard would find settled.
QUERY = re.compile(r"shop (status|logs|entities show|workflows (show|list))\b")
# Runs a command, and saves the state of the shell that the next one needs.
SHELL = 'eval "$1"; status=$?; printf "%s\\0%s" "$PWD" "$PATH" >"$2"; exit $status'


@dataclass
class Command:
    line: str
    output: list[str]

    def matches(self, output: str) -> bool:
        """A line `...` stands for any number of lines, and `...` within a line for a part of that line."""
        pattern = "".join(
            r"(?:.*\n)*" if line == "..." else ".*".join(map(re.escape, line.split("..."))) + r"\n"
            for line in self.output
        )
        text = "".join(f"{line.rstrip()}\n" for line in output.splitlines())
        return not self.output or re.fullmatch(pattern, text) is not None

    def expects_failure(self) -> bool:
        return "fails" in self.line.partition(" # ")[2]


@dataclass
class Edit:
    lines: list[str]

    def side(self, sign: str) -> str:
        return "".join(f"{line[1:]}\n" for line in self.lines if line[:1] in (sign, " ", ""))

    def apply(self, file: Path) -> None:
        text = file.read_text()
        if text.count(self.side("-")) != 1:
            sys.exit(f"{file} does not have these lines exactly once:\n{self.side('-')}")
        file.write_text(text.replace(self.side("-"), self.side("+")))


def steps(page: str) -> Iterator[Command | Edit]:
    for language, block in re.findall(r"^```(\w*)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL):
        if language == "diff":
            yield Edit(block.splitlines())
        elif language == "console" and block.startswith("$ "):
            for step in f"\n{block}".split("\n$ ")[1:]:
                line, *output = step.splitlines()
                yield Command(line, output)
        else:
            sys.exit(f"this block would not be checked:\n{block}")


def eventually(condition: Callable[[], bool], seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(0.2)
    return True


class Terminal:
    """A shell that starts in the clone. A cluster in the foreground gets a second one."""

    def __init__(self, work: Path) -> None:
        self.work = work
        self.cluster: subprocess.Popen[bytes] | None = None
        (work / "simpledynamo").symlink_to(ROOT)
        ignored = ("DYNAMO", "RUST_LOG", "RUST_BACKTRACE", "SEED", "CARGO_TARGET_DIR", "CARGO_TERM_COLOR")
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith(ignored)}
        self.environment.update(
            PWD=str(work / "simpledynamo"),
            PATH=f"{work / 'bin'}:{os.environ['PATH']}",
            CARGO_INSTALL_ROOT=str(work),
        )

    def spawn(self, command: Command, log: Path) -> subprocess.Popen[bytes]:
        with log.open("w") as file:
            return subprocess.Popen(
                ["bash", "-o", "pipefail", "-c", SHELL, "-", command.line, self.work / "state"],
                cwd=self.environment["PWD"],
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )

    def start_cluster(self, command: Command, log: Path) -> bool:
        cluster = self.cluster = self.spawn(command, log)
        eventually(lambda: cluster.poll() is not None or "Running `" in log.read_text(), BUILD_SECONDS)
        eventually(lambda: cluster.poll() is not None or command.matches(log.read_text()), WAIT_SECONDS)
        return cluster.poll() is None and command.matches(log.read_text())

    def run_once(self, command: Command, log: Path) -> bool:
        has_failed = self.spawn(command, log).wait(BUILD_SECONDS) != 0
        self.environment["PWD"], self.environment["PATH"] = (self.work / "state").read_text().split("\0")
        return has_failed == command.expects_failure() and command.matches(log.read_text())

    def run(self, command: Command) -> None:
        began = time.monotonic()
        print(f"$ {command.line}", flush=True)
        if command.line.startswith("cargo run -- up"):
            log = self.work / "up.log"
            has_passed = self.start_cluster(command, log)
        else:
            log = self.work / "command.log"
            seconds = WAIT_SECONDS if QUERY.match(command.line) else 0
            has_passed = eventually(lambda: self.run_once(command, log), seconds)
        if not has_passed:
            expected = "\n".join(command.output)
            sys.exit(f"Wrong exit code or output. The page has:\n{expected}\nThe output is:\n{log.read_text()}")
        print(f"  ok, {time.monotonic() - began:.0f} s", flush=True)


def packages(folder: Path) -> set[tuple[str, str]]:
    return {(it["name"], it["version"]) for it in tomllib.loads((folder / "Cargo.lock").read_text())["package"]}


def main() -> None:
    work = Path(sys.argv[1])
    project = work / "shop"
    cache = ROOT / "target/tutorial"
    cache.mkdir(parents=True, exist_ok=True)
    terminal = Terminal(work)
    for step in steps((ROOT / "docs/tutorial.md").read_text()):
        if isinstance(step, Edit):
            step.apply(project / "src/main.rs")
        else:
            terminal.run(step)
        if project.exists() and not (project / "target").exists():
            (project / "target").symlink_to(cache)
    if terminal.cluster is None or terminal.cluster.wait(WAIT_SECONDS) != 0:
        sys.exit("the cluster has not run, or has not stopped cleanly")
    if (untested := packages(project) - packages(ROOT)) != {("shop", "0.1.0")}:
        sys.exit(f"the project has versions that the repository's lock file lacks: {untested}")
    print("the tutorial works")


if __name__ == "__main__":
    main()
