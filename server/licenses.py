#!/usr/bin/env python3
"""Prints the licences of the crates in the server, which archives and the image carry as LICENSE-dependencies.

Usage: licenses.py [TARGET], by default for this machine.
"""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

Crate = dict[str, Any]
SERVER = Path(__file__).resolve().parent
LICENCE_FILE = re.compile(r"(licen[cs]e|copying|copyright|notice)(?!.*\.rs$)", re.IGNORECASE)


def output(*words: str) -> str:
    return subprocess.run(words, cwd=SERVER, check=True, stdout=subprocess.PIPE, encoding="utf-8").stdout


def texts(crate: Crate) -> list[str]:
    """Returns the licence files of a crate. Its subfolders count too, because it may include the code of others."""
    folder = Path(crate["manifest_path"]).parent
    files = sorted(path for path in folder.rglob("*") if path.is_file() and LICENCE_FILE.search(path.name))
    return [f"--- {path.relative_to(folder)}\n\n{path.read_text('utf-8', 'replace')}\n" for path in files]


def section(crate: Crate, others: list[Crate]) -> str:
    """Returns the notice of a crate. If it has no licence file, that of a crate from the same repository applies."""
    name, version, licence, repository = (crate[field] for field in ("name", "version", "license", "repository"))
    siblings = (it for it in others if repository and (it["repository"], it["license"]) == (repository, licence))
    found = next(filter(None, map(texts, [crate, *siblings])), None)
    if not found:
        sys.exit(f"{name} {version} has no file with its licence")
    head = f"{'=' * 80}\n{name} {version}: {licence}\nSource: https://crates.io/crates/{name}/{version}\n"
    return "\n".join([head, *found])


def notices(target: str) -> str:
    options = ["--package=peerlimit-server", "--edges=normal,no-proc-macro", "--prefix=none", f"--target={target}"]
    linked = set(re.findall(r"^(\S+) v(\S+)", output("cargo", "tree", "--locked", *options), re.MULTILINE))
    metadata = json.loads(output("cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={target}"))
    # The crates of this repository have no source, and their licence is in LICENSE.
    crates = [it for it in metadata["packages"] if it["source"] and (it["name"], it["version"]) in linked]
    head = "peerlimit-server contains Rust's standard library (MIT OR Apache-2.0), and these crates.\n"
    return "\n".join([head, *(section(crate, crates) for crate in crates)])


if __name__ == "__main__":
    chosen = sys.argv[1] if sys.argv[1:] else output("rustc", "--print", "host-tuple").strip()
    sys.stdout.buffer.write(notices(chosen).encode())
