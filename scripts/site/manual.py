"""Gathers the manual from the repository into one folder tree, and adjusts its links to match.

The site and the libraries' packages both use this module, so it imports only the standard library.
`python3 manual.py FOLDER` writes the copy for a package.
"""

import json
import posixpath
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from api_pages import event_pages, rest_pages

ROOT = Path(__file__).resolve().parents[2]
CONTENTS = "docs/README.md"
# A link to one of these documents leads to the pages that are rendered from it.
API_DOCUMENTS = {
    "docs/openapi.json": ("rest-api", rest_pages),
    "docs/asyncapi.json": ("socket-events", event_pages),
}

# Code is matched too, so that text in it is never mistaken for a link.
_CODE_OR_LINK = re.compile(
    r"^[ >]*(?P<fence>`{3,}|~{3,}).*?^[ >]*(?P=fence)"
    r"|(?P<ticks>`+)(?:[^\n]|\n(?!\n))+?(?P=ticks)"
    r"|(?P<image>!?)\[(?P<label>(?:[^\[\]]|\[[^\[\]]*\])*)\]\((?P<target>[^\s)]+)\)"
    r'|(?P<tag><(?:a|img) [^>]*?)(?P<attribute>href|src)="(?P<url>[^"]+)"',
    re.MULTILINE | re.DOTALL,
)


@dataclass(frozen=True)
class Entry:
    """A row in the table of contents. `source` is a path in the repository."""

    title: str
    source: str
    summary: str


def read(source: str) -> str:
    """Returns the text of a file in the repository."""
    return (ROOT / source).read_text(encoding="utf-8")


def find(pattern: str) -> list[str]:
    """Returns the repository's paths that match a glob pattern."""
    return sorted(path.relative_to(ROOT).as_posix() for path in ROOT.glob(pattern))


def markdown_name(stem: str) -> str:
    """Returns the file name for a page that exists only in the gathered manual."""
    return f"{stem}.md"


def title_of(text: str) -> str:
    """Returns the first heading of a page, as plain text."""
    heading = re.search(r"^# (.+)", text, re.MULTILINE)
    if not heading:
        raise ValueError(f"This page needs a first-level heading: {text[:80]!r}")
    return heading[1].replace("`", "")


def contents() -> dict[str, list[Entry]]:
    """Returns the table of contents by section."""
    sections = {}
    for section in read(CONTENTS).split("\n## ")[1:]:
        rows = re.findall(r"^\| \[(.+?)\]\((.+?)\) \| (.+) \|$", section, re.MULTILINE)
        sections[section.partition("\n")[0]] = [
            Entry(title.replace("`", ""), posixpath.normpath(f"docs/{link}"), summary)
            for title, link, summary in rows
        ]
    return sections


def locations() -> dict[str, str]:
    """Maps the repository path of each page and diagram to its path in the gathered manual."""
    listed = [entry.source for entries in contents().values() for entry in entries]
    sources = [*listed, *find("docs/**/*.md"), *find("docs/**/*.svg")]
    return (
        {source: source.removeprefix("docs/") for source in sources}
        | {source: f"{folder}/README.md" for source, (folder, _) in API_DOCUMENTS.items()}
        | {"README.md": markdown_name("overview")}
    )


def api_pages(source: str) -> dict[str, str]:
    """Renders one of `API_DOCUMENTS`, and returns the pages by their paths in the gathered manual."""
    folder, render = API_DOCUMENTS[source]
    return {f"{folder}/{name}.md": text for name, text in render(json.loads(read(source))).items()}


def relink(text: str, source: str, location: str, locate: Callable[[str], str | None]) -> str:
    """Rewrites the links of a page that moves from `source` to `location`.

    `locate` maps a repository path to its new location. If it returns None, the link becomes plain text.
    """

    def move(target: str) -> str | None:
        path, mark, anchor = target.partition("#")
        if not path or ":" in path:
            return target
        moved = locate(posixpath.normpath(posixpath.join(posixpath.dirname(source), path)))
        return moved and posixpath.relpath(f"/{moved}", f"/{posixpath.dirname(location)}") + mark + anchor

    def replace(match: re.Match[str]) -> str:
        if match["tag"]:
            url = move(match["url"])
            return match["tag"] + (f'{match["attribute"]}="{url}"' if url else "")
        if not match["target"]:
            return match[0]
        label, target = _CODE_OR_LINK.sub(replace, match["label"]), move(match["target"])
        return f"{match['image']}[{label}]({target})" if target else label

    return _CODE_OR_LINK.sub(replace, text)


def write(folder: Path, files: dict[str, str]) -> None:
    """Writes text files below `folder`."""
    for location, text in files.items():
        (folder / location).parent.mkdir(parents=True, exist_ok=True)
        (folder / location).write_text(text, encoding="utf-8")


def for_package() -> dict[str, str]:
    """Returns the pages and diagrams. Screenshots and source files are left out, to keep packages small."""
    known = locations()
    files = {}
    for source, location in known.items():
        if source in API_DOCUMENTS:
            files.update(api_pages(source))
        else:
            files[location] = relink(read(source), source, location, known.get)
    return files


if __name__ == "__main__":
    write(Path(sys.argv[1]), for_package())
