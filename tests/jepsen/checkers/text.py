"""Shortens long values in violation messages."""


def brief(value: object) -> str:
    text = str(value)
    return text if len(text) < 200 else f"{text[:90]} ... {text[-90:]}"
