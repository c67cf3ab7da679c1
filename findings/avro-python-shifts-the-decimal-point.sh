#!/usr/bin/env bash
# avro 1.12.2 (PyPI, Apache's own library): a decimal with fewer places than the scale of its schema is written as another number.
#
# The writer refuses too many places, but does not pad too few. It stores the bare digits, and each reader applies the
# scale to them. So a price of 15 becomes 0.15, without an error. fastavro 1.15.0 pads. Seen with a scale of 2:
#
#   written by avro: 15.00 is 15.00, 1.5 is 0.15, 15 is 0.15
#   written by fastavro: 15.00 is 15.00, 1.5 is 1.50, 15 is 15.00
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m pip install --quiet --root-user-action=ignore --target "$work" avro==1.12.2 fastavro==1.15.0

PYTHONPATH=$work python3 - <<'END'
import io, json
from decimal import Decimal
import avro.io, avro.schema, fastavro

PRICE = {"type": "bytes", "logicalType": "decimal", "precision": 10, "scale": 2}
schema = avro.schema.parse(json.dumps(PRICE))


def round_trips(name, write):
    seen = {}
    for price in ["15.00", "1.5", "15"]:
        record = io.BytesIO()
        write(record, Decimal(price))
        record.seek(0)
        seen[price] = str(avro.io.DatumReader(schema).read(avro.io.BinaryDecoder(record)))
    print(f"written by {name}:", ", ".join(f"{price} is {read}" for price, read in seen.items()))
    return list(seen.values())


apache = round_trips("avro", lambda out, price: avro.io.DatumWriter(schema).write(price, avro.io.BinaryEncoder(out)))
fast = round_trips("fastavro", lambda out, price: fastavro.schemaless_writer(out, PRICE, price))
assert (apache, fast) == (["15.00", "0.15", "0.15"], ["15.00", "1.50", "15.00"]), "the behaviour has changed"
END
