# `pre-commit install` runs these before each commit; .ci/run runs the same checks.
repos:
  - repo: https://github.com/pre-commit/pre-commit-hooks
    rev: v5.0.0
    hooks:
      - id: check-added-large-files
        args: [--maxkb=800]
      - id: check-merge-conflict
      - id: check-toml
      - id: check-yaml
      - id: end-of-file-fixer
        exclude: \.ipynb$
      - id: trailing-whitespace
        exclude: \.ipynb$
  - repo: local
    hooks:
      - id: lint
        name: ruff and mypy, in the versions of pyproject.toml
        entry: python3 tasks.py lint
        language: system
        types: [python]
        pass_filenames: false
