#!/usr/bin/env python3
"""Writes the references of the routes, the commands and the settings.

It takes them from openapi.json, from the help of a built `tidings`, and from reference.toml.
"""

import argparse
import json
import os
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
NOTICE = "<!-- docs/tools/references.py writes this page. Change its source, and run that. -->"

ROUTES = """# HTTP routes and types

This page lists every route with its parameters, followed by [the JSON types](#types).
[The HTTP API](http.md) explains them with examples, and has [the errors](http.md#errors).
To generate a client, use [`openapi.json`](../../runtime/operate/gateway/openapi.json)."""

COMMANDS = """# Commands

This page has the help of every command, as `tidings COMMAND -h` prints it.
The global options at the end of the overview work with all of them."""

SETTINGS = """# Settings

A node needs no settings to start. To change one, write it into a TOML file for `--config` or
`TIDINGS_CONFIG`, or set its variable. A flag overrides a variable, which overrides the file.

```toml
[retention]
age = "30d"    # the same as TIDINGS_RETENTION__AGE=30d
```

`tidings config reference` prints all settings as such a file. The names `orders-in`, `catalog`
and `crm` below are examples, for which you choose your own."""


def main():
    target = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only fail if a page is stale")
    parser.add_argument("--binary", type=Path, default=target / "debug/tidings")
    arguments = parser.parse_args()
    if not arguments.binary.exists():
        sys.exit(f"{arguments.binary} does not exist; run `cargo build --bin tidings`")

    stale = []
    pages = {"routes": routes(), "commands": commands(arguments.binary), "settings": settings()}
    for name, paragraphs in pages.items():
        path = ROOT / f"docs/reference/{name}.md"
        text = "\n\n".join(filter(None, [*paragraphs, NOTICE])) + "\n"
        if not arguments.check:
            path.write_text(text)
        elif not path.exists() or path.read_text() != text:
            stale.append(path.name)
    if stale:
        sys.exit(f"not current: {', '.join(stale)}; run docs/tools/references.py")


def routes():
    document = json.loads((ROOT / "runtime/operate/gateway/openapi.json").read_text())
    sections = {}
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            sections.setdefault(operation["tags"][0], []).extend(route(method, path, operation))
    yield ROUTES
    for tag, paragraphs in sorted(sections.items()):
        yield f"## Routes: {tag}"
        yield from paragraphs
    yield "## Types"
    for name, schema in document["components"]["schemas"].items():
        yield f"### {name}"
        yield prose(schema.get("description", ""))
        required, fields = schema.get("required", []), schema.get("properties", {})
        rows = [field(key, value, key in required) for key, value in fields.items()]
        yield table(["field", "type", "meaning"], rows) or value_of(schema)


def value_of(schema):
    """The sentence about a type without fields. The examples of a string are the values that this version knows."""
    if "examples" not in schema:
        return f"Value: {type_of(schema)}."
    known = ", ".join(f"`{json.dumps(value)}`" for value in schema["examples"])
    return f"Value: {known}, or another string from a newer node."


def route(method, path, operation):
    yield f"### `{method.upper()} {path}`"
    yield prose(f"{operation['summary']} {operation.get('description', '')}")
    rows = [
        [*field(it["name"], it["schema"] | it, it.get("required")), it["in"]]
        for it in operation.get("parameters", [])
    ]
    yield table(["parameter", "type", "meaning", "in"], rows)
    bodies = {"Request": operation["requestBody"]} if "requestBody" in operation else {}
    bodies |= {f"Status {key}": it for key, it in operation["responses"].items() if key.isdigit()}
    yield "\n".join(f"- {name}: {content_of(body)}" for name, body in bodies.items())


def content_of(body):
    forms = [
        type_of(form["schema"]) if media == "application/json" else f"`{media}`"
        for media, form in body.get("content", {}).items()
    ]
    return " or ".join(forms) or "no body"


def field(name, schema, is_required):
    kind = type_of(schema) + ("" if is_required else ", optional")
    return [f"`{name}`", kind, prose(schema.get("description", ""))]


def type_of(schema):
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#{name.lower()})"
    if "enum" in schema:
        return " or ".join(f"`{json.dumps(value)}`" for value in schema["enum"])
    if choices := schema.get("oneOf") or schema.get("anyOf"):
        return " or ".join(map(type_of, choices))
    kind = schema.get("type", "any JSON")
    if isinstance(kind, list):
        return " or ".join(type_of(schema | {"type": it}) for it in kind)
    if kind == "array" and isinstance(schema.get("items"), dict):
        return f"array of {type_of(schema['items'])}"
    if kind == "object" and isinstance(schema.get("additionalProperties"), dict):
        return f"map of {type_of(schema['additionalProperties'])}"
    return kind


def commands(binary, words=()):
    text = subprocess.check_output(["tidings", *words, "-h"], executable=binary, env={}, text=True)
    if words:
        text = re.sub(r"(?m)^Global options:\n( .*\n)*|^  -(h, --help|V, --version) .*\n", "", text)
        text = re.sub(r"(?m)^Options:\n\n|^  help .*\n", "", text)
    yield f"#{'#' * len(words)} `tidings {' '.join(words)}`" if words else COMMANDS
    yield "\n".join(["```text", *map(str.rstrip, text.strip().splitlines()), "```"])
    if "<COMMAND>" not in text and "[COMMAND]" not in text:
        return
    for name in re.findall(r"(?m)^  ([a-z][a-z0-9-]*)  ", text):
        yield from commands(binary, (*words, name))


def settings():
    yield SETTINGS
    _, *blocks = (ROOT / "cluster-config/reference.toml").read_text().split("\n\n")
    for block in blocks:
        heading, introduction, rows, comments = "Top level", "", [], []
        for line in (it.removeprefix("# ") for it in block.splitlines()):
            if re.fullmatch(r"\[[\w.-]+\]", line):
                heading = f"`{line}`"
                # The variable of a table with free keys comes before its name.
                if comments and comments[-1].startswith("TIDINGS_"):
                    introduction = "You choose the keys of this table; the row is an example."
                else:
                    introduction, comments = prose(" ".join(comments)), []
            elif setting := re.fullmatch(r'([\w."]+) = (.*)', line):
                *meaning, variable = comments
                meaning = f"{prose(' '.join(meaning))}<br>`{variable}`"
                rows.append([f"`{setting[1]}`", f"`{setting[2]}`", meaning])
                comments = []
            else:
                comments.append(line)
        yield f"## {heading}"
        yield introduction
        yield table(["key", "default", "meaning and variable"], rows)


def prose(text):
    """Makes one line of Markdown, in which the paths of pages are links."""
    parts = " ".join(text.split()).split("`")
    parts[::2] = [re.sub(r"[*<]", r"\\\g<0>", part) for part in parts[::2]]
    return re.sub(r"`?docs/(\w+/([\w-]+\.md))`?", r"[\2](../\1)", "`".join(parts))


def table(head, rows):
    lines = [head, ["---"] * len(head), *rows] if rows else []
    return "\n".join(
        "| " + " | ".join(it.replace("|", r"\|") for it in row) + " |" for row in lines
    )


if __name__ == "__main__":
    main()
