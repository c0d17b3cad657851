# The documentation site, which scripts/docs builds. hooks.py reads the navigation from docs/README.md.
site_name: Muster
site_description: A self-hosted realtime server for fleets of AI agents.
docs_dir: ../../docs
site_dir: ../../target/site
# Links that end in .html work on any static host, under any path.
use_directory_urls: false
hooks: [hooks.py]
watch: [../../README.md, ../../ARCHITECTURE.md, ../../CHANGELOG.md, ../../CONTRIBUTING.md, ../../SECURITY.md, ../../deploy]
extra_css: [site.css]

theme:
  name: material
  # The default fonts are loaded from another host.
  font: false
  features: [content.code.copy, navigation.footer, navigation.prune, search.highlight, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: material/weather-night, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: material/weather-sunny, name: Switch to light mode }

plugins:
  - search:
      # Splitting at punctuation lets a search for retention_ms find tasks.retention_ms.
      separator: '[\s\-,.:=/()\[\]{}"]+'

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: { permalink: true, toc_depth: 3 }

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
