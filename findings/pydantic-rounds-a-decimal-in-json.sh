#!/usr/bin/env bash
# pydantic 2.14.4: `validate_json` silently rounds a JSON number to a float before it builds a `Decimal`.
#
# Pydantic's own JSON Schema for `Decimal` allows numbers, and Jackson writes a `BigDecimal` as one. Strict mode rounds
# too, while a string stays exact. Seen for 1.123456789012345678:
#
#   number: 1.1234567890123457, strict: 1.1234567890123457, string: 1.123456789012345678
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m pip install --quiet --root-user-action=ignore --target "$work" pydantic==2.14.4

PYTHONPATH=$work python3 - <<'END'
from decimal import Decimal
from pydantic import TypeAdapter

sent = "1.123456789012345678"
parse = TypeAdapter(Decimal).validate_json
number, strict, string = parse(sent), parse(sent, strict=True), parse(f'"{sent}"')
print(f"number: {number}, strict: {strict}, string: {string}")
assert number == strict == Decimal("1.1234567890123457") and string == Decimal(sent), "the behaviour has changed"
END
