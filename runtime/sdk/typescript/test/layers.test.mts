// The worker runtime and the transport have no import cycles, not even through types.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { test } from "node:test";

/** From top to bottom. */
const LAYERS =
  "instance member attempts run reporter subscription watchdog transport link/node link/socket link/http link protocol wire".split(
    " ",
  );

function importsOf(module: string): string[] {
  const text = readFileSync(`${import.meta.dirname}/../src/${module}.ts`, "utf8");
  const imports = text.matchAll(/(?:from |import\()"(?:#(\w+)|(\.\S+)\.js)"/g);
  return Array.from(imports, ([, alias, path]) =>
    alias ? `${alias}/node` : join(dirname(module), path!),
  );
}

test("no layer depends on itself or on a higher one", () => {
  for (const [index, layer] of LAYERS.entries()) {
    const paths = new Map([[layer, layer]]);
    for (const [module, path] of paths) {
      for (const next of importsOf(module)) {
        assert.ok(!LAYERS.slice(0, index + 1).includes(next), `${path} -> ${next}`);
        if (!paths.has(next)) paths.set(next, `${path} -> ${next}`);
      }
    }
    assert.ok(paths.has("json"), `no imports were found in ${layer}`);
  }
});
