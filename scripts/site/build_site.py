"""Builds the documentation site with Zensical: `python3 build_site.py FOLDER`.

Zensical reads one folder of Markdown, so this script first gathers the pages into a temporary project.
"""

import json
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import manual
from site_content import SiteContent

_SETTINGS = "scripts/site/zensical.toml"
_DESCRIPTION = "A self-hosted realtime server for fleets of AI agents."
_GENERATED_SETTINGS_MARKER = "# GENERATED SETTINGS"
_TABLE_ROW = re.compile(r"^\|.*", re.MULTILINE)
_INLINE_CODE = re.compile(r"(`+).+?\1")
_LINK_TO_REPEATED_HEADING = re.compile(r"(\]\([^)#\s]*#\w+)-(\d)\)")


def _toml_entry(title: str, value: str) -> str:
    # A JSON string is also a TOML string.
    return f"{{ {json.dumps(title)} = {value} }}"


def _navigation(content: SiteContent) -> str:
    """Returns Zensical's `nav` setting."""
    sections = []
    for section, entries in content.sections.items():
        items = []
        for entry in entries:
            pages = [_toml_entry(title, json.dumps(path)) for title, path in content.entry_pages(entry)]
            if len(pages) == 1:
                items.append(pages[0])
            else:
                items.append(_toml_entry(entry.title, f"[{', '.join(pages)}]"))
        sections.append(_toml_entry(section, f"[{', '.join(items)}]"))
    return f"nav = [{', '.join(sections)}]"


def _unescape_pipes(row: re.Match[str]) -> str:
    # GitHub needs a backslash before a pipe in a table cell's code, but Zensical would show the backslash.
    return _INLINE_CODE.sub(lambda code: code[0].replace("\\|", "|"), row[0])


def _page_source(location: str, text: str) -> str:
    text = _TABLE_ROW.sub(_unescape_pipes, text)
    # The second heading named "run" has the anchor `run-1` on GitHub, but `run_1` in Zensical.
    text = _LINK_TO_REPEATED_HEADING.sub(r"\1_\2)", text)
    if location.startswith("repository/"):
        return f"---\nsearch:\n  exclude: true\n---\n\n{text}"
    return text


def _write_project(project: Path, content: SiteContent) -> None:
    generated = f"site_description = {json.dumps(_DESCRIPTION)}\n{_navigation(content)}"
    settings = manual.read(_SETTINGS).replace(_GENERATED_SETTINGS_MARKER, generated)
    (project / "zensical.toml").write_text(settings, encoding="utf-8")

    pages = {location: _page_source(location, text) for location, text in content.pages.items()}
    manual.write(project / "docs", pages)

    for location, source in content.assets.items():
        copy = project / "docs" / location
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(manual.ROOT / source, copy)


def build(site: Path) -> None:
    """Replaces the folder `site` with a new build. Exits with an error if a link is broken."""
    content = SiteContent()
    if content.problems:
        sys.exit("\n".join(content.problems))

    with tempfile.TemporaryDirectory() as folder:
        project = Path(folder)
        _write_project(project, content)
        zensical = subprocess.run(
            [sys.executable, "-m", "zensical", "build", "--strict"], cwd=project, check=False
        )
        if zensical.returncode != 0:
            sys.exit(zensical.returncode)
        shutil.rmtree(site, ignore_errors=True)
        shutil.copytree(project / "site", site)

    # llms.txt links to the pages' Markdown, so the site includes that too.
    manual.write(site, {**content.pages, "llms.txt": content.llms_txt(_DESCRIPTION)})


if __name__ == "__main__":
    build(Path(sys.argv[1]))
