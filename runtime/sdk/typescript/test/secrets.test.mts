// An empty secret is an error, and no error quotes a secret.

import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { test } from "node:test";
import { inspect } from "node:util";
import { Client, type ClientOptions } from "tidings";

const SECRET = "tidings:shop:sesame";
const VARIABLES = ["TIDINGS_CLIENT__TOKEN", "TIDINGS_CREDENTIAL", "TIDINGS_CREDENTIAL_FILE"];

function assertRejected(cause: string, variables: object, options: ClientOptions = {}): void {
  for (const name of VARIABLES) Reflect.deleteProperty(process.env, name);
  Object.assign(process.env, variables);
  assert.throws(
    () => new Client(options),
    (error) => inspect(error).includes(cause) && !inspect(error).includes("sesame"),
  );
}

test("an empty secret is not a missing one", () => {
  for (const name of VARIABLES) assertRejected(`${name} is empty`, { [name]: "" });
  assertRejected("the token is empty", {}, { token: "" });
});

test("errors name the source and not the secret", (t) => {
  const folder = mkdtempSync(`${tmpdir()}/tidings-`);
  t.after(() => rmSync(folder, { recursive: true }));
  const variables = { TIDINGS_CREDENTIAL_FILE: `${folder}/secret` };
  writeFileSync(`${folder}/secret`, "\n");
  assertRejected("secret is empty", variables);
  writeFileSync(`${folder}/secret`, `${SECRET}\nmore`);
  assertRejected("secret must contain only the secret", variables);
  assertRejected("must be a path", { TIDINGS_CREDENTIAL_FILE: SECRET });
  assertRejected("no user, password", {}, { server: "http://ann:sesame@127.0.0.1:7270" });
});
