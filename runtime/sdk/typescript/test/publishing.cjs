// A script that publishes one event, and must then end by itself.

const { Client } = require("tidings");

new Client().publishRaw("notes", { type: "noted.v1", data: 1 });
