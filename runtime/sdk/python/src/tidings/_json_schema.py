"""Writes the JSON Schema of an event type, without the rules that would refuse its valid events."""

import re
from collections.abc import Mapping
from typing import Any

from pydantic.json_schema import GenerateJsonSchema, JsonSchemaMode, JsonSchemaValue

from .event import Event, declaration_of

_CONVERTING_VALIDATORS = ("function-before", "function-wrap", "function-plain")
_CONVERSIONS = ("strip_whitespace", "to_lower", "to_upper")


def schema_of(model: type[Event], mode: JsonSchemaMode) -> JsonSchemaValue:
    """A consumer has the mode `validation`, and a publisher has `serialization`."""
    schema = model.model_json_schema(mode=mode, schema_generator=_Generator)
    if schema.keys() <= {"title", "description"}:
        # A node refuses an object without any rule as a mistake.
        schema["anyOf"] = [True]
    fields = declaration_of(model).key_fields
    pointers = [_pointer_to(name, model, mode, schema) for name in fields]
    if pointers and all(pointers):
        schema["x-key"] = pointers if len(pointers) > 1 else pointers[0]
    return schema


def _pointer_to(
    key: str, model: type[Event], mode: JsonSchemaMode, schema: JsonSchemaValue
) -> str | None:
    """A node can read a field of the key only if each event has it, as a text or an integer."""
    field = model.model_fields[key]
    alias = field.validation_alias if mode == "validation" else field.serialization_alias
    name = alias if isinstance(alias, str) else key
    is_required = name in schema.get("required", ())
    if is_required and schema["properties"][name].get("type") in ("string", "integer"):
        return "/" + name.replace("~", "~0").replace("/", "~1")
    return None


class _Generator(GenerateJsonSchema):
    def generate_inner(self, schema: Any) -> JsonSchemaValue:
        kind, is_consumer = schema["type"], self.mode == "validation"
        if is_consumer and kind in _CONVERTING_VALIDATORS:
            # Such a validator can accept anything. Other parts may refer to this part.
            reference = {"ref": schema["ref"]} if "ref" in schema else {}
            schema = {"type": "any", **reference}
        generated = super().generate_inner(schema)
        if kind == "str" and not self._is_checked_as_written(schema):
            for rule in ("pattern", "minLength", "maxLength"):
                generated.pop(rule, None)
        if kind == "tagged-union" and "oneOf" in generated:
            # The variants overlap if a function chooses among them.
            generated["anyOf"] = generated.pop("oneOf")
        if is_consumer and kind in ("set", "frozenset"):
            generated.pop("uniqueItems", None)
        if is_consumer and kind in ("datetime", "date", "timedelta"):
            generated["type"] = ["string", "number"]
        return generated

    def model_fields_schema(self, schema: Any) -> JsonSchemaValue:
        """Adds the other names of each field, which tell a node that a rename loses no value."""
        generated = super().model_fields_schema(schema)
        if self.mode != "validation":
            return generated
        properties = generated.get("properties", {})
        for name, field in schema["fields"].items():
            names = self._names_of(name, field.get("validation_alias"))
            if shown := next((known for known in [*names, name] if known in properties), None):
                for alias in names:
                    properties.setdefault(alias, {"x-alias-of": shown})
        return generated

    def _names_of(self, name: str, alias: str | list[Any] | None) -> list[str]:
        """`alias` is a name, a path, or a list of paths."""
        if alias is None:
            return [name]
        if isinstance(alias, str):
            names = [alias]
        else:
            paths = alias if isinstance(alias[0], list) else [alias]
            names = [path[0] for path in paths]
        return [*names, name] if self._config.validate_by_name else names

    def field_is_required(self, field: Any, total: bool) -> bool:
        alias = field.get("validation_alias")
        has_other_name = isinstance(alias, list) or bool(alias and self._config.validate_by_name)
        if self.mode == "validation" and has_other_name:
            return False
        return super().field_is_required(field, total)

    def _is_checked_as_written(self, text: Mapping[str, Any]) -> bool:
        pattern = text.get("pattern")
        if isinstance(pattern, re.Pattern) and pattern.flags != re.UNICODE:
            return False
        return not any(
            text.get(name, getattr(self._config, f"str_{name}")) for name in _CONVERSIONS
        )
