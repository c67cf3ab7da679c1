// Prints one item in each format of Confluent's client for JavaScript, as lines of base64.
// Its arguments are the URL of the registry and the topic. Its input is the set of Protobuf's descriptors.

const { readFileSync } = require("node:fs");
const confluent = require("@confluentinc/schemaregistry");
const {
  create,
  createFileRegistry,
  createMutableRegistry,
  fromBinary,
} = require("@bufbuild/protobuf");
const { FileDescriptorSetSchema } = require("@bufbuild/protobuf/wkt");

const [url, topic] = process.argv.slice(2);
const client = confluent.SchemaRegistryClient.newClient({ baseURLs: [url] });
const name = "Zoë";
const time = new Date("2026-03-01T12:30:00.250Z");
const unscaledPrice = Buffer.from([0xfb, 0x2e]);

// A subject holds one format, so each format gets a subject of its own.
async function print(Serializer, subject, settings, value) {
  const serializer = new Serializer(client, confluent.SerdeType.VALUE, {
    subjectNameStrategyType: "TOPIC",
    ...settings,
  });
  console.log((await serializer.serialize(subject, value)).toString("base64"));
}

async function printWithSchema(Serializer, schemaType, file, value) {
  const subject = `${topic}-js-${schemaType}`;
  const schema = readFileSync(`${__dirname}/${file}`, "utf8");
  await client.register(`${subject}-value`, { schemaType, schema }, false);
  await print(Serializer, subject, { useLatestVersion: true }, value);
}

async function main() {
  // In Avro and JSON, this client takes no integer beyond 2^53.
  const avro = { id: 4, name, price: unscaledPrice, changed_at: time.getTime() };
  await printWithSchema(confluent.AvroSerializer, "AVRO", "item.avsc", avro);
  const json = { id: 5, name, price: "-12.34", changed_at: time.toISOString() };
  await printWithSchema(confluent.JsonSerializer, "JSON", "item.json", json);

  const types = createFileRegistry(fromBinary(FileDescriptorSetSchema, readFileSync(0)));
  const item = create(types.getMessage("shop.Item"), {
    id: 2n ** 53n + 7n,
    name,
    price: { value: unscaledPrice, scale: 2 },
    changedAt: { seconds: BigInt(Math.floor(time / 1000)), nanos: time.getMilliseconds() * 1e6 },
  });
  const settings = { autoRegisterSchemas: true, registry: createMutableRegistry(types) };
  await print(confluent.ProtobufSerializer, `${topic}-js-PROTOBUF`, settings, item);
}

main();
