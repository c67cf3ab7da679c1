"""Generated orders of about 320 bytes of JSON, as varied as the events of a shop."""

import json
import random

# An order repeats only after several megabytes, which is beyond the window of the codecs.
N_ORDERS = 20_011


def order(rng: random.Random) -> str:
    def one_of(words: str) -> str:
        return rng.choice(words.split())

    def item() -> dict[str, object]:
        sku, cents = f"SKU-{rng.randrange(20_000):05}", rng.randrange(99, 20_000)
        return {"sku": sku, "quantity": rng.randint(1, 5), "unit_price_cents": cents}

    fields = {
        "id": rng.randbytes(8).hex(),
        "customer": f"c-{rng.randrange(1_000_000)}",
        "status": one_of("placed paid shipped cancelled"),
        "currency": one_of("EUR USD GBP PLN"),
        "items": [item() for _ in range(rng.randint(1, 3))],
        "address": {
            "name": f"{one_of('Ada Bruno Chiara Elif Hiro')} {one_of('Berg Costa Evans Novak')}",
            "street": f"{rng.randint(1, 200)} {one_of('Station Harbour Mill Orchard')} Street",
            "postal_code": f"{rng.randrange(100_000):05}",
            "city": one_of("Lisbon Leipzig Lyon Turin Gdansk Ghent Malmo Porto"),
        },
    }
    return json.dumps(fields, separators=(",", ":"))
