"""Builds the manual's site with mdBook, and checks its links. `scripts/manual/build` is the command.

The site has the layout of the repository, so each page's links work in both. docs/README.md lists the pages, and
becomes mdBook's summary. A link to another file of the repository leads to a page that shows this file.
"""

from __future__ import annotations

import html
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.parse import unquote, urlsplit

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
TOOLS = ROOT / "target/tools/manual"
MERMAID = TOOLS / "mermaid/node_modules/@mermaid-js/tiny"
CONTENTS = Path("docs/README.md")
DECISIONS = Path("docs/adr/README.md")

LINK = re.compile(r"\[([^]]+)\]\(([^)#]+\.md)\)")
# These two read only mdBook's output, which quotes each attribute in this way.
REFERENCE = re.compile(r'(<\w+\b[^<>]*?\s(href|src)=")([^"]*)"')
ANCHOR = re.compile(r'<\w+\b[^<>]*?\sid="([^"]*)"')
BUTTONS = '<div class="right-buttons">'


def resolve(page: Path, link: str) -> Path:
    return Path(os.path.normpath(page.parent / link))


def listed(page: Path, text: str) -> list[tuple[str, Path]]:
    """The titles and pages in the first column of the tables in this text."""
    cells = [line.split("|")[1] for line in text.splitlines() if line.startswith("|")]
    return [(title, resolve(page, link)) for cell in cells for title, link in LINK.findall(cell)]


def summary() -> tuple[str, list[Path]]:
    """mdBook's SUMMARY.md, and its pages. Each heading of the contents is a part."""
    pages = [Path("README.md"), CONTENTS]
    lines = ["[Regent](README.md)", f"[Contents]({CONTENTS})"]
    for part in (ROOT / CONTENTS).read_text("utf-8").split("\n## ")[1:]:
        lines += ["", f"# {part.splitlines()[0]}", ""]
        for title, page in listed(CONTENTS, part):
            lines.append(f"- [{title}]({page})")
            pages.append(page)
            if page == DECISIONS:
                for _, record in listed(page, (ROOT / page).read_text("utf-8")):
                    heading = (ROOT / record).read_text("utf-8").splitlines()[0].lstrip("# ")
                    lines.append(f"  - [{heading}]({record})")
                    pages.append(record)
    return "\n".join(lines) + "\n", pages


def run_mdbook(text: str, pages: list[Path], site: Path) -> None:
    with tempfile.TemporaryDirectory() as directory:
        book = Path(directory)
        shutil.copytree(ROOT / "docs/images", book / "src/docs/images")
        for page in pages:
            (book / "src" / page).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(ROOT / page, book / "src" / page)
        (book / "src/SUMMARY.md").write_text(text, "utf-8")
        for name in ["book.toml", "manual.css"]:
            shutil.copyfile(HERE / name, book / name)
        command = [str(TOOLS / "mdbook/bin/mdbook"), "build", "--dest-dir", str(site), directory]
        done = subprocess.run(command, env={**os.environ, "MDBOOK_LOG": "warn"}, capture_output=True, text=True)
    # A warning means lost text, such as a `<word>` that was taken for HTML.
    if done.returncode != 0 or done.stderr:
        sys.exit(f"{done.stderr}error: mdBook does not accept the manual")
    shutil.copyfile(MERMAID / "dist/mermaid.tiny.js", site / "mermaid.js")
    shutil.copyfile(MERMAID / "LICENSE", site / "mermaid-LICENSE.txt")
    shutil.copyfile(HERE / "pictures.js", site / "pictures.js")


def show_source(path: Path, site: Path) -> None:
    """Writes the page for a file or a directory of the repository. Browsers would download the file itself."""
    source = ROOT / path
    if source.is_dir():
        names = sorted(it.name for it in source.iterdir() if it.is_file() and not it.name.startswith("."))
        names = [name for name in names if not name.endswith(".md")]
        for name in names:
            show_source(path / name, site)
        body = "\n".join(f'<a href="{path.name}/{name}.html">{name}</a>' for name in names)
    else:
        body = html.escape(source.read_text("utf-8"))
    page = site / f"{path}.html"
    page.parent.mkdir(parents=True, exist_ok=True)
    page.write_text(
        f'<!DOCTYPE html>\n<html lang="en"><meta charset="utf-8"><meta name="color-scheme" content="light dark">\n'
        f"<title>{path}</title>\n<nav>{shortcuts(path)}</nav>\n<h1>{path}</h1>\n"
        f'<pre style="white-space: pre-wrap">{body}</pre></html>\n',
        "utf-8",
    )


def to_root(page: Path) -> str:
    return "../" * (len(page.parts) - 1)


def shortcuts(page: Path) -> str:
    up = to_root(page)
    return f'<a href="{up}docs/README.html">Contents</a> <a href="{up}docs/glossary.html">Glossary</a>'


def finish(page: Path, site: Path) -> None:
    """Adds the link to the glossary and the pictures' scripts to a page, and redirects its links to sources."""

    def redirected(found: re.Match[str]) -> str:
        link = urlsplit(html.unescape(found[3]))
        target = resolve(page, unquote(link.path))
        is_inside = link.path and not link.scheme and not target.is_absolute() and ".." not in target.parts
        if not is_inside or (site / target).is_file() or not (ROOT / target).exists():
            return found[0]
        show_source(target, site)
        return f'{found[1]}{to_root(page)}{target}.html"'

    text = REFERENCE.sub(redirected, (site / page).read_text("utf-8"))
    if BUTTONS not in text:
        sys.exit(f"error: {page} has no menu bar for the link to the glossary")
    text = text.replace(BUTTONS, BUTTONS + shortcuts(page), 1)
    # Only where it is needed, because Mermaid is larger than all else that a page loads.
    if "language-mermaid" in text:
        scripts = "".join(f'<script src="{to_root(page)}{name}.js"></script>\n' for name in ["mermaid", "pictures"])
        text = text.replace("</body>", f"{scripts}</body>", 1)
    (site / page).write_text(text, "utf-8")


def broken_links(site: Path) -> list[str]:
    texts = {page.relative_to(site): page.read_text("utf-8") for page in sorted(site.rglob("*.html"))}
    anchors = {page: set(ANCHOR.findall(text)) for page, text in texts.items()}
    found = []
    for page, text in texts.items():
        for _, attribute, address in REFERENCE.findall(text):
            link = urlsplit(html.unescape(address))
            target = resolve(page, unquote(link.path)) if link.path else page
            if link.scheme or link.netloc:
                if attribute == "src":
                    found.append(f"{page} loads {address} from the network")
            elif target.is_absolute() or ".." in target.parts or not (site / target).is_file():
                found.append(f"{page} links to {address}, which is not in the site")
            elif link.fragment and unquote(link.fragment) not in anchors.get(target, ()):
                found.append(f"{page} links to {address}, but that page has no such heading")
    return found


def refuse(problems: list[str]) -> None:
    if problems:
        sys.exit("\n".join(f"error: {problem}" for problem in problems))


def main(site: Path) -> None:
    # mdBook empties the directory that it writes to.
    if site.exists():
        sys.exit(f"error: {site} exists; name a new directory")
    text, pages = summary()
    present = sorted(page.relative_to(ROOT) for page in (ROOT / "docs").rglob("*.md"))
    refuse(
        [f"{CONTENTS} does not list {page}" for page in present if page not in pages]
        + [f"{CONTENTS} lists {page}, which does not exist" for page in pages if not (ROOT / page).is_file()]
    )
    run_mdbook(text, pages, site)
    for page in [Path("index.html"), *(page.with_suffix(".html") for page in pages)]:
        finish(page, site)
    refuse(broken_links(site))
    print(f"manual: {len(pages)} pages; open {site / 'index.html'}")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
