// A NestJS microservice: shop.mjs send|send-declaring|request|receive URL PATTERN_OR_QUEUE.
import "reflect-metadata";
import { Controller, Module } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { ClientProxyFactory, EventPattern, MessagePattern, Transport } from "@nestjs/microservices";
import { lastValueFrom } from "rxjs";

const [command, url, name] = process.argv.slice(2);
const [scheme] = url.split(":");
const isKafka = scheme === "kafka";
const isNats = scheme === "nats";
const pattern = scheme === "amqp" ? "order.placed" : name;
const kafka = {
  client: { brokers: [new URL(url).host], logLevel: 0 },
  consumer: { groupId: pattern },
  subscribe: { fromBeginning: true },
  producerOnlyMode: command === "send",
};
const rabbitmq = {
  urls: [url],
  queue: name,
  ...(command === "send" && { noAssert: true, persistent: true }),
};
const transport = {
  kafka: { transport: Transport.KAFKA, options: kafka },
  nats: { transport: Transport.NATS, options: { servers: [url] } },
  amqp: { transport: Transport.RMQ, options: rabbitmq },
}[scheme];
const print = (value) => console.log(JSON.stringify(value));

class Orders {
  placed(order) {
    print(order);
  }

  price() {
    return { cents: 950 };
  }
}

async function serve() {
  // Node.js has no decorator syntax.
  const decorate = (method, decorator) =>
    decorator(Orders.prototype, method, Object.getOwnPropertyDescriptor(Orders.prototype, method));
  decorate("placed", EventPattern(pattern));
  if (isNats) decorate("price", MessagePattern("order.price"));
  Controller()(Orders);
  class Shop {}
  Module({ controllers: [Orders] })(Shop);
  const app = await NestFactory.createMicroservice(Shop, { ...transport, logger: ["error"] });
  await app.listen();
  if (isNats) {
    await app.unwrap().flush();
    print("subscribed");
  }
}

if (command === "receive") {
  await serve();
} else {
  const client = ClientProxyFactory.create(transport);
  const order = { customer: "ada" };
  if (command === "request") {
    print(await lastValueFrom(client.send(pattern, order)));
  } else {
    await lastValueFrom(client.emit(pattern, isKafka ? { key: "ada", value: order } : order));
    if (isNats) await client.unwrap().flush();
  }
  await client.close();
}
