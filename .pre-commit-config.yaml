# Enable with `pre-commit install`. The hooks use the tools in .venv, so they agree with .ci/run.
minimum_pre_commit_version: "3.2.0"
default_install_hook_types: [pre-commit, pre-push]
repos:
  - repo: local
    hooks:
      - id: ruff
        name: ruff
        entry: scripts/lint.sh --fast
        language: system
        types_or: [python, pyi, toml]
        pass_filenames: false
        stages: [pre-commit]
      - id: lint
        name: ruff, mypy and the import contracts
        entry: scripts/lint.sh
        language: system
        types_or: [python, pyi, toml]
        pass_filenames: false
        stages: [pre-push]
