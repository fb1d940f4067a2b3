# The checks of `./run lint` as Git hooks. Enable them with `pre-commit install`.
# Every hook goes through ./run, so it uses the tool versions in requirements-dev.lock.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: ./run ruff check --fix --force-exclude
        language: system
        types_or: [python, pyi]
        require_serial: true
      - id: ruff-format
        name: ruff format
        entry: ./run ruff format --force-exclude
        language: system
        types_or: [python, pyi]
        require_serial: true
      # These two check the whole project, because a change can break a file that it does not touch.
      - id: import-linter
        name: import-linter
        entry: ./run lint-imports --no-cache --no-logo
        language: system
        files: (\.pyi?|^pyproject\.toml)$
        pass_filenames: false
      - id: mypy
        name: mypy
        entry: ./run mypy
        language: system
        files: (\.pyi?|^pyproject\.toml)$
        pass_filenames: false
      - id: lint-js
        name: Biome and TypeScript
        entry: ./run lint-js
        language: system
        files: ^(smartgw/features/dashboard/files|infra/dashboard|infra/site)/
        pass_filenames: false
