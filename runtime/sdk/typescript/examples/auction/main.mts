// Runs the auction's actors.

import { run } from "tidings";
import { auctions, bidders } from "./auction.mts";

await run(auctions, bidders);
