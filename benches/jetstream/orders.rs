//! Generated orders, so that compression meets data as varied as the events of a shop.

use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};
use tidings_types::seam::{Rng, SplitMix};

/// An order repeats only after several megabytes, which is beyond the window of both codecs.
const N_ORDERS: usize = 20_000;
const FIRST_NAMES: &str = "Ada Bruno Chiara Dmitri Elif Farid Greta Hiro Ines Jonas Keiko Luis";
const LAST_NAMES: &str = "Berg Costa Dubois Evans Fischer Garcia Haddad Ito Jensen Kowalski Novak";
const STREETS: &str = "Station Harbour Mill Church Orchard Market Bridge Garden Lake Castle";
const CITIES: &str = "Lisbon Leipzig Lyon Turin Gdansk Ghent Malmo Porto Bilbao Brno Cork Graz";

/// The same orders in every process.
pub(crate) struct Orders(Vec<Box<RawValue>>);

impl Orders {
    pub(crate) fn generate() -> Self {
        Self((0..N_ORDERS as u64).map(order).collect())
    }

    pub(crate) fn get(&self, number: u32) -> &RawValue {
        self.0.get(number as usize % N_ORDERS).expect("the index is below the length")
    }
}

/// About 320 bytes of JSON.
pub(crate) fn order(seed: u64) -> Box<RawValue> {
    let rng = &mut SplitMix::new(seed);
    let items: Vec<_> = (0..=rng.below(3)).map(|_| item(rng)).collect();
    let order = json!({
        "id": format!("{:016x}", rng.next_u64()),
        "customer": format!("c-{}", rng.below(1_000_000)),
        "status": one_of("placed paid shipped cancelled", rng),
        "currency": one_of("EUR USD GBP PLN", rng),
        "items": items,
        "address": {
            "name": format!("{} {}", one_of(FIRST_NAMES, rng), one_of(LAST_NAMES, rng)),
            "street": format!("{} {} Street", 1 + rng.below(200), one_of(STREETS, rng)),
            "postal_code": format!("{:05}", rng.below(100_000)),
            "city": one_of(CITIES, rng),
        },
    });
    to_raw_value(&order).expect("it is JSON")
}

fn item(rng: &mut SplitMix) -> Value {
    json!({
        "sku": format!("SKU-{:05}", rng.below(20_000)),
        "quantity": 1 + rng.below(5),
        "unit_price_cents": 99 + rng.below(20_000),
    })
}

fn one_of(words: &'static str, rng: &mut SplitMix) -> &'static str {
    let idx = rng.below(words.split(' ').count() as u64);
    words.split(' ').nth(idx as usize).expect("the index is below the length")
}
