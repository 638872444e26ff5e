"""Converts pydantic 2 models to JSON data without losing what a program has set. It does not import pydantic."""

import json
from collections.abc import Iterable
from typing import Any, Final

_MASKED: Final = '"**********"'  # what pydantic writes for a secret


def is_model(kind: type) -> bool:
    return hasattr(kind, "model_validate_json")


def encode_model(value: Any, kind: type[Any]) -> Any:
    """Return JSON data from which `kind` restores the model. Raises an exception if the model does not round-trip."""
    errors: list[Exception] = []
    unset = _unset_fields(value)
    for by_alias in (True, False):  # a model may reject the aliases that it writes, so also try field names
        text = value.model_dump_json(by_alias=by_alias, round_trip=True, exclude=unset or None)
        if _MASKED in text and "Secret" in repr(value):
            raise TypeError(f"pydantic masks the secrets of a {kind.__name__}, so they would be lost")
        try:
            _check_arrived(value, kind.model_validate_json(text))
        except (TypeError, ValueError) as error:
            errors.append(error)
        else:
            return json.loads(text)
    raise errors[0]


def field_values(model: Any, data: dict[str, Any]) -> dict[str, Any]:
    """Return a model's values by all the names under which it accepts them in `data`. Unknown values are None."""
    kind = type(model)
    decorators = kind.__pydantic_decorators__
    reads_raw_data = any(validator.info.mode != "after" for validator in decorators.model_validators.values())
    if reads_raw_data or decorators.root_validators or decorators.model_serializers:
        return dict.fromkeys(data)  # the model's own code decides what the names mean

    values = dict.fromkeys(data if "extra" in kind.model_config else ())  # its author has decided about further fields
    for name, field in kind.model_computed_fields.items():
        values[field.alias or name] = None
    for name, field in kind.model_fields.items():
        value = getattr(model, name, None)
        values[name] = values[field.serialization_alias or name] = value
        for alias in getattr(field.validation_alias, "choices", [field.validation_alias or name]):
            if isinstance(alias, str):
                values[alias] = value
            else:  # a path to a part of the data
                values[alias.path[0]] = None
    return values


def _parts(value: Any) -> dict[Any, Any]:
    """Return the fields or items of a value, by the keys that pydantic's `exclude` uses."""
    if is_model(type(value)):
        return dict(vars(value))
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    return value if isinstance(value, dict) else {}


def _unset_fields(value: Any) -> dict[Any, Any]:
    """Return a pydantic `exclude` argument that omits unset fields whose default is None, so that they stay unset.

    Fields with other defaults are sent. Such a default may select the type within a union, or may have a different
    value in the worker (a timestamp, for example).
    """
    parts = _parts(value)
    exclude: dict[Any, Any] = {}
    for key, part in parts.items():
        nested = _unset_fields(part)
        if nested:
            exclude[key] = nested
    if not is_model(type(value)):
        return exclude

    kind = type(value)
    if kind.__pydantic_root_model__:  # its JSON is that of its only field, `root`
        return dict(exclude.get("root", {}))

    for name, field in kind.model_fields.items():
        has_default_none = field.default is None and parts.get(name) is None
        if has_default_none and name not in value.model_fields_set:
            exclude[name] = True
    return exclude


def _check_arrived(sent: Any, arrived: Any) -> None:
    """Raise TypeError if a field that was set has fallen back to its default."""
    before = _parts(sent)
    after = _parts(arrived)
    missing: Iterable[str] = ()
    if is_model(type(sent)) and is_model(type(arrived)):
        missing = sent.model_fields_set - arrived.model_fields_set
    for name in missing:
        if before.get(name) != after.get(name):
            raise TypeError(f"the field {name} of a {type(sent).__name__} is not restored from the model's JSON")
    for key in before.keys() & after.keys():
        _check_arrived(before[key], after[key])
