"""The options for reading a file, which `kvctl import`, `diff` and `apply` share."""

from typing import Annotated, TypeAlias

import typer

from kvstore.kvctl.importing.records import Format

FileFormat: TypeAlias = Annotated[
    Format | None, typer.Option("--format", help="The file's format.", show_default="detected")
]
Encoding: TypeAlias = Annotated[str, typer.Option(help="The file's encoding, such as cp1250.", show_default="UTF-8")]
Separator: TypeAlias = Annotated[str, typer.Option(help="What joins the levels of a nested document in a key.")]
Document: TypeAlias = Annotated[
    int | None, typer.Option(min=1, help="YAML or JSON with several documents: the one to read, from 1.")
]
KeyColumn: TypeAlias = Annotated[
    str, typer.Option(help="CSV: the keys' column, by name or, without a header, by number.")
]
ValueColumn: TypeAlias = Annotated[str, typer.Option(help="CSV: the values' column, by name or number.")]
Base64: TypeAlias = Annotated[
    bool | None, typer.Option(help='Whether the JSON fields "key" and "value" are base64.', show_default=False)
]
