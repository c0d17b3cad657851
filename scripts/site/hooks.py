"""MkDocs hooks that supply the site's pages and navigation, and render Markdown the way GitHub does."""

import logging
import re
from collections import Counter
from pathlib import Path

import manual
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page
from site_content import SiteContent

# A warning from this logger fails a strict build.
_log = logging.getLogger("mkdocs.hooks")
_slugs_on_page: Counter[str] = Counter()
_content: SiteContent


def _github_slug(heading: str, separator: str) -> str:
    slug = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", separator)
    earlier = _slugs_on_page[slug]
    _slugs_on_page[slug] += 1
    return f"{slug}-{earlier}" if earlier else slug


def _navigation_item(entry: manual.Entry) -> object:
    pages = [{title: location} for title, location in _content.entry_pages(entry)]
    return pages[0] if len(pages) == 1 else {entry.title: pages}


def on_config(config: MkDocsConfig) -> None:
    """Gathers the content and sets the navigation. `serve` calls this again after each change."""
    global _content
    _content = SiteContent()
    for problem in _content.broken_links:
        _log.warning(problem)
    config["mdx_configs"]["toc"]["slugify"] = _github_slug
    config["nav"] = [
        {section: [_navigation_item(entry) for entry in entries]}
        for section, entries in _content.sections.items()
    ]


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Replaces the files that MkDocs found with the gathered content, and keeps the theme's files."""
    result = Files(file for file in files if file.src_dir != config.docs_dir)
    for location, text in _content.pages.items():
        inclusion = (
            InclusionLevel.NOT_IN_NAV if location.startswith("repository/") else InclusionLevel.INCLUDED
        )
        result.append(File.generated(config, location, content=text, inclusion=inclusion))
    for location, source in _content.assets.items():
        result.append(File.generated(config, location, abs_src_path=str(manual.ROOT / source)))
    return result


def on_page_markdown(markdown: str, page: Page, **_: object) -> None:
    """Restarts the numbering of repeated headings, and ranks guides above references in the search."""
    _slugs_on_page.clear()
    location = page.file.src_uri
    if location.startswith("repository/"):
        page.meta["search"] = {"exclude": True}
    elif location.startswith(("reference/", "rest-api/", "socket-events/", "CHANGELOG", "ARCHITECTURE")):
        page.meta["search"] = {"boost": 0.4}


def on_page_content(html: str, **_: object) -> str:
    """Removes the backslash that escapes a pipe in a table cell's code."""
    return re.sub(r"<td.*?</td>", lambda cell: cell[0].replace("\\|", "|"), html)


def on_post_build(config: MkDocsConfig) -> None:
    """Writes llms.txt, and the Markdown that it links to."""
    index = _content.llms_txt(config["site_description"])
    manual.write(Path(config.site_dir), {**_content.pages, "llms.txt": index})
