"""The code blocks of the library's guide. As a script, builds the programs that the page "Kubernetes" runs.

The build needs the registry of crates, so .ci/central runs it before it isolates the network.
"""

import os
import pathlib
import re
import shutil
import subprocess

from support import SERVER

GUIDE = SERVER.parent / "src/guide"
# Holds the built programs: `first`, and each later one with one more change of the page.
PROGRAMS = pathlib.Path("guide").absolute()


def section(page: str, heading: str) -> str:
    """Returns the text from a heading of a page to the next heading."""
    text = (GUIDE / f"{page}.md").read_text()
    found = re.search(rf"^#+ {heading}\n(.*?)(?=^#+ |\Z)", text, re.DOTALL | re.MULTILINE)
    assert found, f"{page}.md has no section {heading}"
    return found[1]


def blocks(text: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}.*?\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


def changed(text: str, diff: str) -> str:
    """Applies a diff of a page. Blank lines separate its changes."""
    for change in diff.split("\n\n"):
        old, new = ("".join(line[1:] + "\n" for line in change.splitlines() if line[0] != sign) for sign in "+-")
        assert text.count(old) == 1, f"the diff does not apply: {old}"
        text = text.replace(old, new)
    return text


def build() -> None:
    def shell(commands: str, folder: pathlib.Path) -> None:
        subprocess.run(["bash", "-e"], input=commands, text=True, cwd=folder, check=True)

    def save(name: str, source: str) -> None:
        (project / "src/main.rs").write_text(source)
        shell("cargo build --quiet", project)
        shutil.copy(pathlib.Path(os.environ["CARGO_TARGET_DIR"], "debug/api"), PROGRAMS / name)

    program = section("deploying", "The program")
    dns, snapshots = (section("kubernetes", it) for it in ("Discovery by DNS", "With snapshots"))
    # The page creates the project next to the clone. With this link, that is in our folder.
    clone, project = PROGRAMS / "peerlimit", PROGRAMS / "api"
    PROGRAMS.mkdir()
    clone.symlink_to(SERVER.parent)
    shell(f"cd peerlimit\n{blocks(program, 'sh')[0]}", PROGRAMS)
    (source,) = blocks(program, "rust")
    save("first", source)

    shell(re.findall(r"`(cargo add .*?)`", dns)[0], project)
    source = changed(source, blocks(dns, "diff")[0])
    save("dns", source)

    # The last diff changes the manifest.
    for diff in blocks(snapshots, "diff")[:-1]:
        source = changed(source, diff)
    save("snapshots", source)


if __name__ == "__main__":
    build()
