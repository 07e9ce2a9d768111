"""MkDocs hooks that make links to files outside docs/ work in the built site, as they do on a git host.

Each linked file is added to the site below repository/: Markdown as a page, an image as it is, and other text as a page
with one code block. A link to a missing file is a warning, which fails a strict build.
"""

import logging
import posixpath
import re
import runpy
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
IMAGES = (".png", ".svg", ".jpg", ".pdf")
NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n"
LANGUAGES = {".py": "python", ".toml": "toml", ".sh": "bash"}
CODE_OR_LINK = re.compile(r"(?ms)^ *```.*?^ *```|`[^`\n]*`|\]\((?!\w+:)([^)#\s]+)(#[^)]*)?\)")
log = logging.getLogger("mkdocs.hooks")


def slugify(title: str, separator: str = "-") -> str:
    """Return the anchor that git hosts give a heading."""
    return re.sub(r"[^\w -]", "", title.lower()).replace(" ", separator)


def uri(path: Path) -> str:
    """Return the place of a file or folder of the repository in the site."""
    if path.is_relative_to(DOCS) and path.suffix in (".md", *IMAGES):
        return path.relative_to(DOCS).as_posix()
    return f"repository/{path.relative_to(ROOT).as_posix()}{'' if path.suffix in ('.md', *IMAGES) else '.md'}"


def markdown(path: Path, linked: list[Path]) -> str:
    """Return the page for a file or folder, with links into the site. Append the targets of its links to `linked`."""

    def rewrite(match: re.Match[str]) -> str:
        if match[1] is None:
            return match[0]
        target = (path.parent / match[1]).resolve()
        if not target.exists() or not target.is_relative_to(ROOT):
            log.warning("%s links to %s, which is not in the repository.", path.relative_to(ROOT), match[1])
            return match[0]
        if (target / "README.md").is_file():
            target /= "README.md"
        linked.append(target)
        return f"]({posixpath.relpath(uri(target), posixpath.dirname(uri(path)) or '.')}{match[2] or ''})"

    if path.suffix == ".md":
        return CODE_OR_LINK.sub(rewrite, path.read_text(encoding="utf-8"))
    if path.is_dir():
        text = "\n".join(
            sorted(entry.name for entry in path.iterdir() if not entry.name.startswith((".", "__pycache__")))
        )
    else:
        text = path.read_text(encoding="utf-8")
    return f"{NOT_SEARCHED}# `{path.relative_to(ROOT).as_posix()}`\n\n``````{LANGUAGES.get(path.suffix, 'text')}\n{text}\n``````\n"


def on_config(config: MkDocsConfig) -> None:
    """Use the anchors of git hosts, so that one link serves both. Add the page of each method to the navigation."""
    config.mdx_configs.setdefault("toc", {})["slugify"] = slugify
    (reference,) = (part["Reference"] for part in config.nav if "Reference" in part)
    (methods,) = (entry["Methods"] for entry in reference if isinstance(entry, dict) and "Methods" in entry)
    for page in sorted(DOCS.glob("methods/*.md"), key=lambda page: page.stem):
        if page.name != "index.md":
            (title,) = re.findall(r"(?m)^# (.*)", page.read_text(encoding="utf-8"))
            methods.append({title: uri(page)})


def on_pre_build(config: MkDocsConfig) -> None:
    """Warn of each page of the Python reference that is stale."""
    for page in runpy.run_path(str(DOCS / "python_api.py"))["stale_pages"]():
        log.warning("docs/%s is out of date. Run: python docs/python_api.py", page)


def on_page_content(html: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Mark the page of a method, so that the style sheet does not wrap its equations."""
    if page.file.src_uri.startswith("methods/"):
        return f'<div class="method">{html}</div>'
    return html


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Rewrite the links of all pages, and add the files that they lead to."""
    linked: list[Path] = []
    for file in files.documentation_pages():
        file.content_string = markdown(DOCS / file.src_uri, linked)
    while linked:
        path = linked.pop()
        if files.get_file_from_path(uri(path)) is None:
            content = path.read_bytes() if path.suffix in IMAGES else markdown(path, linked)
            file = File(uri(path), None, config.site_dir, config.use_directory_urls)
            file.content_bytes = content if isinstance(content, bytes) else content.encode()
            files.append(file)
