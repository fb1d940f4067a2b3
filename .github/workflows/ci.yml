name: CI

on:
  push:
    branches: [main]
  pull_request:
  # Scheduled and manual runs execute every tier and the long searches, and measure coverage.
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

# A push to a pull request cancels its previous run. Pushes to main never cancel a scheduled run.
concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # The default tier with the compiled data path. The extended tier needs osv-scanner, which
  # conda-forge does not build for arm64.
  arm64:
    name: Default tier (arm64)
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with:
          python-version-file: .python-version
      - run: ./run smartgw compile
      - run: ./run test

  test:
    name: Tests ${{ matrix.options }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        # The searches are split so that each job stays within GitHub's limit of six hours.
        options: >-
          ${{ fromJSON(contains(fromJSON('["push", "pull_request"]'), github.event_name) && '[""]'
          || '["--all", "--search --shard 1 2", "--search --shard 2 2", "--coverage"]') }}
    # Debian, because Ubuntu ships Chromium only as a snap and the runner's AppArmor would keep
    # BIND out of the tests' temporary directories. The image provides the python3 that ./run uses.
    container:
      image: python:3.15-bookworm
      # The tests create mount and network namespaces, kill process trees and listen on ::1.
      options: --privileged --init --shm-size 1g --sysctl net.ipv6.conf.all.disable_ipv6=0
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          fetch-depth: 0 # The upgrade tests check out earlier commits.
          persist-credentials: false

      - name: Let Git use the checkout, which belongs to the runner's user
        run: git config --system --add safe.directory '*'

      - name: Install micromamba, which provides Node.js, osv-scanner and Kubernetes
        uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
        with:
          init-shell: none

      - name: Lint and test
        timeout-minutes: ${{ matrix.options && 350 || 60 }}
        run: .ci/run ${{ matrix.options }}

  # These systems cannot run a gateway, so the job tests what a host and the CLI do by themselves.
  portable:
    name: Host and CLI (${{ matrix.os }})
    runs-on: ${{ matrix.os }}
    timeout-minutes: 15
    strategy:
      fail-fast: false
      matrix:
        os: [macos-15, windows-2025]
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          persist-credentials: false

      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with:
          python-version-file: .python-version

      - name: Install, verify and uninstall as a user would
        run: |
          python install version --verify
          python install --uninstall

      # The development lock cannot be installed here, because it includes Linux servers.
      - name: Install the host and pytest
        run: |
          python -m pip install --no-deps --require-hashes -r infra/locks/host.lock
          grep -oE '^pytest(-asyncio|-timeout)?==[0-9.]+' requirements-dev.lock | xargs python -m pip install .

      - name: Test
        run: python -m pytest --noconftest -o addopts= tests/integration/hosts/test_system.py
