//! A service that keeps a map and asks another service, which can reply at once, later, or never.

use tidings::prelude::*;

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "trips", type = "trip.planned.v1", key = trip)]
struct Planned {
    trip: String,
    hotels: Vec<String>,
    timeout_s: u64,
    /// Whether the hotels are noted in a map. Otherwise the key has nothing but its ask.
    is_noted: bool,
}

#[derive(Event, Serialize, Deserialize)]
#[event(topic = "hotels", type = "hotel.book.v1", key = hotel, reply = bool)]
struct Book {
    /// `silent` takes a ticket for an hour, `hasty` one that expires at once, and `closed` fails.
    hotel: String,
}

const NIGHTS: Map<String, u64> = Map::new("nights");

pub(crate) struct Trips;

impl Service for Trips {
    const NAME: &'static str = "trips";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::planned).on(Self::booked)
    }
}

impl Stateful for Trips {
    type State = String;
}

impl Trips {
    async fn planned(&mut self, _: &mut String, planned: Planned, cx: &mut StateCx) -> Handled {
        let Planned { trip, hotels, timeout_s, is_noted } = planned;
        if is_noted {
            let mut nights = cx.map(NIGHTS);
            // JavaScript would round this number.
            hotels.iter().for_each(|hotel| nights.insert(hotel, &u64::MAX));
        }
        let requests = hotels.into_iter().map(|hotel| Book { hotel });
        cx.ask_all("hotels", requests, timeout_s.secs()).with_context(trip);
        Ok(())
    }

    /// Its dead letters keep their answers.
    async fn booked(&mut self, _: &mut String, _: Answers<Book>, _: &mut StateCx) -> Handled {
        Err(Failure::fatal("no trip today"))
    }
}

pub(crate) struct Hotels;

impl Service for Hotels {
    const NAME: &'static str = "hotels";

    fn plan(plan: Plan<Self>) -> Plan<Self> {
        plan.on(Self::book)
    }
}

impl Hotels {
    async fn book(&mut self, book: Book, cx: &mut Cx) -> Handled<Reply<bool>> {
        match book.hotel.as_str() {
            "silent" => Ok(Reply::Later(cx.ticket(60.mins()))),
            "hasty" => Ok(Reply::Later(cx.ticket(0.secs()))),
            "closed" => Err(Failure::fatal("closed for the winter")),
            _ => Ok(Reply::Now(true)),
        }
    }
}
