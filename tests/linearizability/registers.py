"""The service under test: each key holds one number as its state, and one as a map entry."""

from typing import Literal

import tidings
from pydantic import BaseModel


class Pair(BaseModel):
    state: int
    entry: int


class Register(BaseModel):
    value: int = 0


class Change(tidings.Request[Pair], topic="changes", type="change.v1", key="register_id"):
    register_id: str
    kind: Literal["read", "write", "compare-and-set"]
    expected: int
    value: int


ENTRIES = tidings.Map("entries", str, Register)

registers = tidings.Service("registers", state=Register)


@registers.on
async def change(request: Change, cx: tidings.Cx[Register]) -> Pair:
    """Sets both numbers, and replies with their previous values."""
    entry = await cx.map(ENTRIES).get("only") or Register()
    before = Pair(state=cx.state.value, entry=entry.value)
    is_match = request.kind == "compare-and-set" and before.state == request.expected
    if request.kind == "write" or is_match:
        cx.state.value = request.value
        cx.map(ENTRIES).set("only", Register(value=request.value))
    return before


if __name__ == "__main__":
    tidings.run(registers)
