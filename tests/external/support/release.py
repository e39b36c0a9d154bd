"""The previous release, which is the only one whose running nodes mix with this tree's."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from .launcher import ROOT

COMMIT = "89226b31"


def released_program() -> Path:
    """The release's examples/server.rs, optimized: the file that OLD_DYNAMO names, or a build in target/released."""
    if given := os.environ.get("OLD_DYNAMO"):
        if not Path(given).is_file():
            sys.exit(f"OLD_DYNAMO names {given}, which does not exist")
        return Path(given).resolve()
    target = ROOT / "target/released"
    program = target / f"server-{COMMIT}"
    if not program.exists():
        print(f"building {COMMIT}", flush=True)
        with tempfile.TemporaryDirectory() as source:
            archive = subprocess.check_output(["git", "archive", COMMIT], cwd=ROOT)
            # Fresh modification times keep Cargo from reusing the crates of another commit.
            subprocess.run(["tar", "-xm"], cwd=source, input=archive, check=True)
            build = ["cargo", "build", "-q", "--locked", "--release", "--example", "server", f"--target-dir={target}"]
            subprocess.run(build, cwd=source, check=True)
        shutil.copy(target / "release/examples/server", program)
    return program
