// A live auction: an actor for each auction with a history of its bids, and a leaderboard of the buyers.
//
//     node main.mts                  # the actors
//     node web.mts                   # then open http://127.0.0.1:8080/?auction=lamp
//     node bid.mts lamp ann 1200

import { event, history, service } from "tidings";
import { z } from "zod";

/** An auction opens with its first bid, and closes when nobody has outbid the highest one for this long. */
const QUIET_MS = 30_000;

const Offer = z.object({ bidder: z.string().min(1), cents: z.int().positive() });

/** The reply says whether the bid is now the highest. */
export const Bid = event({
  topic: "bids",
  type: "auction.bid.v1",
  key: "auction",
  data: Offer.extend({ auction: z.string() }),
  reply: z.boolean(),
});

export const Sold = event({
  topic: "sales",
  type: "auction.sold.v1",
  key: "auction",
  data: Offer.extend({ auction: z.string() }),
});

export const Bids = history({ change: Offer, keep: 1000 });

const Auction = z.object({
  highest: Offer.optional(),
  endsAt: z.coerce.date().optional(),
  isSold: z.boolean(),
});

export const auctions = service("auctions", { state: Auction, initial: () => ({ isSold: false }) })
  .on(Bid, async ({ bidder, cents }, cx) => {
    const { highest, endsAt, isSold } = cx.state;
    // Unlike the current time, this is still right if the bid has waited through an outage.
    const placedAt = await cx.storedAt();
    if (isSold || (endsAt && placedAt >= endsAt)) return false;
    if (highest && cents <= highest.cents) return false;

    cx.state.highest = { bidder, cents };
    cx.state.endsAt = new Date(placedAt.getTime() + QUIET_MS);
    cx.append(Bids, { bidder, cents });
    cx.setTimerAt("close", cx.state.endsAt);
    return true;
  })
  .onTimer("close", (cx) => {
    cx.state.isSold = true;
    cx.emit(Sold, { auction: cx.key, ...cx.state.highest! });
  });

const Score = z.object({ wins: z.int(), cents: z.int() });

export const bidders = service("bidders", { state: Score, initial: () => ({ wins: 0, cents: 0 }) });

bidders.on(
  Sold,
  (sale, cx) => {
    cx.state.wins += 1;
    cx.state.cents += sale.cents;
  },
  { keyBy: (sale) => sale.bidder },
);
