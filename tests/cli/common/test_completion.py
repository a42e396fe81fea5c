"""Tab completion in real shells."""

import shlex
import shutil
import sys

import pytest

from tests.support.terminal import on_terminal

SHELLS = {
    "bash": (["--norc", "--noprofile"], 'eval "$(baftd completion bash)"'),
    "zsh": (["-f"], 'autoload -U compinit; compinit -u -D; eval "$(baftd completion zsh)"'),
    "fish": (["--no-config"], "baftd completion fish | source"),
}
COMPLETIONS = {
    "veri": "verify",
    "restore --job gpt --at-m": "restore --job gpt --at-most",
    "restore --format hug": "restore --format huggingface",
    "start --redundancy par": "start --redundancy parity",
    "config show --ori": "config show --origin",
    "verify --job ber": "verify --job bert-large",
    "list --durable-dir durable --job g": "list --durable-dir durable --job gpt-small",
    "run --max-restarts 1 -- cat layo": "run --max-restarts 1 -- cat layout.toml",
    "plan --layout layo": "plan --layout layout.toml",
}


@pytest.mark.parametrize(
    "shell",
    [pytest.param("bash", marks=pytest.mark.slow), *(pytest.param(s, marks=pytest.mark.full) for s in ("zsh", "fish"))],
)
def test_tab_completes(run_dirs, shell):
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    for directory in ("bin", "state/bert-large", "durable/gpt-small", "durable/g$(false)"):
        (run_dirs.base / directory).mkdir(parents=True)
    (run_dirs.base / "layout.toml").touch()
    # Completion requests reach the real command. Other invocations print their arguments.
    program = run_dirs.base / "bin" / "baftd"
    program.write_text(
        '#!/bin/sh\nif [ -z "$_ARGCOMPLETE" ] && [ "$1" != completion ]; then echo "ran <$*>"; exit; fi\n'
        f'exec {shlex.quote(sys.executable)} -m baftd.cli.main "$@"\n'
    )
    program.chmod(0o755)
    env = run_dirs.environ()
    env |= {"PATH": f"{program.parent}:{env['PATH']}", "HOME": str(run_dirs.base)}
    options, setup = SHELLS[shell]
    with on_terminal([shell, *options, "-i"], env, run_dirs.base) as terminal:
        terminal.type(f"{setup}; baftd ready\r")
        terminal.read_until("ran <ready>")
        for typed, completed in COMPLETIONS.items():
            terminal.type(f"baftd {typed}\t\r")
            terminal.read_until(f"ran <{completed}>")
        terminal.type("exit\r")
        terminal.read_until()
