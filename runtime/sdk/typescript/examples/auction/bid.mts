// Places a bid: `node bid.mts AUCTION BIDDER CENTS`.

import { Client } from "tidings";
import { Bid, auctions } from "./auction.mts";

const [auction = "lamp", bidder = "ann", cents = "100"] = process.argv.slice(2);
const isHighest = await new Client().ask(auctions, Bid, { auction, bidder, cents: Number(cents) });
console.log(isHighest ? "yours is the highest bid" : "your bid is too low or too late");
