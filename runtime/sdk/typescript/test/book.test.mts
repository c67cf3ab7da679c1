// Checks the types of the examples in the book's concepts and recipes, and runs them.

import assert from "node:assert/strict";
import { readdirSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { compile, execute, filesOfPage, root } from "./support.mts";

// postgres.test.mts runs the examples of these pages, with the tables that they need.
const NEED_POSTGRES = ["recipes/inbox.md"];

function pagesIn(folder: string): string[] {
  return readdirSync(`${root}/docs/${folder}`).map((name) => `${folder}/${name}`);
}

test("the examples of the book compile, and their tests pass", async (t) => {
  const files = new Map<string, string>();
  const imports = [];
  for (const page of [...pagesIn("concepts"), ...pagesIn("recipes"), "start/kafka.md"]) {
    for (const [name, code] of filesOfPage(page)) {
      assert(!files.has(name), `${page} and another page both have a file ${name}`);
      files.set(name, code);
      if (!NEED_POSTGRES.includes(page)) imports.push(`import "./${name.replace(/ts$/, "js")}";`);
    }
  }
  const cwd = await compile(t, files);

  // One process for all pages is much cheaper than one for each.
  writeFileSync(`${cwd}/book.mjs`, imports.join("\n"));
  const { PATH, TIDINGS_BIN } = process.env;
  const options = { cwd, env: { PATH, TIDINGS_BIN }, signal: t.signal };
  const { stdout } = await execute(process.execPath, ["book.mjs"], options).catch((error) =>
    assert.fail(error.stdout + error.stderr),
  );
  assert.match(stdout, /pass [1-9]/);
});
