"""The commands and listings of docs/CONTAINERS.md, by their headings."""

import re
import shutil
import textwrap
from pathlib import Path

from machines import CONTROL, REPOSITORY, WORK

_PARTS = re.split(r"^#+ (.*)\n", (REPOSITORY / "docs/CONTAINERS.md").read_text(), flags=re.MULTILINE)
SECTIONS = dict(zip(_PARTS[1::2], _PARTS[2::2]))

_pasted: set[str] = set()


def blocks(heading: str) -> list[str]:
    prose = "".join(SECTIONS[heading].split("```")[::2])
    return [textwrap.dedent(paragraph) for paragraph in prose.split("\n\n") if paragraph.lstrip("\n").startswith("    ")]


def paste(heading: str, number: int, directory: Path, **values: str) -> str:
    """Runs a block of commands without a pause between them. Only placeholders in capitals, such as ID, get other values."""
    block = blocks(heading)[number]
    _pasted.add(block)
    for placeholder, value in values.items():
        assert placeholder in block, block
        block = block.replace(placeholder, value)
    return CONTROL.run(block, directory)


def not_pasted() -> list[str]:
    return [block for heading in SECTIONS for block in blocks(heading) if block not in _pasted]


def listing(heading: str, language: str) -> str:
    return SECTIONS[heading].split(f"```{language}\n")[1].split("```")[0]


def checkout(name: str) -> Path:
    """Returns a new directory with what the commands need from the repository, so that they leave no files in that."""
    directory = WORK / "checkouts" / name
    for part in ("examples", "scripts"):
        shutil.copytree(REPOSITORY / part, directory / part, symlinks=True, ignore=shutil.ignore_patterns("target"))
    shutil.copy(REPOSITORY / ".dockerignore", directory)
    return directory
