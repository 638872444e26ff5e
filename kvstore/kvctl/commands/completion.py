"""`kvctl completion`: shell completion."""

import os
from enum import StrEnum
from pathlib import Path

from kvstore.kvctl.context import Context
from kvstore.kvctl.formats import write


class Shell(StrEnum):
    BASH = "bash"
    ZSH = "zsh"
    FISH = "fish"


async def completion_show(_: Context, shell: Shell) -> None:
    """Print the tab completion script for a shell.

    Example, for the current shell:

    source <(kvctl completion show bash)
    """
    write(completion_script(shell))


def completion_script(shell: Shell) -> str:
    from typer.completion import get_completion_script  # type: ignore[attr-defined]  # not in its __all__

    return get_completion_script(prog_name="kvctl", complete_var="_KVCTL_COMPLETE", shell=shell.value)


async def completion_install(_: Context, shell: Shell) -> None:
    """Install tab completion for a shell, without changing its startup files.

    Example:

    kvctl completion install bash
    """
    path = _folder(shell) / {Shell.BASH: "kvctl", Shell.ZSH: "_kvctl", Shell.FISH: "kvctl.fish"}[shell]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(completion_script(shell) + "\n")
    write(f"wrote {path}; it works in new shells")
    if shell is Shell.ZSH:
        write("if ~/.zshrc does not have it yet, add: fpath+=~/.zfunc; autoload -Uz compinit; compinit")


def _folder(shell: Shell) -> Path:
    home = Path.home()
    if shell is Shell.BASH:
        return Path(os.environ.get("XDG_DATA_HOME") or home / ".local/share", "bash-completion/completions")
    if shell is Shell.ZSH:
        return home / ".zfunc"
    return Path(os.environ.get("XDG_CONFIG_HOME") or home / ".config", "fish/completions")
