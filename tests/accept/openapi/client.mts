// Publishes, leases and reports with the types that openapi-typescript has generated.

import createClient from "openapi-fetch";
import type { paths } from "./api.js";

declare const process: { argv: string[] };

function check(isTrue: unknown, seen: unknown): asserts isTrue {
  if (!isTrue) throw new Error(JSON.stringify(seen));
}

const client = createClient<paths>({ baseUrl: process.argv[2] });
const [topic, type] = ["orders", "order.placed.v1"];
const params = { path: { topic } };

const registered = await client.PUT("/v1/topics/{topic}/schemas/{type}", {
  params: { path: { topic, type } },
  body: { type: "object" },
});
check(registered.data?.owner === "http", registered);

// @ts-expect-error The compiler must refuse the event that the node refuses.
const wrong = await client.POST("/v1/topics/{topic}/events", { params, body: { tpye: 5 } });
check(wrong.error?.status === 422, wrong);

const published = await client.POST("/v1/topics/{topic}/events", { params, body: { type, data: { cents: 950 } } });
check(published.data?.offset === 0, published);
const page = await client.GET("/v1/topics/{topic}/events", { params });
check(page.data?.events[0].id === published.data.id, page);

const leased = await client.POST("/v1/services/{service}/lease", {
  params: { path: { service: "billing" } },
  body: { topics: [topic] },
});
check(leased.data?.events.length, leased);
const [{ token, data }] = leased.data.events;
const emit = [{ topic: "invoices", type: "invoice.sent.v1", data }];
const reported = await client.POST("/v1/services/{service}/report", {
  params: { path: { service: "billing" } },
  body: { outcomes: [{ token, outcome: "ack", emit }] },
});
check(reported.data && !reported.data.fenced, reported);
