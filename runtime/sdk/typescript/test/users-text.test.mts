// Users' text and files never reach a terminal or a TLS library unchecked.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { test } from "node:test";
import { Client } from "tidings";
import { defaultLogger } from "../dist/log.js";
import { folder } from "./support.mts";

test("the default log escapes control characters", (t) => {
  const written = t.mock.method(console, "error", () => {});
  defaultLogger().error({ key: "Zoë\u009b\u202e" }, "a\u001b[2J");
  const line = String(written.mock.calls[0]!.arguments[0]);
  assert.ok(line.endsWith(String.raw`a\u001b[2J key="Zoë\u009b\u202e"`), line);
});

test("a CA file in another format is named", (t) => {
  const caFile = `${folder(t)}/ca`;
  writeFileSync(caFile, "-----BEGIN CERTIFICATE-----", "utf16le");
  assert.throws(() => new Client({ caFile }), /ca has no certificate; save it in the PEM format/);
});
