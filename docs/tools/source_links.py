"""A preprocessor for mdBook, which replaces each link to a file outside the book with its path.

Such links work in the repository, but the built book has no address for them.
"""

import json
import posixpath
import re
import sys


def rewrite(chapter):
    def replace(link):
        text, target = link.groups()
        path = posixpath.normpath(f"docs/{chapter['path']}/../{target.partition('#')[0]}")
        if path.startswith("docs/"):
            return link[0]
        return f"`{path}`" if path.endswith(text.strip("`")) else f"{text} (`{path}`)"

    chapter["content"] = re.sub(r"\[([^\[\]]+)\]\((\.\./[^)]+)\)", replace, chapter["content"])
    return chapter


# mdBook first asks with arguments whether its renderer is supported.
if len(sys.argv) == 1:
    _, book = json.load(sys.stdin, object_hook=lambda it: rewrite(it) if "content" in it else it)
    json.dump(book, sys.stdout)
