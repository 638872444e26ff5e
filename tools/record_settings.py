"""Generates the tables of docs/reference/settings.md: `python -m tools.record_settings`. A test keeps them current."""

import textwrap
from itertools import groupby
from pathlib import Path
from typing import Final

from kvstore.settings.compatible import GATES
from kvstore.settings.flags import SETTINGS
from kvstore.settings.values import Setting
from tools.pages import filled

PAGE: Final = Path(__file__).parents[1] / "docs/reference/settings.md"
MIB: Final = 1 << 20


def description(setting: Setting) -> str:
    """Return the help text, and the values that the setting accepts if it has a fixed choice."""
    text = setting.help.replace("<", "&lt;")  # no HTML
    if setting.kind.startswith("choice:"):
        choices = ", ".join(f"`{choice}`" for choice in setting.kind.removeprefix("choice:").split("|"))
        return f"{text} One of {choices}."
    return text


def default(setting: Setting) -> str:
    text = setting.default
    if setting.kind == "int" and int(text) >= MIB and int(text) % MIB == 0:
        return f"`{text}` ({int(text) // MIB} MiB)"
    return f"`{text}`" if text else ""


def served() -> str:
    """Return one table per help section, in the order of the code."""
    parts = []
    own = [one for one in SETTINGS.values() if one.accepts is None and not one.alias]
    for panel, settings in groupby(own, key=lambda setting: setting.panel):
        parts += [f"### {panel}", "", "| setting | default | description |", "|---|---|---|"]
        parts += [f"| `{one.flag}` | {default(one)} | {description(one)} |" for one in settings]
        parts.append("")
    return "\n".join(parts)


def of_etcd() -> str:
    """Return the tables of etcd's feature gates, aliases, and unsupported or ignored settings."""
    gates = [f"| `{gate}` | `{flag}` |" for gate, flag in GATES.items() if flag]
    idle_gates = ", ".join(f"`{gate}`" for gate, flag in GATES.items() if not flag)
    names = [f"| `{one.flag}` | `{one.alias}` |" for one in SETTINGS.values() if one.alias]
    refused = [
        f"| `{one.flag}` | {', '.join(f'`{text}`' for text in one.accepts if text) or 'empty'} |"
        for one in SETTINGS.values()
        if one.accepts is not None and not one.ignored
    ]
    return "\n".join(
        [
            *("| feature gate | equivalent setting |", "|---|---|", *gates),
            *("", textwrap.fill(f"These feature gates have no effect: {idle_gates}.", 120)),
            *("", "| alias | setting |", "|---|---|", *names),
            *("", "These etcd settings are not supported. Any value other than those listed prevents startup:", ""),
            *("| setting | accepted values |", "|---|---|", *refused),
            *(
                "",
                "These etcd settings are ignored, with a note in the log where it matters:",
                "",
                textwrap.fill(ignored(), 120, break_on_hyphens=False),
                "",
            ),
        ]
    )


def ignored() -> str:
    return ", ".join(f"`{one.flag}`" for one in SETTINGS.values() if one.ignored)


def page() -> str:
    """Return the page with regenerated tables."""
    return filled(PAGE, "settings", f"\n{served()}\n{of_etcd()}")


if __name__ == "__main__":
    PAGE.write_text(page())
