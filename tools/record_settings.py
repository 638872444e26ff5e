"""Writes the tables of docs/reference/settings.md from the code: `python -m tools.record_settings`. A test compares both."""

from itertools import groupby
from pathlib import Path
from typing import Final

from kvstore.settings.compatible import GATES
from kvstore.settings.flags import SETTINGS
from kvstore.settings.values import Setting
from tools.pages import filled

PAGE: Final = Path(__file__).parents[1] / "docs/reference/settings.md"
MIB: Final = 1 << 20
KINDS: Final = {
    "text": "text",
    "path": "path",
    "urls": "URLs",
    "cluster": "name=URL, ...",
    "int": "number",
    "bool": "true, false",
    "duration": "duration",
}


def value(setting: Setting) -> str:
    """What may be given."""
    if setting.kind.startswith("choice:"):
        return ", ".join(f"`{choice}`" for choice in setting.kind.removeprefix("choice:").split("|"))
    return KINDS[setting.kind]


def default(setting: Setting) -> str:
    text = setting.default
    if setting.kind == "int" and int(text) >= MIB and int(text) % MIB == 0:
        return f"`{text}` ({int(text) // MIB} MiB)"
    return f"`{text}`" if text else ""


def served() -> str:
    """One table for each section, in the order of the code."""
    parts = []
    own = [one for one in SETTINGS.values() if one.accepts is None and not one.alias]
    for panel, settings in groupby(own, key=lambda setting: setting.panel):
        parts += [f"### {panel}", "", "| setting | value | default | what it does |", "|---|---|---|---|"]
        for one in settings:
            text = one.help.replace("<", "&lt;")  # no HTML
            parts.append(f"| `{one.flag}` | {value(one)} | {default(one)} | {text} |")
        parts.append("")
    return "\n".join(parts)


def of_etcd() -> str:
    """Settings that only etcd has, or that have another name here."""
    gates = [f"| `{gate}` | {f'`{flag}`' if flag else 'nothing'} |" for gate, flag in GATES.items()]
    names = [f"| `{one.flag}` | `{one.alias}` |" for one in SETTINGS.values() if one.alias]
    refused = [
        f"| `{one.flag}` | {', '.join(f'`{text}`' for text in one.accepts if text) or 'nothing'} |"
        for one in SETTINGS.values()
        if one.accepts is not None and not one.ignored
    ]
    return "\n".join(
        [
            *("| of `feature-gates` | is the setting |", "|---|---|", *gates),
            *("", "| other name | of |", "|---|---|", *names),
            *("", "Another value than these stops the start:", ""),
            *("| setting | may be |", "|---|---|", *refused),
            *("", "Without effect, which the log says where it matters:", "", ignored(), ""),
        ]
    )


def ignored() -> str:
    return ", ".join(f"`{one.flag}`" for one in SETTINGS.values() if one.ignored)


def page() -> str:
    """The page with fresh tables."""
    return filled(PAGE, "settings", f"\n{served()}\n{of_etcd()}")


if __name__ == "__main__":
    PAGE.write_text(page())
