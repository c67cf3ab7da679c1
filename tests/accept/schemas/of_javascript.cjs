// Prints a case for each type of a field in the library that the argument names: zod3, zod4 or typebox.
// Each type has a value that it accepts, and a value that it refuses.

const assert = require("node:assert");

const UUID = "7d444840-9dc0-41d1-b245-5ffdce74fad2";
const LEAVES = Array(100).fill({ kids: [] });

/** Each model uses its type twice, which is when tools write references. */
function print(fields, { object, accepts, schemas }) {
  for (const [name, [type, right, wrong]] of Object.entries(fields)) {
    const model = object({ "sent from": type, to: type });
    const [valid, invalid] = [right, wrong].map((to) => ({ "sent from": right, to }));
    assert(accepts(model, valid) && !accepts(model, invalid), name);
    for (const [form, schema] of Object.entries(schemas(model))) {
      const payloads = { valid: [valid], wrong: [[invalid, "#/data/to"]] };
      console.log(JSON.stringify({ name: `${name}.${form}`, schema, ...payloads }));
    }
  }
}

function printZod(z, furtherFields, schemas) {
  const tree = z.object({ kids: z.array(z.lazy(() => tree)) });
  const variants = ["card", "cash"].map((by) => z.object({ by: z.literal(by) }));
  const fields = {
    int: [z.number().int().positive(), 1, 0],
    cents: [z.number().multipleOf(0.01), 19.99, 0.001],
    email: [z.string().email(), "ada@example.org", 1],
    url: [z.string().url(), "https://example.org/ä", 1],
    uuid: [z.string().uuid(), UUID, "7"],
    ulid: [z.string().ulid(), "01ARZ3NDEKTSV4RRFFQ69G5FAV", "7"],
    emoji: [z.string().emoji(), "🎉", 1],
    datetime: [z.string().datetime({ local: true }), "2026-01-02T03:04:05", "1.2.3"],
    duration: [z.string().duration(), "P1DT2H", 1],
    base64: [z.string().base64(), "YWI=", 1],
    base64url: [z.string().base64url(), "YWI", "!"],
    prefix: [z.string().startsWith("a-b_c: "), "a-b_c: d", "d"],
    umlaut: [z.string().startsWith("<ä>"), "<ä>b", 1],
    word: [z.string().regex(/^\w+$/), "Zoe", "Zoë"],
    braces: [z.string().regex(/^{[^]*}$/), "{a}", 1],
    repeated: [z.string().regex(/^(.)\1$/), "aa", 1],
    nullish: [z.enum(["s", "m"]).nullish(), null, "l"],
    tuple: [z.tuple([z.number()]).rest(z.string()), [1, "a"], [1, 2]],
    record: [z.record(z.string().uuid(), z.number()), { [UUID]: 1 }, { 7: 1 }],
    tagged: [z.discriminatedUnion("by", variants), { by: "card" }, { by: "gold" }],
    recursive: [tree, { kids: LEAVES }, { kids: [...LEAVES, 1] }],
    ...furtherFields,
  };
  const accepts = (model, value) => model.safeParse(value).success;
  print(fields, { object: z.object, accepts, schemas });
}

function zod3() {
  const { z } = require("zod/v3");
  const { zodToJsonSchema } = require("zod-to-json-schema");
  printZod(z, { ip: [z.string().ip(), "::1", "1"] }, (model) => ({
    plain: zodToJsonSchema(model),
    named: zodToJsonSchema(model, "Order placed"),
  }));
}

function zod4() {
  const { z } = require("zod");
  const fields = {
    hostname: [z.hostname(), "example.org", 1],
    ip: [z.ipv6(), "::1", "1"],
    json: [z.object({ n: z.int(), meta: z.json() }), { n: 1, meta: LEAVES }, { meta: LEAVES }],
    named: [z.string().meta({ id: "Line item" }), "a", 1],
    either: [z.xor([z.hostname(), z.emoji()]), "🎉", 1],
  };
  printZod(z, fields, (model) => ({
    plain: z.toJSONSchema(model),
    input: z.toJSONSchema(model, { io: "input", reused: "ref" }),
    draft7: z.toJSONSchema(model, { target: "draft-7" }),
  }));
}

function typebox() {
  const { Type } = require("@sinclair/typebox");
  const { Value } = require("@sinclair/typebox/value");
  const tree = Type.Recursive((self) => Type.Object({ kids: Type.Array(self) }));
  const shop = Type.Module({ Order: Type.Array(Type.Ref("Line")), Line: Type.Integer() });
  const parts = [Type.Object({ a: Type.Null() }), Type.Object({ b: Type.Number() })];
  const fields = {
    named: [Type.String({ $id: "Address" }), "a", 1],
    recursive: [tree, { kids: LEAVES }, { kids: [...LEAVES, 1] }],
    module: [shop.Import("Order"), [1], ["a"]],
    tuple: [Type.Tuple([Type.Number(), Type.String()]), [1, "a"], [1, 2]],
    record: [Type.Record(Type.Integer(), Type.String()), { 7: "a" }, { 7: 1 }],
    template: [Type.TemplateLiteral("order-${number}"), "order-7", "order-a"],
    union: [Type.Union([Type.Literal("s"), Type.Literal("m")]), "s", "l"],
    intersection: [Type.Intersect(parts), { a: null, b: 1 }, { b: 1 }],
  };
  print(fields, { object: Type.Object, accepts: Value.Check, schemas: (plain) => ({ plain }) });
}

({ zod3, zod4, typebox })[process.argv[2]]();
