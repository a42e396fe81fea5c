"""Print the script that enables tab completion in a shell.

    bash    eval "$(baftd completion bash)"     in ~/.bashrc
    zsh     eval "$(baftd completion zsh)"      in ~/.zshrc, after compinit
    fish    baftd completion fish | source      in ~/.config/fish/config.fish

Subcommands, flags, choices, paths and job names are completed.
"""

from __future__ import annotations

import argparse


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd completion`."""
    parser.add_argument("shell", choices=["bash", "zsh", "fish"], help="the shell to print the script for")


def run(arguments: argparse.Namespace) -> int:
    """Print the script."""
    from argcomplete.shell_integration import shellcode

    print(shellcode(["baftd"], use_defaults=False, shell=arguments.shell))
    return 0
