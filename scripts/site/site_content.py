"""The content of the site: the manual, and a page for every other repository file that it links to."""

import posixpath
import re
import subprocess
from functools import partial

import manual
from manual import API_DOCUMENTS, CONTENTS, ROOT, Entry, markdown_name

_IMAGES = (".png", ".svg", ".jpg", ".gif")
# Readers copy from these folders, so a link to a folder in them publishes all of that folder's files.
_BROWSABLE = ("examples/", "deploy/")
_LANGUAGES = {"mjs": "js", "cfg": "text", "conf": "nginx"}


class SiteContent:
    """Follows all links, starting from the table of contents."""

    def __init__(self) -> None:
        self.sections = manual.contents()
        next(iter(self.sections.values())).append(Entry("All pages", CONTENTS, "The table of contents"))
        self.locations = manual.locations()
        self.locations |= {"README.md": markdown_name("index"), CONTENTS: markdown_name("contents")}
        # Markdown text, by its path on the site.
        self.pages: dict[str, str] = {}
        # The repository paths of files that are copied unchanged, by their paths on the site.
        self.assets = {"site.css": "scripts/site/site.css"}
        self.problems: list[str] = []
        self._check_all_pages_are_listed()
        self._pending = list(self.locations)
        while self._pending:
            self._add(self._pending.pop())

    def entry_pages(self, entry: Entry) -> list[tuple[str, str]]:
        """Returns the title and location of each page of an entry. Only an API reference has several."""
        if entry.source not in API_DOCUMENTS:
            return [(entry.title, self.locations[entry.source])]
        folder = API_DOCUMENTS[entry.source][0] + "/"
        return [(manual.title_of(text), path) for path, text in self.pages.items() if path.startswith(folder)]

    def llms_txt(self, description: str) -> str:
        """Returns an index of the pages' Markdown, in the llms.txt format."""
        lines = ["# Muster", "", f"> {description}"]
        for section, entries in self.sections.items():
            lines += ["", f"## {section}", ""]
            for entry in entries:
                lines.append(f"- [{entry.title}]({self.locations[entry.source]}): {entry.summary}")
        return "\n".join(lines) + "\n"

    def _check_all_pages_are_listed(self) -> None:
        listed = {entry.source for entries in self.sections.values() for entry in entries}
        for source in manual.find("docs/**/*.md"):
            if source not in listed:
                self.problems.append(f"{CONTENTS} does not list {source}.")

    def _add(self, source: str) -> None:
        location = self.locations[source]
        locate = partial(self._locate, source)
        if not (ROOT / source).exists():
            self.problems.append(f"{CONTENTS} lists {source}, which does not exist.")
        elif source in API_DOCUMENTS:
            name = posixpath.basename(source)
            self.assets[name] = source
            self.pages |= manual.api_pages(source)
            self.pages[location] += f"\nTo generate code from this reference, download [{name}](../{name}).\n"
        elif source.endswith(_IMAGES):
            self.assets[location] = source
        elif (ROOT / source).is_dir():
            self.pages[location] = manual.relink(_folder_page(source), f"{source}/", location, locate)
        elif source.endswith(".md"):
            self.pages[location] = manual.relink(manual.read(source), source, location, locate)
        else:
            self.pages[location] = _source_page(source)

    def _locate(self, page: str, source: str) -> str | None:
        if source.startswith(("..", "/")) or not (ROOT / source).exists():
            self.problems.append(f"{page} links to {source}, which is not in the repository.")
            return None
        if source not in self.locations:
            # Zensical and many static hosts skip names that start with a dot.
            path = f"repository/{source}".replace("/.", "/dot-")
            self.locations[source] = path if source.endswith((".md", *_IMAGES)) else markdown_name(path)
            self._pending.append(source)
        return self.locations[source]


def _source_page(source: str) -> str:
    text = manual.read(source)
    extension = posixpath.splitext(source)[1][1:] or "text"
    fence = "`" + max(["``", *re.findall("`+", text)], key=len)
    return f"# `{source}`\n\n{fence}{_LANGUAGES.get(extension, extension)}\n{text.rstrip()}\n{fence}\n"


def _folder_page(source: str) -> str:
    # Only tracked files are listed, because people keep secrets next to the examples and deployment files.
    tracked = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT / source, text=True).split("\0")
    names = [name for name in tracked if (ROOT / source / name).is_file()]
    is_browsable = f"{source}/".startswith(_BROWSABLE)
    items = [
        f"* [`{name}`]({name})" if is_browsable and not name.endswith("lock.json") else f"* `{name}`"
        for name in names
    ]
    start = manual.read(f"{source}/README.md") if "README.md" in names else f"# `{source}`\n"
    return "\n".join([start, "## Files in this folder", "", *items, ""])
